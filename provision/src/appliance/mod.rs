//! Images, seeds and packages, and the first boot of a host from an image. The crate `provision-image` bakes them.

pub(crate) mod booted_checks;
pub(crate) mod builder;
pub(crate) mod commands;
pub(crate) mod first_boot;
pub(crate) mod install;
pub(crate) mod manual;
pub(crate) mod package;
pub(crate) mod seed;
