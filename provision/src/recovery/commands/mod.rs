//! The commands, which only parse their arguments.

pub(crate) mod recover;
pub(crate) mod restore;
