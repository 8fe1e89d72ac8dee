//! Maintenance of a member: reclaiming space, creating and pruning backups, restoring data.

pub(crate) mod archive;
mod backup;
mod backup_name;
pub(crate) mod catalog;
mod decision;
mod disaster;
mod drill;
mod error;
mod history;
mod remote;
mod retention;
mod runs;
mod source;

pub(crate) use backup::{
    BackupInfo, Created, Making, Meta, cluster_of_newest, create, list, prune, verify,
};
pub(crate) use decision::{Circumstances, Decision, decide, fragmentation};
pub(crate) use disaster::{Folders, NewMember, copy_aside, force_alone, replace_by_backup};
pub(crate) use drill::{LastDrill, Scratch, drill, last_drill, remember_drill};
pub(crate) use error::MaintenanceError;
pub(crate) use history::{
    ArchiveState, LastDefrag, archive_state, last_defrag, remember_archive, remember_defrag,
};
pub(crate) use remote::{RemoteBackups, RemoteInfo};
pub(crate) use runs::{Runs, last_runs, remember_run};
pub(crate) use source::{Source, choose, connect};
