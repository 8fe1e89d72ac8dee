//! A default archive in the backup directory. It has only the space that nothing else needs, so the jobs count it as
//! free, and remove it from its oldest part on when they need that space.
//!
//! A *part* is what precedes a backup: the segments before it, and any earlier backup that the archiver has made only to
//! continue from it. Such a *base* has a marker file, and takes no slot of the retention.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use serde_json::json;

use super::budget::ArchiveUsage;
use crate::backup::catalog::ahead::Records;
use crate::backup::catalog::{BackupRepository, LocalBackups, recorded_incarnations};
use crate::backup::retention::Removable;
use crate::backup::stored::archive::{self, Segment};
use crate::backup::stored::{BackupError, BackupInfo, BackupMeta, BackupName, UnixTime, snapshot};
use crate::config::{ByteSize, Spec, StoragePrefix, TimeSpan};
use crate::desired::space::{DiskUsage, Shares};
use crate::host::disk::backup_place::is_archived;
use crate::host::disk::measure::{Allocation, allocated_bytes};
use crate::host::{Ownership, file_error, replace_file};
use crate::output::{Output, StepStatus};
use crate::progress::ProgressLine;

const PHASE: &str = "archive";
const MARKER: &str = "ARCHIVE-BASE";
/// A backup that is dated further ahead has a wrong time, so no part ends at it.
const AHEAD_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Part {
    segments: Vec<(StoragePrefix, Segment)>,
    bases: Vec<BackupName>,
}

/// The largest size of the database that the archiver has seen since a backup.
#[derive(Default)]
pub(crate) struct DatabasePeak {
    backup: String,
    bytes: u64,
}

impl LocalBackups<'_> {
    pub(crate) fn has_default_archive(&self) -> bool {
        let backup = &self.spec.backup;
        backup.archive.is_default
            && backup.remote.is_none()
            && self.is_configured_dir()
            && is_archived(self.spec, self.dir)
    }

    pub(crate) fn bases_among(&self, own: &[BackupInfo]) -> Vec<BackupInfo> {
        if !self.has_default_archive() {
            return Vec::new();
        }
        let is_marked = |backup: &&BackupInfo| self.dir.join(&backup.name).join(MARKER).exists();

        // A base whose metadata cannot be read stays, like any such backup.
        let readable = own.iter().filter(|backup| backup.unreadable.is_none());
        readable.filter(is_marked).cloned().collect()
    }

    /// Makes the new backup at `path` a base. It stays a regular backup if its store has no other.
    pub(crate) fn mark_base(&self, path: &Path, id: StoragePrefix) -> Result<(), BackupError> {
        let own = self.own()?;
        let is_other_backup = |backup: &BackupInfo| {
            !path.ends_with(&backup.name) && backup.verified_meta().is_some_and(|meta| meta.storage_prefix() == id)
        };
        if self.has_default_archive() && own.iter().any(is_other_backup) {
            let marker = path.join(MARKER);
            replace_file(&marker, b"", Ownership::from_parent_dir(&marker, 0o600)?)?;
        }
        Ok(())
    }

    /// The settings for a job that lacks space. With them, a default archive keeps no backup from being removed.
    pub(crate) fn settings_for_shortage(&self) -> Spec {
        let mut spec = self.spec.clone();
        if self.has_default_archive() {
            spec.backup.archive.keep = TimeSpan::from_secs(1);
        }
        spec
    }

    /// The stores whose archives are this host's.
    fn archived_stores(&self) -> Result<BTreeSet<StoragePrefix>, BackupError> {
        let stores = |backups: &[BackupInfo]| {
            let metas = backups.iter().filter_map(|backup| backup.meta.as_ref());
            BTreeSet::from_iter(metas.map(BackupMeta::storage_prefix))
        };
        let division = self.divide()?;

        // An unreadable record must not stop the archiver. Only an archive that has no backup is then left alone.
        let recorded = BTreeSet::from_iter(recorded_incarnations(self.state).unwrap_or_default());
        Ok(&stores(&division.own) | &(&recorded - &stores(&division.others)))
    }

    /// `database` is the present size of the member's database, with which this updates `peak`.
    pub(crate) fn archive_usage(
        &self,
        database: ByteSize,
        peak: &mut DatabasePeak,
    ) -> Result<ArchiveUsage, BackupError> {
        let mut segments = Allocation::default();
        for id in self.archived_stores()? {
            segments.add(&archive::local_path(self.dir, id));
        }

        let own_part = format!(".{}{}", self.author().id, snapshot::PART);
        let mut temporary = allocated_bytes(&self.scratch());
        for name in snapshot::file_names(self.dir)? {
            if name.ends_with(&own_part) {
                temporary += allocated_bytes(&self.dir.join(name));
            }
        }

        // A file system without a fixed number of inodes reports a total of zero.
        let inodes = statvfs(self.dir).map_err(|errno| file_error("examine", self.dir.display())(errno.into()))?;
        let own = self.own()?;
        if let Some(newest) = own.last().filter(|newest| newest.name != peak.backup) {
            (peak.backup, peak.bytes) = (newest.name.clone(), newest.size);
        }
        peak.bytes = peak.bytes.max(database.bytes());

        let server = DiskUsage::without_backups(self.spec, self.dir)?;
        let available = server.file_system.available.bytes();
        Ok(ArchiveUsage {
            free: (available + temporary).saturating_sub(server.divide(self.spec).server_growth().bytes()),
            free_inodes: if inodes.files() == 0 {
                u64::MAX
            } else {
                inodes.files_available()
            },
            segments: segments.bytes,
            segment_count: segments.files,
            bases: self.stored_bytes(&self.bases_among(&own)),
            database: database.bytes(),
            peak: peak.bytes,
            log: allocated_bytes(&self.member_log()),
        })
    }

    fn member_log(&self) -> PathBuf {
        match &self.spec.wal_dir {
            Some(dir) => dir.as_path().to_owned(),
            None => self.spec.data_dir.as_path().join("member/wal"),
        }
    }

    /// The oldest part that the newest backup does not need.
    pub(crate) fn oldest_part(&self) -> Result<Option<Part>, BackupError> {
        let own = self.own()?;
        let metas = own.iter().filter_map(BackupInfo::verified_meta);
        let mut ends = BTreeSet::from_iter(metas.map(|meta| (meta.usable_from(), meta.name.as_str())));
        ends.retain(|(time, _)| *time <= UnixTime::now() + AHEAD_MAX);
        self.first_part(ends)
    }

    /// The first part that is not empty. Each of `ends` has the time and the name of the backup at which one ends.
    fn first_part<'n>(&self, ends: impl IntoIterator<Item = (UnixTime, &'n str)>) -> Result<Option<Part>, BackupError> {
        // The archive of a clone is its original's.
        if !self.has_default_archive() || self.host().is_clone() {
            return Ok(None);
        }
        let repository = BackupRepository::open(&self.spec.backup, self.dir, ProgressLine::new(PHASE, false))?;
        let mut stores = Vec::new();
        for id in self.archived_stores()? {
            stores.push((repository.incarnation(id)?, repository.storage(id)?.list()?));
        }
        let bases = self.bases_among(&self.own()?);

        // Until the operator has decided about a rollback, the archive may have the only copy of some writes.
        let protected_until = Records::protected_until(self.dir, || self.host().incarnation);
        let is_unprotected = |time: u64| Some(time) > protected_until;

        for (end, backup) in ends {
            let mut part = Part::default();
            for (store, all) in &stores {
                if all.iter().any(|segment| segment.end() < end) {
                    let obsolete = store.obsolete_segments(all, end).into_iter();
                    let removable = obsolete.filter(|segment| is_unprotected(segment.end().0));
                    part.segments.extend(removable.map(|segment| (store.id, segment)));
                }
            }

            let next = BackupName::parse(backup);
            let names = bases.iter().filter_map(|base| BackupName::parse(&base.name));
            part.bases = names
                .filter(|name| next.is_none_or(|next| *name < next) && is_unprotected(name.unix_seconds))
                .collect();
            if !part.segments.is_empty() || !part.bases.is_empty() {
                return Ok(Some(part));
            }
        }
        Ok(None)
    }

    /// The caller holds the maintenance lock, because a drill or a restore may be reading the part.
    pub(crate) fn remove_part(&self, part: &Part, output: &Output) -> Result<(), BackupError> {
        for (id, segment) in &part.segments {
            archive::open(&self.spec.backup, self.dir, *id)?.remove(*segment)?;
        }
        for base in &part.bases {
            snapshot::remove(self.dir, &Removable::archive_base(*base), &self.author())?;
        }

        // Some file systems count the blocks as free only after a sync.
        let dir = File::open(self.dir).map_err(file_error("open", self.dir.display()))?;
        nix::unistd::syncfs(&dir).map_err(|errno| file_error("sync", self.dir.display())(errno.into()))?;

        if let Some(end) = part.segments.iter().map(|(_, segment)| segment.end()).max() {
            let text = format!("removed the log archive up to {end}, to make space");
            output.log(StepStatus::Changed, PHASE, &text, json!({}));
        }
        Ok(())
    }

    /// Removes the oldest parts until nothing is `missing`. The writes since the newest backup stay.
    pub(crate) fn shorten_archive(&self, missing: &dyn Fn(&Shares) -> u64, output: &Output) -> Result<(), BackupError> {
        while missing(&self.shares()?) > 0
            && let Some(part) = self.oldest_part()?
        {
            self.remove_part(&part, output)?;
        }
        Ok(())
    }

    /// Removes all of a default archive, with the writes since the newest backup.
    pub(crate) fn remove_archive(&self, output: &Output) -> Result<(), BackupError> {
        match self.first_part([(UnixTime::MAX, "")])? {
            Some(all) => self.remove_part(&all, output),
            None => Ok(()),
        }
    }

    /// Gives a job the space of a default archive. Its newest writes go only if the job can then run.
    pub(crate) fn yield_archive(&self, missing: &dyn Fn(&Shares) -> u64, output: &Output) -> Result<(), BackupError> {
        self.shorten_archive(missing, output)?;
        let shares = self.shares()?;
        if (1..=shares.default_archive()).contains(&missing(&shares)) {
            self.remove_archive(output)?;
        }
        Ok(())
    }

    /// Removes the bases that are older than `keep`. The caller has just made a regular backup.
    pub(crate) fn expire_bases(&self, output: &Output) -> Result<(), BackupError> {
        let since = UnixTime::now() - self.spec.backup.archive.keep.as_duration();
        let bases = self.bases_among(&self.own()?);
        let protected_until = Records::protected_until(self.dir, || self.host().incarnation);
        let names = bases.iter().filter_map(|base| BackupName::parse(&base.name));
        let part = Part {
            bases: names
                .filter(|name| name.unix_seconds < since.0 && Some(name.unix_seconds) > protected_until)
                .collect(),
            ..Part::default()
        };
        if part.bases.is_empty() {
            return Ok(());
        }
        self.remove_part(&part, output)
    }
}
