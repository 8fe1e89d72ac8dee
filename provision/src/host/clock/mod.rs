//! The host's clock: whether it is synchronised, and whether it has jumped.

pub(crate) mod boot_time;
pub(crate) mod doubt;
pub(crate) mod sync;
