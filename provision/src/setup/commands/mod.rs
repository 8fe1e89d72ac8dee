//! The commands that configure a host.

pub(crate) mod apply;
pub(crate) mod bootstrap;
pub(crate) mod plan;
pub(crate) mod reload;
pub(crate) mod render;
pub(crate) mod retry_start;
