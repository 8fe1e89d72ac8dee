//! The Debian packages, one for hosts and one with the image builder: their contents, and the build with `dpkg-deb`.
//!
//! Installing the packages does not start or enable any unit. The packaged units have the default settings; the units
//! that `provision apply` writes to /etc override them.

mod build;
mod control;
mod tree;

pub(crate) use build::{PackageError, PackageInputs, Packages, build};
