//! The finished files: the content of an image, and its manifest, SBOM, checksums and signature.

pub(crate) mod additions;
pub(crate) mod commands;
pub(crate) mod content;
pub(crate) mod crates;
pub(crate) mod diff;
pub(crate) mod manifest;
pub(crate) mod offline_image;
pub(crate) mod provenance;
pub(crate) mod sbom;
pub(crate) mod signature;
