//! The commands that only report.

pub(crate) mod console;
pub(crate) mod greet;
pub(crate) mod members;
pub(crate) mod metrics;
pub(crate) mod report;
pub(crate) mod status;
pub(crate) mod status_unit;
