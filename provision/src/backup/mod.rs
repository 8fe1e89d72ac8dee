//! Makes and keeps the stored copies of a cluster's data: snapshots and the log archive, in a directory or an object store.
//!
//! ARCHITECTURE.md lists the modules in the order in which they may use each other.

pub(crate) mod catalog;
pub(crate) mod commands;
pub(crate) mod making;
pub(crate) mod ownership;
mod pruning;
pub(crate) mod reading;
mod retention;
pub(crate) mod stored;

pub(crate) use catalog::{LocalBackups, ScratchDir, check_free_space, recorded_ca};
pub(crate) use pruning::{Displacement, prunable_bytes};
pub(crate) use reading::drill::{LastDrill, last_drill};
#[cfg(test)]
pub(crate) use stored::example_meta;
pub(crate) use stored::snapshot::{hash_file, list, remove_tree, verify, verify_if_modified};
pub(crate) use stored::{
    BackupError, BackupMeta, BackupName, LogIndex, RemoteBackupInfo, RemoteBackups, UnixTime, format_compact,
    is_lack_of_space,
};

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
