//! Keeps the jobs within their share of the disk. Only the oldest local backups are ever displaced for that.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::pruning::{prune_dir, removable_in_dir};
use super::retention::Expired;
use super::{BackupError, BackupInfo, UnixTime, snapshot};
use crate::config::{ByteSize, Retention, Spec, StoragePrefix};
use crate::host::maintenance::runs::write_history;
use crate::host::space::{DATABASE_STEP, DiskUsage, FileSystem, Shares, drill_space};
use crate::host::{remove_if_present, state_file};
use crate::output::{Output, StepStatus};

const PHASE: &str = "backup";
/// The file in the backup directory that has the [`Displacement`].
const RECORD: &str = "displaced.json";
/// A restore ends with a backup, and the archiver makes another one. Both happen within this time.
const BACKUPS_OF_RESTORE: usize = 2;
const RESTORE_TIME: Duration = Duration::from_secs(3600);
/// Even this retention keeps the newest verified backup, and those that the archive or a rollback needs.
const NO_RETENTION: Retention = Retention {
    hourly: 0,
    daily: 0,
    weekly: 0,
};

/// The last removal of backups that the retention would have kept. A backup that displaces none deletes the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Displacement {
    pub(crate) dir: String,
    pub(crate) names: Vec<String>,
}

impl Displacement {
    pub(crate) fn read(dir: &Path) -> Result<Option<Displacement>, BackupError> {
        Ok(state_file::read(&dir.join(RECORD))?)
    }
}

/// Checks that `size` fits into `dir` at all. This is for the work that brings the server back, which may use its share.
pub(crate) fn check_free_space(dir: &Path, size: ByteSize) -> Result<(), BackupError> {
    let missing = size
        .plus(DATABASE_STEP)
        .bytes()
        .saturating_sub(FileSystem::of(dir)?.available.bytes());
    refuse_if_missing(dir, missing, 0)
}

/// The space for the jobs that write to the backup directory `dir` while the server runs.
#[derive(Clone, Copy)]
pub(crate) struct JobSpace<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) dir: &'a Path,
}

impl JobSpace<'_> {
    pub(super) fn shares(&self) -> Result<Shares, BackupError> {
        Ok(DiskUsage::measure(self.spec, self.dir)?.divide(self.spec))
    }

    /// Refuses a job for which `missing` bytes would have to be freed.
    pub(super) fn require(&self, shares: &Shares, missing: u64) -> Result<(), BackupError> {
        refuse_if_missing(self.dir, missing, shares.server_growth().bytes())
    }

    /// Refuses a job whose temporary files of `size` would take the server's share.
    pub(super) fn check_temporary(&self, size: ByteSize) -> Result<(), BackupError> {
        let shares = self.shares()?;
        self.require(&shares, shares.missing_to_run(size.bytes()))
    }

    /// Whether the backups of the incarnation `id`, with `planned` more, are only those with which its restore ends. They
    /// displace nothing, because the operator may still find that the restore has to go further back.
    pub(super) fn follows_restore(&self, id: StoragePrefix, planned: usize) -> Result<bool, BackupError> {
        let backups = snapshot::list(self.dir)?;
        let verified = backups.iter().filter_map(BackupInfo::verified_meta);
        let (own, earlier): (Vec<_>, Vec<_>) = verified.partition(|meta| meta.storage_prefix() == id);
        let are_recent = own
            .iter()
            .all(|meta| UnixTime::now().since(meta.started()) < RESTORE_TIME);
        Ok(!earlier.is_empty() && own.len() + planned <= BACKUPS_OF_RESTORE && are_recent)
    }

    /// Refuses a backup of `size` that would not even leave the server space for its next writes.
    pub(super) fn check_headroom(&self, size: ByteSize, output: &Output) -> Result<(), BackupError> {
        snapshot::remove_leftovers(self.dir)?;
        if self.shares()?.missing_for_server(size.bytes()) > 0 {
            prune_dir(self.spec, self.dir, output)?;
        }
        refuse_if_missing(self.dir, self.shares()?.missing_for_server(size.bytes()), 0)
    }

    /// Makes space for a backup of `size`, or refuses it. Returns the names of the displaced backups.
    pub(super) fn prepare_backup(&self, size: ByteSize, output: &Output) -> Result<Vec<String>, BackupError> {
        snapshot::remove_leftovers(self.dir)?;
        let newest = snapshot::list(self.dir)?.last().map_or(0, |backup| backup.size);
        let missing = |shares: Shares| shares.missing_for_backup(size.bytes(), newest);
        if missing(self.shares()?) == 0 {
            return Ok(Vec::new());
        }

        // Another directory is pruned only if the backup would not fit at all.
        if self.is_configured_dir() || check_free_space(self.dir, size).is_err() {
            prune_dir(self.spec, self.dir, output)?;
        }
        let shares = self.shares()?;
        let candidates = self.candidates()?;
        if missing(shares) <= candidates.bytes() {
            return self.displace(&candidates.oldest(missing(shares)), output);
        }

        // Nothing is given up for a backup that cannot be made. But the server's share grows with its store.
        self.displace(&self.in_servers_share()?, output)?;
        let shares = self.shares()?;
        self.require(&shares, missing(shares)).map(|()| Vec::new())
    }

    /// Now that a backup of `size` is verified, its predecessor may go too: for the server's share, and for the next drill.
    /// `displaced` is the result of [`JobSpace::prepare_backup`].
    pub(super) fn finish_backup(
        &self,
        size: ByteSize,
        mut displaced: Vec<String>,
        output: &Output,
    ) -> Result<(), BackupError> {
        // The archive grows into this space too.
        let wants_space = self.spec.drill.enabled || self.spec.backup.archive.enabled;
        let for_drill = if wants_space {
            drill_space(self.spec, size).bytes()
        } else {
            0
        };
        let missing = |shares: Shares| shares.missing_to_run(for_drill).max(shares.missing_to_keep(0));

        if missing(self.shares()?) > 0 && self.is_configured_dir() {
            prune_dir(self.spec, self.dir, output)?;
            let (missing, candidates) = (missing(self.shares()?), self.candidates()?);
            let oldest = if missing <= candidates.bytes() {
                candidates.oldest(missing)
            } else {
                self.in_servers_share()?
            };
            displaced.extend(self.displace(&oldest, output)?);
        }

        if displaced.is_empty() {
            remove_if_present(&self.dir.join(RECORD))?;
        }
        Ok(())
    }

    /// The oldest backups that take the server's share. None if the disk would be full without them too.
    pub(super) fn in_servers_share(&self) -> Result<Expired, BackupError> {
        let shares = self.shares()?;
        if shares.missing_to_keep(0) == 0 {
            return Ok(Expired::default());
        }
        if shares.missing_for_server(0) == 0
            && let Some(id) = snapshot::cluster_of_newest(self.dir)?
            && self.follows_restore(id, 0)?
        {
            return Ok(Expired::default());
        }

        let candidates = self.candidates()?;
        let would_stay_full = shares.missing_for_server(0) > candidates.bytes();
        Ok(candidates.oldest(if would_stay_full { 0 } else { shares.missing_to_keep(0) }))
    }

    /// The size of [`JobSpace::in_servers_share`].
    pub(crate) fn prunable_bytes(&self) -> Result<u64, BackupError> {
        let names = self.in_servers_share()?.names();
        let backups = snapshot::list(self.dir)?.into_iter();
        Ok(backups
            .filter(|backup| names.contains(&backup.name))
            .map(|backup| backup.size)
            .sum())
    }

    /// Removes `backups`, and records that the retention is not met. Returns their names.
    pub(super) fn displace(&self, backups: &Expired, output: &Output) -> Result<Vec<String>, BackupError> {
        let record = Displacement {
            dir: self.dir.display().to_string(),
            names: backups.names(),
        };
        if record.names.is_empty() {
            return Ok(Vec::new());
        }

        // The newest backup may be the only one left, and its disk may have damaged it since it was made.
        let all = snapshot::list(self.dir)?;
        if let Some((name, meta)) = all
            .iter()
            .rev()
            .find_map(|backup| Some((&backup.name, backup.verified_meta()?)))
        {
            snapshot::verify_checksum(&self.dir.join(name), meta)?;
        }

        snapshot::remove_expired(self.dir, backups)?;
        for name in &record.names {
            let text = format!("removed {name} for lack of space, although backup.retention would keep it");
            output.log(StepStatus::Warning, PHASE, &text, json!({ "name": name }));
        }
        write_history(&self.dir.join(RECORD), &record)?;
        Ok(record.names)
    }

    /// Backups in any other directory are the operator's own.
    fn is_configured_dir(&self) -> bool {
        self.dir == self.spec.backup.dir.as_path()
    }

    fn candidates(&self) -> Result<Candidates, BackupError> {
        if !self.is_configured_dir() {
            return Ok(Candidates::default());
        }
        let removable = removable_in_dir(self.spec, self.dir, NO_RETENTION)?;
        let names = removable.names();
        let mut backups = snapshot::list(self.dir)?;
        backups.retain(|backup| names.contains(&backup.name));
        Ok(Candidates {
            removable,
            backups,
            absorbed: FileSystem::of(self.dir)?.taken_from_reserved,
        })
    }
}

/// The backups that may be displaced.
#[derive(Default)]
struct Candidates {
    removable: Expired,
    /// The oldest first.
    backups: Vec<BackupInfo>,
    /// The bytes that must be freed before any become available.
    absorbed: u64,
}

impl Candidates {
    fn bytes(&self) -> u64 {
        let all: u64 = self.backups.iter().map(|backup| backup.size).sum();
        all.saturating_sub(self.absorbed)
    }

    /// As few as free `bytes`, or all.
    fn oldest(self, bytes: u64) -> Expired {
        let mut freed = 0_u64;
        let kept = self.backups.into_iter().skip_while(|backup| {
            let is_needed = freed.saturating_sub(self.absorbed) < bytes;
            freed += backup.size;
            is_needed
        });
        self.removable.except(&kept.map(|backup| backup.name).collect())
    }
}

fn refuse_if_missing(dir: &Path, missing: u64, server_growth: u64) -> Result<(), BackupError> {
    if missing == 0 {
        return Ok(());
    }
    Err(BackupError::InsufficientSpace {
        dir: dir.display().to_string(),
        missing: ByteSize::from_bytes(missing),
        is_beside_server: server_growth > 0,
    })
}
