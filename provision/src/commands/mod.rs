//! The commands, grouped by subject.

pub(crate) mod adopt;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod defrag;
pub(crate) mod deploy;
pub(crate) mod host;
pub(crate) mod pki;
pub(crate) mod remote;
pub(crate) mod shared;

pub(crate) use shared::error::CommandError;
