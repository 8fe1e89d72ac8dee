//! The commands that show the members of a cluster, or take them offline one at a time.

pub(crate) mod defrag;
pub(crate) mod lock;
pub(crate) mod members;
pub(crate) mod restart;
pub(crate) mod update_os;
pub(crate) mod upgrade;
