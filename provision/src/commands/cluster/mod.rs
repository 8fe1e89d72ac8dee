//! Commands that change the members of a cluster, or restart them one at a time.

pub(crate) mod join;
pub(crate) mod lock;
pub(crate) mod members;
pub(crate) mod recover_quorum;
pub(crate) mod remove;
pub(crate) mod restart;
pub(crate) mod seeds;
pub(crate) mod update_os;
pub(crate) mod upgrade;
