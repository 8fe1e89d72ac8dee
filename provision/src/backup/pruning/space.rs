//! Keeps the jobs within their share of the disk. Only the host's oldest local backups are ever displaced for that.

use std::collections::BTreeSet;
use std::time::Duration;

use super::displacement::{Candidate, expected_removals, total_bytes};
use super::observe::{expired_in_dir, prune_dir};
use crate::backup::catalog::{LocalBackups, refuse_if_missing};
use crate::backup::stored::{BackupError, BackupInfo, UnixTime, archive};
use crate::config::{ByteSize, StoragePrefix};
use crate::desired::space::{DiskUsage, Shares, drill_space};
use crate::host::disk::measure::allocated_bytes;
use crate::output::Output;

/// A restore ends with a backup, and the archiver makes another one. Both happen within this time.
const BACKUPS_OF_RESTORE: usize = 2;
const RESTORE_TIME: Duration = Duration::from_secs(3600);

impl LocalBackups<'_> {
    /// The files of other hosts count like those of other programs.
    pub(crate) fn shares(&self) -> Result<Shares, BackupError> {
        self.shares_of(DiskUsage::measure(self.spec, self.dir)?)
    }

    /// `usage` is that of the directory's file system.
    fn shares_of(&self, mut usage: DiskUsage) -> Result<Shares, BackupError> {
        let division = self.divide()?;
        let stores = |backups: &[BackupInfo]| {
            BTreeSet::from_iter(
                backups
                    .iter()
                    .filter_map(|backup| Some(backup.meta.as_ref()?.storage_prefix())),
            )
        };
        let other_stores = &stores(&division.others) - &stores(&division.own);
        let other_archives = other_stores
            .iter()
            .map(|id| allocated_bytes(&archive::local_path(self.dir, *id)));
        let other_archives: u64 = other_archives.sum();

        let own = self.stored_bytes(&division.own) + allocated_bytes(&self.scratch());
        let bases = self.stored_bytes(&self.bases_among(&division.own));
        usage.backups = usage.backups.map(|_| ByteSize::from_bytes(own.saturating_sub(bases)));
        usage.archive = usage
            .archive
            .map(|all| ByteSize::from_bytes(all.bytes().saturating_sub(other_archives) + bases));
        usage.is_archive_default = self.has_default_archive();

        // A full file system does not show its reserve, but the last backup has measured it.
        let measured = division
            .own
            .iter()
            .rev()
            .find_map(|backup| backup.meta.as_ref()?.reserved_bytes);
        usage.file_system.reserved = usage.file_system.reserved.or(measured);
        Ok(usage.divide(self.spec))
    }

    pub(crate) fn stored_bytes(&self, backups: &[BackupInfo]) -> u64 {
        backups
            .iter()
            .map(|backup| allocated_bytes(&self.dir.join(&backup.name)))
            .sum()
    }

    /// Refuses a job for which `missing` bytes would have to be freed.
    pub(crate) fn require(&self, shares: &Shares, missing: u64) -> Result<(), BackupError> {
        refuse_if_missing(self.dir, missing, shares.server_growth().bytes())
    }

    /// Refuses a job whose temporary files of `size` would leave the server too little.
    pub(crate) fn check_temporary(&self, size: ByteSize) -> Result<(), BackupError> {
        let shares = self.shares()?;
        self.require(&shares, shares.missing_to_run(size.bytes()))
    }

    /// Whether the backups of the incarnation `id`, with `planned` more, are only those with which its restore ends. They
    /// displace nothing, because the operator may still find that the restore has to go further back.
    pub(crate) fn follows_restore(&self, id: StoragePrefix, planned: usize) -> Result<bool, BackupError> {
        let backups = self.own()?;
        let verified = backups.iter().filter_map(BackupInfo::verified_meta);
        let (own, earlier): (Vec<_>, Vec<_>) = verified.partition(|meta| meta.storage_prefix() == id);
        let are_recent = own
            .iter()
            .all(|meta| UnixTime::now().since(meta.started()) < RESTORE_TIME);
        Ok(!earlier.is_empty() && own.len() + planned <= BACKUPS_OF_RESTORE && are_recent)
    }

    /// Refuses a backup of `size` that would not even leave the server space for its next writes.
    pub(crate) fn check_headroom(&self, size: ByteSize, output: &Output) -> Result<(), BackupError> {
        let missing = |shares: &Shares| shares.missing_for_server(size.bytes());
        self.shorten_archive(&missing, output)?;
        let shares = self.shares()?;
        if (1..=total_bytes(&self.expired()?) + shares.default_archive()).contains(&missing(&shares)) {
            self.prune(output)?;
            self.yield_archive(&missing, output)?;
        }
        refuse_if_missing(self.dir, missing(&self.shares()?), 0)
    }

    /// Makes space for a backup of `size`, or refuses it. Returns the names of the displaced backups.
    pub(crate) fn prepare_backup(&self, size: ByteSize, output: &Output) -> Result<Vec<String>, BackupError> {
        let missing = |shares: &Shares| shares.missing_to_run(size.bytes());
        self.shorten_archive(&missing, output)?;
        let shares = self.shares()?;
        if missing(&shares) == 0 {
            return Ok(Vec::new());
        }

        // Nothing is given up for a backup that could not be made anyway.
        let removable = total_bytes(&self.candidates()?).max(total_bytes(&self.expired()?));
        let mut displaced = Vec::new();
        if shares.missing_after_freeing(removable + shares.default_archive(), size.bytes()) == 0 {
            self.prune(output)?;
            if missing(&self.shares()?) > 0 {
                self.remove_archive(output)?;
            }
            displaced = self.displace(&missing, output)?;
        }

        let shares = self.shares()?;
        match (missing(&shares), self.futile_removal()?) {
            (1.., Some(futile)) => Err(BackupError::SpaceNotFreed {
                dir: self.dir.display().to_string(),
                marker: futile.path.display().to_string(),
            }),
            (missing, _) => self.require(&shares, missing).map(|()| displaced),
        }
    }

    /// Now that a backup of `size` is verified, its predecessor may go too: for the server's share, and for the next drill.
    /// `displaced` is the result of [`LocalBackups::prepare_backup`].
    pub(crate) fn finish_backup(
        &self,
        size: ByteSize,
        mut displaced: Vec<String>,
        output: &Output,
    ) -> Result<(), BackupError> {
        self.expire_bases(output)?;

        // A required archive grows into this space too.
        let wants_space = self.spec.drill.enabled || self.spec.backup.archive.is_required();
        let for_drill = if wants_space {
            drill_space(self.spec, size).bytes()
        } else {
            0
        };
        let missing = |shares: &Shares| shares.missing_to_keep(for_drill);

        if missing(&self.shares()?) > 0 && self.is_configured_dir() {
            self.prune(output)?;
            displaced.extend(self.displace(&missing, output)?);
        }
        if displaced.is_empty() && self.is_configured_dir() {
            self.forget_displacement()?;
        }
        Ok(())
    }

    /// The oldest backups that take the server's share, if each frees its size. None if the disk would be full without
    /// them too.
    pub(crate) fn in_servers_share(&self) -> Result<Vec<Candidate>, BackupError> {
        self.beyond(&self.shares()?)
    }

    fn beyond(&self, shares: &Shares) -> Result<Vec<Candidate>, BackupError> {
        if shares.missing_to_keep(0) == 0 {
            return Ok(Vec::new());
        }
        if shares.missing_for_server(0) == 0
            && let Some(id) = self.newest_store()?
            && self.follows_restore(id, 0)?
        {
            return Ok(Vec::new());
        }

        let candidates = self.candidates()?;
        if shares.missing_for_server(0) > total_bytes(&candidates) {
            return Ok(Vec::new());
        }
        Ok(expected_removals(&candidates, shares.missing_to_keep(0)).to_vec())
    }

    /// Displaces the backups [`LocalBackups::in_servers_share`], and returns their names.
    pub(crate) fn return_servers_share(&self, output: &Output) -> Result<Vec<String>, BackupError> {
        if self.in_servers_share()?.is_empty() {
            return Ok(Vec::new());
        }
        self.displace(&|shares| shares.missing_to_keep(0), output)
    }

    /// The size of [`LocalBackups::in_servers_share`]. `usage` is that of the directory's file system.
    pub(crate) fn prunable_bytes(&self, usage: DiskUsage) -> Result<u64, BackupError> {
        Ok(total_bytes(&self.beyond(&self.shares_of(usage)?)?))
    }

    /// Removes the [`LocalBackups::expired`] backups.
    fn prune(&self, output: &Output) -> Result<(), BackupError> {
        let spec = &self.settings_for_shortage();
        prune_dir(LocalBackups { spec, ..*self }, output).map(drop)
    }

    /// The backups that the retention does not keep, and that only a default archive may need.
    fn expired(&self) -> Result<Vec<Candidate>, BackupError> {
        let spec = &self.settings_for_shortage();
        Ok(expired_in_dir(LocalBackups { spec, ..*self })?
            .backups()
            .map(|backup| self.with_size(backup))
            .collect())
    }
}
