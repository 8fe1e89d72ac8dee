//! The base system: a bootable Debian disk without Holdfast, built without loop devices or a running guest.

mod boot_loader;
mod build;
pub(crate) mod commands;
mod disk;
mod layout;
mod privileges;
mod sources;
pub(crate) mod tools;
mod tree;
mod user_namespace;

pub(super) use boot_loader::BOOT_LOADER_PACKAGES;
pub(super) use build::{BaseFiles, build, check_mirror};
#[cfg(test)]
pub(super) use layout::Layout;
pub(super) use layout::SECTOR_BYTES;
pub(super) use sources::AptSources;
