//! Access to the operating system: clocks, randomness, the console and the service manager.

pub mod clock;
pub mod console;
pub(crate) mod inbox;
pub(crate) mod memory;
pub(crate) mod memory_budget;
mod page_faults;
pub(crate) mod random;
pub(crate) mod read_pool;
pub(crate) mod service_notify;
pub(crate) mod tcp_info;
