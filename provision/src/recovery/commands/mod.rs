//! The commands that recover the member of this host.

pub(crate) mod recover;
pub(crate) mod recover_quorum;
pub(crate) mod step;
