//! Makes and keeps the stored copies of a cluster's data: snapshots and the log archive, in a directory or an object store.
//!
//! It also answers the questions about them. [`catalog`] says which backups and times are restorable, [`replay`] builds a
//! snapshot of the data at such a time, and [`ahead`] finds stored writes that the serving cluster lacks.

pub(crate) mod ahead;
pub(crate) mod archive;
mod author;
pub(crate) mod before_upgrade;
pub(crate) mod ca;
pub(crate) mod catalog;
pub(crate) mod clone_check;
pub(crate) mod commands;
mod confirmation;
mod default_archive;
mod displacement;
pub(crate) mod drill;
mod error;
pub(crate) mod first_backup;
mod local;
pub(crate) mod locations;
mod machine;
mod name;
mod numbers;
mod pruning;
mod remote;
pub(crate) mod replay;
mod retention;
pub(crate) mod scratch_member;
mod snapshot;
pub(crate) mod source;
mod space;
mod store;

pub(crate) use author::Author;
pub(crate) use confirmation::create_confirmed;
pub(crate) use displacement::Displacement;
pub(crate) use drill::{LastDrill, ScratchDir, drill, last_drill, record_drill};
pub(crate) use error::{BackupError, is_lack_of_space};
pub(crate) use local::{LocalBackups, recorded_ca};
pub(crate) use name::{BackupName, format_compact};
pub(crate) use numbers::{LogIndex, TimeRange, UnixTime};
pub(crate) use remote::{RemoteBackupInfo, RemoteBackups};
#[cfg(test)]
pub(crate) use snapshot::tests::meta as example_meta;
pub(crate) use snapshot::{
    BackupInfo, BackupMeta, BackupOptions, CreatedBackup, VerifiedBackup, create, hash_file, list, remove_tree, verify,
    verify_if_modified,
};
pub(crate) use source::{SnapshotSource, choose_source, connect};
pub(crate) use space::check_free_space;

provision_base::command_results! {
    commands::archiver::ArchivedLog => ["backup archive"],
    commands::create::SavedBackup => ["backup create"],
    commands::drill::DrillResult => ["backup drill"],
    commands::history::KeyHistory => ["backup history"],
    commands::keygen::BackupKey => ["backup keygen"],
    commands::list::BackupList => ["backup list"],
    commands::prune::PrunedBackups => ["backup prune"],
    commands::verify::VerifiedBackups => ["backup verify"],
}
