//! Removes backups that the retention would keep, for lack of space.
//!
//! No size says what a removal frees: a snapshot of the file system keeps the blocks, and freed blocks first refill the
//! reserve of root. So each removal is measured before the next one.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::observe::removable_in_dir;
use crate::backup::catalog::LocalBackups;
use crate::backup::retention::Removable;
use crate::backup::stored::{BackupError, BackupInfo, snapshot};
use crate::clock;
use crate::config::Retention;
use crate::desired::space::{FileSystem, Shares};
use crate::host::disk::measure::allocated_bytes;
use crate::host::maintenance::runs::write_history;
use crate::host::records::state_file;
use crate::host::{file_error, remove_if_present};
use crate::output::{Output, StepStatus};

const PHASE: &str = "backup";
/// The file in the maintenance directory that has the [`Displacement`].
const RECORD: &str = "displaced.json";
/// ZFS frees blocks a few transaction groups later, each of which takes up to five seconds.
const FREEING_TIMEOUT: Duration = Duration::from_secs(20);
/// A removal has freed nothing if less than this part of its size has come back. Compression may leave that little.
const FREED_DIVISOR: u64 = 20;
/// Even this retention keeps the newest verified backup, and those that the archive or a rollback needs.
const NO_RETENTION: Retention = Retention {
    hourly: 0,
    daily: 0,
    weekly: 0,
};

/// The last removal of backups that the retention would have kept. A backup that displaces none deletes the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Displacement {
    pub(crate) dir: String,
    pub(crate) names: Vec<String>,
    /// The path of the `FutileRemoval`, while there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) marker: Option<String>,
}

/// A removal that has made no space. It is an empty file with these numbers in its name, which fits on a full disk.
pub(crate) struct FutileRemoval {
    pub(crate) path: PathBuf,
    /// The free bytes and those of the host's backups, after the removal.
    capacity: u64,
    size: u64,
}

/// A backup that may be removed, and the bytes that it takes.
pub(crate) type Candidate<T = Removable> = (T, u64);

/// What [`remove_while_missing`] needs of a file system.
trait Disk<T> {
    /// The bytes that must still be freed.
    fn missing(&self) -> Result<u64, BackupError>;

    /// Returns the bytes that have come back.
    fn remove(&mut self, candidate: &Candidate<T>) -> Result<u64, BackupError>;
}

/// Removes the oldest of `candidates` until nothing is missing. Returns the size of the last one if it has made no space.
fn remove_while_missing<T>(disk: &mut impl Disk<T>, candidates: &[Candidate<T>]) -> Result<Option<u64>, BackupError> {
    let mut missing = disk.missing()?;
    for candidate @ (_, size) in candidates {
        if missing == 0 {
            break;
        }
        let freed = disk.remove(candidate)?;

        // Blocks that are free, but of no use, have refilled a reserve of unknown size.
        let before = std::mem::replace(&mut missing, disk.missing()?);
        if missing > 0 && (freed <= size / FREED_DIVISOR || missing >= before) {
            return Ok(Some(*size));
        }
    }
    Ok(None)
}

/// The oldest of `candidates` that would free `missing` bytes, if each frees its size. All, if they would not.
pub(crate) fn expected_removals<T>(candidates: &[Candidate<T>], mut missing: u64) -> &[Candidate<T>] {
    let is_needed = |(_, size): &&Candidate<T>| {
        let before = missing;
        missing = missing.saturating_sub(*size);
        before > 0
    };
    &candidates[..candidates.iter().take_while(is_needed).count()]
}

pub(crate) fn total_bytes<T>(candidates: &[Candidate<T>]) -> u64 {
    candidates.iter().map(|(_, size)| size).sum()
}

struct RealDisk<'a> {
    local: LocalBackups<'a>,
    missing: &'a dyn Fn(&Shares) -> u64,
    removed: Vec<String>,
    output: &'a Output,
}

impl Disk<Removable> for RealDisk<'_> {
    fn missing(&self) -> Result<u64, BackupError> {
        Ok((self.missing)(&self.local.shares()?))
    }

    fn remove(&mut self, (backup, size): &Candidate) -> Result<u64, BackupError> {
        let dir = self.local.dir;
        if self.removed.is_empty() {
            self.local.verify_newest()?;
        }

        let before = FileSystem::of(dir)?.free();
        snapshot::remove(dir, backup, &self.local.author())?;
        let name = backup.to_string();
        let text = format!("removed {name} for lack of space, although backup.retention would keep it");
        self.output
            .log(StepStatus::Warning, PHASE, &text, json!({ "name": name }));
        self.removed.push(name);

        // Other programs write meanwhile, so the first measurement does not wait for the sync.
        let freed = || FileSystem::of(dir).map_or(0, |found| found.free().saturating_sub(before));
        let at_once = freed();
        let opened = File::open(dir).map_err(file_error("open", dir.display()))?;
        nix::unistd::syncfs(&opened).map_err(|errno| file_error("sync", dir.display())(errno.into()))?;
        let has_come_back = || Some(at_once.max(freed())).filter(|freed| *freed > size / FREED_DIVISOR);
        Ok(clock::wait_for(FREEING_TIMEOUT, has_come_back).unwrap_or(0))
    }
}

impl LocalBackups<'_> {
    /// The backups that may be displaced, the oldest first.
    pub(crate) fn candidates(&self) -> Result<Vec<Candidate>, BackupError> {
        if !self.is_configured_dir() || self.futile_removal()?.is_some() {
            return Ok(Vec::new());
        }
        let spec = &self.settings_for_shortage();
        let removable = removable_in_dir(LocalBackups { spec, ..*self }, NO_RETENTION)?;
        Ok(removable.backups().map(|backup| self.with_size(backup)).collect())
    }

    pub(crate) fn with_size(&self, backup: Removable) -> Candidate {
        (backup, allocated_bytes(&self.dir.join(backup.to_string())))
    }

    /// Removes candidates until nothing is `missing`, or until one makes no space. Returns their names.
    pub(crate) fn displace(
        &self,
        missing: &dyn Fn(&Shares) -> u64,
        output: &Output,
    ) -> Result<Vec<String>, BackupError> {
        let candidates = self.candidates()?;
        if candidates.is_empty() {
            return Ok(Vec::new());
        }
        for earlier in self.markers()? {
            remove_if_present(&earlier.path)?;
        }

        let mut disk = RealDisk {
            local: *self,
            missing,
            removed: Vec::new(),
            output,
        };
        if let Some(size) = remove_while_missing(&mut disk, &candidates)? {
            let path = self
                .dir
                .join(format!("{}{}-{size}", self.marker_prefix(), self.capacity()?));
            File::create(&path).map_err(file_error("create", path.display()))?;
            let text = "that has made no space, so no further backup is removed; snapshots of the file system are the likely cause";
            output.log(StepStatus::Warning, PHASE, text, json!({}));
        }

        let record = Displacement {
            dir: self.dir.display().to_string(),
            names: disk.removed,
            marker: None,
        };
        // The backup that needs the space matters more than this record.
        if !record.names.is_empty()
            && let Err(error) = write_history(&self.state.join(RECORD), &record)
        {
            output.log(StepStatus::Warning, PHASE, &error.to_string(), json!({}));
        }
        Ok(record.names)
    }

    pub(crate) fn displacement(&self) -> Result<Option<Displacement>, BackupError> {
        let recorded: Option<Displacement> = state_file::read(&self.state.join(RECORD))?;
        let Some(futile) = self.futile_removal()? else {
            return Ok(recorded);
        };
        Ok(Some(Displacement {
            dir: self.dir.display().to_string(),
            names: recorded.map(|record| record.names).unwrap_or_default(),
            marker: Some(futile.path.display().to_string()),
        }))
    }

    pub(crate) fn forget_displacement(&self) -> Result<(), BackupError> {
        Ok(remove_if_present(&self.state.join(RECORD))?)
    }

    /// The last removal that has made no space, until that space has come back.
    pub(crate) fn futile_removal(&self) -> Result<Option<FutileRemoval>, BackupError> {
        let Some(futile) = self.markers()?.pop() else {
            return Ok(None);
        };
        Ok((self.capacity()? < futile.capacity + futile.size / 2).then_some(futile))
    }

    fn markers(&self) -> Result<Vec<FutileRemoval>, BackupError> {
        let prefix = self.marker_prefix();
        let parse = |name: &String| {
            let (capacity, size) = name.strip_prefix(&prefix)?.split_once('-')?;
            Some(FutileRemoval {
                path: self.dir.join(name),
                capacity: capacity.parse().ok()?,
                size: size.parse().ok()?,
            })
        };
        Ok(snapshot::file_names(self.dir)?.iter().filter_map(parse).collect())
    }

    fn marker_prefix(&self) -> String {
        format!("unfreed-{}-", self.author().id)
    }

    fn capacity(&self) -> Result<u64, BackupError> {
        Ok(FileSystem::of(self.dir)?.free() + self.stored_bytes(&self.own()?))
    }

    /// The newest backup may soon be the only one, and its disk may have damaged it since it was made.
    fn verify_newest(&self) -> Result<(), BackupError> {
        match self.own()?.iter().rev().find_map(BackupInfo::verified_meta) {
            Some(meta) => snapshot::verify_checksum(&self.dir.join(&meta.name), meta),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1000;

    /// A full file system on which a job wants `wanted` bytes.
    struct Model {
        wanted: u64,
        /// Freed blocks go to the reserve first.
        deficit: u64,
        knows_deficit: bool,
        /// The part of its size that a removal frees.
        percent: u64,
        freed: u64,
        removals: u64,
    }

    impl Disk<()> for Model {
        fn missing(&self) -> Result<u64, BackupError> {
            let unfilled = self.deficit.saturating_sub(self.freed);
            let available = self.freed.saturating_sub(self.deficit);
            Ok(self.wanted.saturating_sub(available) + if self.knows_deficit { unfilled } else { 0 })
        }

        fn remove(&mut self, (_, size): &Candidate<()>) -> Result<u64, BackupError> {
            self.removals += 1;
            self.freed += size * self.percent / 100;
            Ok(size * self.percent / 100)
        }
    }

    /// The number of removals out of eight, and whether the last one was futile.
    fn run(wanted: u64, deficit: u64, knows_deficit: bool, percent: u64) -> (u64, bool) {
        let mut disk = Model {
            wanted,
            deficit,
            knows_deficit,
            percent,
            freed: 0,
            removals: 0,
        };
        let futile = remove_while_missing(&mut disk, &[((), SIZE); 8]).expect("a model does not fail");
        (disk.removals, futile.is_some())
    }

    #[test]
    fn no_more_is_removed_than_needed() {
        for wanted in (0..=4 * SIZE).step_by(50) {
            for (deficit, percent) in [(0, 100), (0, 50), (3 * SIZE / 2, 100)] {
                let needed = (wanted + deficit).div_ceil(SIZE * percent / 100);
                assert_eq!(run(wanted, deficit, true, percent), (needed, false), "{wanted}");
            }
            let expected = expected_removals(&[((), SIZE); 8], wanted).len() as u64;
            assert_eq!(expected, wanted.div_ceil(SIZE));
        }
    }

    #[test]
    fn removal_that_makes_no_space_is_the_last_one() {
        for wanted in (50..=8 * SIZE).step_by(50) {
            assert_eq!(run(wanted, 0, true, 0), (1, true));
            assert_eq!(run(wanted, 20 * SIZE, false, 100), (1, true));
        }
    }
}
