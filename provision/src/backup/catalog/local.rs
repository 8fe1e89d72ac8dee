//! This host's part of a backup directory. Jobs reach the directory through it, so they touch nothing of another host.

use std::path::{Path, PathBuf};

use super::scratch::refuse_if_missing;
use crate::backup::ownership::{Division, HostIdentity, Place};
use crate::backup::stored::snapshot::{self, PART, remove_tree};
use crate::backup::stored::{Author, BackupError, BackupInfo, BackupMeta, BackupName};
use crate::config::{ByteSize, Spec, StoragePrefix};
use crate::desired::space::{DiskUsage, Shares};
use crate::host::disk::measure::unshared_bytes;
use crate::host::remove_if_present;
use crate::paths;
use crate::pki::RecordedCa;

/// What releases before 0.5.0 leave behind, besides `NAME.part`.
const EARLIER_SCRATCH: &str = "trial.scratch";
const EARLIER_RECORD: &str = "displaced.json";

#[derive(Clone, Copy)]
pub(crate) struct LocalBackups<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) dir: &'a Path,
    /// The maintenance directory.
    pub(crate) state: &'a Path,
}

/// The scratch directory of `author`. It is in the backup directory, which has enough space and is writable by the units.
pub(crate) fn scratch_path(dir: &Path, author: &Author) -> PathBuf {
    dir.join(format!("trial-{}.scratch", author.id))
}

/// The CA in this host's newest backup. `None` if that is unknown.
pub(crate) fn recorded_ca(spec: &Spec) -> Option<RecordedCa> {
    let backups = LocalBackups::configured(spec).relied_on().ok()?;
    let newest = backups.iter().rev().find_map(BackupInfo::verified_meta)?;
    Some(RecordedCa {
        fingerprint: newest.ca_fingerprint.clone()?,
        time: newest.unix_seconds(),
    })
}

impl<'a> LocalBackups<'a> {
    pub(crate) fn configured(spec: &'a Spec) -> LocalBackups<'a> {
        LocalBackups {
            spec,
            dir: spec.backup.dir.as_path(),
            state: Path::new(paths::MAINTENANCE_DIR),
        }
    }

    /// Backups in any other directory are the operator's.
    pub(crate) fn is_configured_dir(&self) -> bool {
        self.dir == self.spec.backup.dir.as_path()
    }

    pub(crate) fn author(&self) -> Author {
        Author::of_host(self.spec, self.state)
    }

    pub(crate) fn host(&self) -> HostIdentity {
        HostIdentity::new(self.spec, None, self.spec.data_dir.as_path(), self.state)
    }

    pub(crate) fn divide(&self) -> Result<Division, BackupError> {
        Ok(self.host().divide(&snapshot::list(self.dir)?, Place::of_dir(self.dir)))
    }

    /// This host's backups, the newest last.
    pub(crate) fn own(&self) -> Result<Vec<BackupInfo>, BackupError> {
        Ok(self.divide()?.own)
    }

    /// The backups that this host would restore, the newest last. A job may read them, but remove only its own.
    pub(crate) fn relied_on(&self) -> Result<Vec<BackupInfo>, BackupError> {
        Ok(self.divide()?.relied_on)
    }

    /// The storage prefix of this host's newest verified backup.
    pub(crate) fn newest_store(&self) -> Result<Option<StoragePrefix>, BackupError> {
        let backups = self.relied_on()?;
        let newest = backups.iter().rev().find_map(BackupInfo::verified_meta);
        Ok(newest.map(BackupMeta::storage_prefix))
    }

    pub(crate) fn scratch(&self) -> PathBuf {
        scratch_path(self.dir, &self.author())
    }

    /// The bytes that this host's running or interrupted jobs take.
    pub(crate) fn temporary_bytes(&self) -> Result<u64, BackupError> {
        let own_part = format!(".{}{PART}", self.author().id);
        let mut names = snapshot::file_names(self.dir)?;
        names.retain(|name| name.ends_with(&own_part));
        let parts = names.iter().map(|name| self.dir.join(name));
        Ok(parts.chain([self.scratch()]).map(|path| unshared_bytes(&path)).sum())
    }

    /// The size of root's reserve, which a full file system does not show. The last backup has measured it.
    pub(crate) fn measured_reserve(&self) -> Result<Option<u64>, BackupError> {
        Ok(self
            .own()?
            .iter()
            .rev()
            .find_map(|backup| backup.meta.as_ref()?.reserved_bytes))
    }

    /// The shares of the directory's file system, with the stored files counted like those of other programs.
    pub(crate) fn shares(&self) -> Result<Shares, BackupError> {
        Ok(DiskUsage::without_backups(self.spec, self.dir)?.divide(self.spec))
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

    /// Removes what this host's interrupted runs have left. The caller holds the lock, so no other run is using it.
    pub(crate) fn remove_leftovers(&self) -> Result<(), BackupError> {
        let is_shared = self.divide()?.is_shared;
        let own_suffix = format!(".{}", self.author().id);
        for name in snapshot::file_names(self.dir)? {
            let Some(stem) = name.strip_suffix(PART) else { continue };
            let backup = stem.strip_suffix(&own_suffix).or((!is_shared).then_some(stem));
            if backup.and_then(BackupName::parse).is_some() {
                remove_tree(&self.dir.join(&name))?;
            }
        }

        remove_tree(&self.scratch())?;
        if !is_shared {
            remove_tree(&self.dir.join(EARLIER_SCRATCH))?;
            remove_if_present(&self.dir.join(EARLIER_RECORD))?;
        }
        Ok(())
    }
}
