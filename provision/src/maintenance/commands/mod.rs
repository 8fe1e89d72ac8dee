//! The commands that take the members of a cluster offline one at a time.

pub(crate) mod defrag;
pub(crate) mod lock;
pub(crate) mod restart;
pub(crate) mod update_os;
pub(crate) mod upgrade;
