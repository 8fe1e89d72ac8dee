//! What every stage needs: errors, locks, files, and facts about the build host.

pub(crate) mod accelerator;
pub(crate) mod activity;
pub(crate) mod architecture;
pub(crate) mod binary;
pub(crate) mod digest;
pub(crate) mod error;
pub(crate) mod lock;
pub(crate) mod paths;
pub(crate) mod programs;
pub(crate) mod remove;
pub(crate) mod sudo;
