//! Backups and recovery: snapshots, the log archive, object stores, restores and restore drills.

pub(crate) mod ahead;
pub(crate) mod archive;
mod author;
pub(crate) mod before_upgrade;
pub(crate) mod catalog;
mod clone_check;
pub(crate) mod commands;
mod confirmation;
mod default_archive;
mod displacement;
pub(crate) mod drill;
pub(crate) mod encryption;
mod error;
pub(crate) mod first_backup;
mod local;
pub(crate) mod local_member;
pub(crate) mod locations;
mod machine;
mod member_data;
mod name;
pub(crate) mod newest;
mod numbers;
pub(crate) mod point_in_time;
mod pruning;
mod remote;
mod retention;
pub(crate) mod revision;
pub(crate) mod scratch_member;
mod snapshot;
pub(crate) mod source;
mod space;
mod store;

pub(crate) use crate::host::MemberDirs;
pub(crate) use author::Author;
pub(crate) use confirmation::create_confirmed;
pub(crate) use displacement::Displacement;
pub(crate) use drill::{LastDrill, ScratchDir, drill, last_drill, record_drill};
pub(crate) use error::BackupError;
pub(crate) use local::{LocalBackups, recorded_ca};
pub(crate) use member_data::{
    NewMember, RestoreOutcome, copy_aside, restore_from_backup, space_for_restore, space_to_restore,
};
pub(crate) use name::BackupName;
pub(crate) use numbers::{LogIndex, TimeRange, UnixTime};
pub(crate) use remote::{RemoteBackupInfo, RemoteBackups};
#[cfg(test)]
pub(crate) use snapshot::tests::meta as example_meta;
pub(crate) use snapshot::{
    BackupInfo, BackupMeta, BackupOptions, CreatedBackup, create, hash_file, list, verify, verify_if_modified,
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
