//! Files and directories: whose they are, who can access them, and how they are locked, replaced and moved.

pub(super) mod account;
pub(super) mod credentials;
pub(crate) mod lock;
pub(super) mod own_entries;
pub(crate) mod read_only_usr;
pub(super) mod replace;
pub(super) mod secret;
pub(crate) mod set_aside;
pub(super) mod tree;
