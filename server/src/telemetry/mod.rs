//! Logs, metrics and request traces.

pub(crate) mod client_certificates;
pub(crate) mod damaged_records;
mod log_queue;
pub(crate) mod logging;
pub(crate) mod metrics;
pub(crate) mod recent_traffic;
pub(crate) mod refused_clients;
pub(crate) mod request_format;
pub(crate) mod served_users;
pub(crate) mod slow_request;
pub(crate) mod trace;
pub(crate) mod usage;
mod warning_limit;
