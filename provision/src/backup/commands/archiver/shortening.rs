//! Shortens a default archive in the backup directory, and makes the base backups of any archive.

use super::Archiver;
use crate::backup::catalog::LocalBackups;
use crate::backup::commands::create::base_for_archive;
use crate::backup::pruning::{ArchiveUsage, Shortenable};
use crate::backup::stored::BackupError;
use crate::client::MemberClient;
use crate::command::CommandError;
use crate::host::maintenance::lock::{ArchiverLock, LockAttempt, try_lock_maintenance, wait_for_maintenance_lock};

/// The least room that is worth a check of the disk.
pub(super) const ROOM_MIN: u64 = 1 << 20;

pub(super) fn no_room(local: LocalBackups<'_>) -> BackupError {
    BackupError::ArchivePaused(format!("{} has no space to spare", local.dir.display()))
}

/// Takes the maintenance lock when it first needs it, and holds it until it is dropped.
pub(super) struct Maintenance<'a, 'c> {
    archiver: &'a mut Archiver<'c>,
    member: &'a mut MemberClient,
    lock: Option<ArchiverLock>,
}

impl<'a, 'c> Maintenance<'a, 'c> {
    pub(super) fn new(archiver: &'a mut Archiver<'c>, member: &'a mut MemberClient) -> Maintenance<'a, 'c> {
        Maintenance {
            archiver,
            member,
            lock: None,
        }
    }

    /// Returns false if another command has the lock. A default archive does not wait for that one.
    pub(super) fn try_lock(&mut self) -> Result<bool, CommandError> {
        let state = &self.archiver.arguments.test_paths.state_dir;
        if self.lock.is_some() {
            return Ok(true);
        }
        if !self.archiver.may_pause() {
            let timeout = self.archiver.configuration.spec.backup.timeout.as_duration();
            let lock = wait_for_maintenance_lock(state, timeout, self.archiver.output)?;
            self.lock = Some(ArchiverLock::new(state, lock));
        } else if let LockAttempt::Acquired(lock) = try_lock_maintenance(state, true)? {
            self.lock = Some(ArchiverLock::new(state, lock));
        }
        Ok(self.lock.is_some())
    }

    fn require_lock(&mut self) -> Result<(), CommandError> {
        if self.try_lock()? {
            return Ok(());
        }
        Err(BackupError::ArchivePaused("it makes space once the running job has ended".to_owned()).into())
    }
}

impl Shortenable for Maintenance<'_, '_> {
    type Error = CommandError;

    fn usage(&mut self) -> Result<ArchiveUsage, CommandError> {
        let database = self.member.status().map_err(BackupError::from)?.size;
        let local = self.archiver.local_backups();
        Ok(local.archive_usage(database, &mut self.archiver.database_peak)?)
    }

    fn drop_oldest_part(&mut self) -> Result<bool, CommandError> {
        let local = self.archiver.local_backups();
        let Some(part) = local.oldest_part()? else {
            return Ok(false);
        };
        self.require_lock()?;
        local.remove_part(&part, self.archiver.output)?;
        Ok(true)
    }

    fn make_base(&mut self) -> Result<(), CommandError> {
        self.require_lock()?;
        if self.archiver.may_pause() {
            self.archiver
                .record_pause("it makes a backup to continue from".to_owned());
        }
        let Archiver {
            configuration,
            arguments,
            output,
            ..
        } = *self.archiver;
        base_for_archive(configuration, &arguments.backup_dir, &arguments.test_paths, output)
    }
}
