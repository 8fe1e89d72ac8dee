//! The commands that configure a host, and add it to a cluster or remove it.

pub(crate) mod adopt;
pub(crate) mod apply;
pub(crate) mod bootstrap;
pub(crate) mod join;
pub(crate) mod plan;
pub(crate) mod reload;
pub(crate) mod remove;
pub(crate) mod render;
pub(crate) mod repair;
