//! The commands that only report.

pub(crate) mod console;
pub(crate) mod greet;
pub(crate) mod members;
pub(crate) mod metrics;
pub(crate) mod report;
pub(crate) mod status;
mod status_archive;
mod status_certificates;
mod status_cluster;
mod status_conditions;
mod status_rows;
pub(crate) mod status_unit;
