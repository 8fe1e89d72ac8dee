//! The bake: prepares the inputs of the Packer template, runs it, and executes its steps on the build host.

pub(crate) mod build;
pub(crate) mod commands;
pub(crate) mod download;
pub(crate) mod finish;
pub(crate) mod packer;
mod quick_boot;
mod review;
pub(crate) mod stage;
mod template;
#[cfg(test)]
mod template_tests;
mod time_zones;
