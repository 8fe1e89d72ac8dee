//! What is stored: the formats of backups and of the log archive, the directory and the bucket that hold them, and the times
//! that an incarnation's files can restore.

pub(crate) mod archive;
mod author;
mod error;
mod incarnation;
mod name;
pub(crate) mod numbers;
mod remote;
mod restore_plan;
pub(crate) mod snapshot;
pub(crate) mod store;

pub(crate) use author::{Author, Machine, Move};
pub(crate) use error::{BackupError, is_lack_of_space};
pub(crate) use incarnation::{
    BaseBackup, Incarnation, OVERLAP_MAX, ReplayStart, UnusableBackup, began_after, is_same_log, start_of,
};
pub(crate) use name::{BackupName, format_compact};
pub(crate) use numbers::{LogIndex, TimeRange, UnixTime};
pub(crate) use remote::{ListedBackups, RemoteBackupInfo, RemoteBackups, open_store};
pub(crate) use restore_plan::{RestorePlan, Unrestorable};
#[cfg(test)]
pub(crate) use snapshot::example_meta;
pub(crate) use snapshot::{BackupInfo, BackupMeta, StoredSnapshot};
