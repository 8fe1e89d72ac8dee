//! Commands that configure, check and report on one host.

pub(crate) mod apply;
pub(crate) mod bootstrap;
pub(crate) mod check;
pub(crate) mod explain;
pub(crate) mod first_boot;
pub(crate) mod greet;
pub(crate) mod grow_disk;
pub(crate) mod image;
pub(crate) mod init_config;
pub(crate) mod manual;
pub(crate) mod metrics;
pub(crate) mod package;
pub(crate) mod plan;
pub(crate) mod render;
pub(crate) mod report;
mod rolling_apply;
pub(crate) mod status;
mod status_archive;
