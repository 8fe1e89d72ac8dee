//! Gathers the facts for `ownership` and `retention`: it lists the directory and the bucket, reads this host's records, and
//! compares both with the member.

pub(crate) mod ahead;
pub(crate) mod clone_check;
mod host;
mod host_id;
mod local;
pub(crate) mod locations;
mod machine;
mod repository;
mod scratch;

pub(crate) use host::{ANCESTOR_FILE, forget_incarnations, record_incarnation, recorded_incarnations};
pub(crate) use local::{LocalBackups, recorded_ca, scratch_path};
pub(crate) use repository::{BackupRepository, Listings};
pub(crate) use scratch::{ScratchDir, check_free_space};
