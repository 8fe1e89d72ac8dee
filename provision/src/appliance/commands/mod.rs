//! The commands that build images, seeds and packages, or that run only in an image.

pub(crate) mod grow_data;
pub(crate) mod image;
pub(crate) mod package;
pub(crate) mod package_hook;
pub(crate) mod seeds;
