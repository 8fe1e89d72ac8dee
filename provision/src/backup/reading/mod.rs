//! Reads the stored data back: the state at a past time, a drill, or the CA.

pub(crate) mod ca;
mod download;
pub(crate) mod drill;
pub(crate) mod replay;
pub(crate) mod scratch_member;

pub(crate) use download::DownloadError;
