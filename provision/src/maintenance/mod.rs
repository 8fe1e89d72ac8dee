//! Maintenance of a member: reclaiming space, creating and pruning backups, restoring data.

pub(crate) mod archive;
mod backup;
mod backup_name;
pub(crate) mod catalog;
mod defrag_policy;
mod drill;
mod error;
mod last_run;
mod recovery;
mod remote;
mod retention;
mod runs;
mod source;

pub(crate) use backup::{
    BackupInfo, BackupMeta, BackupOptions, CreatedBackup, cluster_of_newest, create, list, prune, verify,
};
pub(crate) use defrag_policy::{DefragDecision, DefragInputs, decide_defrag, fragmentation};
pub(crate) use drill::{LastDrill, ScratchDir, drill, last_drill, record_drill};
pub(crate) use error::MaintenanceError;
pub(crate) use last_run::{ArchiveState, LastDefrag, archive_state, last_defrag, record_archive_state, record_defrag};
pub(crate) use recovery::{MemberDirs, NewMember, copy_aside, force_new_cluster, restore_from_backup};
pub(crate) use remote::{RemoteBackupInfo, RemoteBackups};
pub(crate) use runs::{RunHistory, last_runs, record_run};
pub(crate) use source::{SnapshotSource, choose_source, connect};
