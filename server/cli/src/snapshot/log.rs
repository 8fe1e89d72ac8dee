//! Applies the log archive to a backup.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use consensus::{Entry, EntryKind, Index, Term};
use member::{AppliedChanges, ApplyLoop, ApplyOptions, ApplyOutcome, ApplyStartState, to_conf_state};
use mvcc::CompactionState;
use proto::holdfastpb::PastEntry;
use state_machine::{StateMachine, StateMachineError, StateMachineSettings};
use storage::disk::Disk;
use storage::{StorageError, Store};

use super::archive::{LogArchive, ReplayEnd};
use super::file::{SnapshotFile, with_suffix};
use super::rebuild::copy_database;
use crate::{CommandError, time_format};

/// Operations per commit.
const COMMIT_OPERATIONS: u64 = 100_000;
/// A compaction reads the whole database, so it waits until the entries since the last one have an eighth of that size.
const COMPACTION_DIVISOR: u64 = 8;
/// The records that one step of a compaction examines.
const COMPACTION_STEP: usize = 10_000;
/// The minimum lease TTL in seconds with the default election timeout.
const LEASE_TTL_MIN: i64 = 2;
/// The learner limit only affects the member list, which a restore replaces anyway.
pub(super) const SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: LEASE_TTL_MIN,
    persist_lease_checkpoints: false,
    learners_max: usize::MAX,
    verifies_checksums: true,
};

/// A backup, and the log archive that follows it.
#[derive(clap::Args)]
pub(super) struct ReplaySources {
    /// Backup file, taken before the time of interest.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Directory with the segments of the archive, compressed or not. The file names must sort in log order.
    #[arg(long, value_name = "DIR")]
    log: PathBuf,
    /// Time at which the backup was completed; used if the archive lacks the backup's last entry. Defaults to the
    /// file's modification time.
    #[arg(long, value_name = "TIME")]
    backup_time: Option<String>,
}

impl ReplaySources {
    /// Returns the canonical path of the archive directory. Scratch files are named after this path, so they lie next
    /// to the directory and never inside it.
    pub(super) fn beside_log(&self) -> Result<PathBuf, CommandError> {
        Ok(fs::canonicalize(&self.log).map_err(StorageError::io("list", &self.log))?)
    }

    /// The incarnation in the `meta.json` that `provision` stores beside its `snapshot.db`. The database has none.
    fn incarnation(&self) -> Option<u64> {
        if !self.file.ends_with("snapshot.db") {
            return None;
        }
        let meta = fs::read(self.file.with_file_name("meta.json")).ok()?;
        let meta: serde_json::Value = serde_json::from_slice(&meta).ok()?;
        u64::from_str_radix(meta["incarnation"].as_str()?, 16).ok()
    }

    fn backup_time(&self) -> Result<u64, CommandError> {
        if let Some(time) = &self.backup_time {
            // A backup's timestamp comes from the cluster's clock, which may be ahead of this host's, so `@SECONDS` may
            // be in the future.
            return match time.strip_prefix('@').and_then(|it| it.parse().ok()) {
                Some(second) => Ok(second),
                None => Ok(time_format::parse("backup-time", time)?.cast_unsigned()),
            };
        }
        let modified = fs::metadata(&self.file)
            .and_then(|metadata| metadata.modified())
            .map_err(StorageError::io("examine", &self.file))?;
        let since_epoch = modified.duration_since(UNIX_EPOCH);
        Ok(since_epoch.unwrap_or_default().as_secs())
    }
}

/// A database that exists only while the command runs.
pub(super) struct ScratchDatabase(PathBuf);

impl ScratchDatabase {
    pub(super) fn beside(output: &Path) -> Result<ScratchDatabase, CommandError> {
        let path = with_suffix(output, ".replaying");
        match fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(StorageError::io("remove", &path)(error).into())
            }
            _ => Ok(ScratchDatabase(path)),
        }
    }
}

impl Drop for ScratchDatabase {
    fn drop(&mut self) {
        // A failure is ignored, because the next run removes the file.
        let _ = fs::remove_file(&self.0);
    }
}

pub(super) struct Replay {
    pub(super) apply_loop: ApplyLoop<()>,
    pub(super) store: Store,
    /// Number of entries applied.
    pub(super) entries: u64,
    /// The Unix time of the last applied entry that had a timestamp.
    pub(super) second: Option<i64>,
}

impl Replay {
    /// Copies the backup to `scratch`, and scans the archived entries that follow the backup.
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        sources: &ReplaySources,
        scratch: &ScratchDatabase,
    ) -> Result<(Replay, LogArchive), CommandError> {
        let snapshot = SnapshotFile::open(&**disk, &sources.file)?;
        snapshot.check_hash()?;
        copy_database(&**disk, &snapshot, &scratch.0)?;
        let replay = Replay::start(disk, &scratch.0)?;
        let backup = replay.apply_loop.applied();
        let archive = LogArchive::scan(&sources.log, backup, sources.backup_time()?, sources.incarnation())?;
        Ok((replay, archive))
    }

    /// Applies the entries up to `cut`. Calls `on_applied` with each entry's changes and timestamp.
    pub(super) fn run(
        &mut self,
        archive: &LogArchive,
        cut: ReplayEnd,
        mut on_applied: impl FnMut(AppliedChanges, Option<i64>),
    ) -> Result<(), CommandError> {
        let mut bytes_since_compaction = 0;
        archive.for_each_entry(cut, |entry, time| {
            let is_scheduled = self.apply_loop.machine_mut().store().compaction_state() != CompactionState::Idle;
            if is_scheduled && bytes_since_compaction >= self.store.committed().size() / COMPACTION_DIVISOR {
                self.compact()?;
                bytes_since_compaction = 0;
            }
            bytes_since_compaction += entry.data.len() as u64;

            self.apply(&to_entry(entry))?;
            let second = time.map(|time| time.second.cast_signed());
            self.second = second.or(self.second);
            on_applied(self.apply_loop.take_changes(), second);
            Ok(())
        })?;
        self.commit_rest()
    }

    /// Applies entries of a member's own log. The last ones may be left for [`Replay::commit_rest`].
    pub(super) fn apply_all<'a>(&mut self, entries: impl IntoIterator<Item = &'a Entry>) -> Result<(), CommandError> {
        for entry in entries {
            self.apply(entry)?;
            self.apply_loop.take_changes();
        }
        Ok(())
    }

    pub(super) fn revision(&self) -> i64 {
        self.apply_loop.machine().view().revision().0
    }

    /// Deletes what the log's compactions have given up. Otherwise the database would grow by the whole log.
    fn compact(&mut self) -> Result<(), CommandError> {
        loop {
            let state = self.apply_loop.machine_mut().store().compact_step(COMPACTION_STEP);
            match state.map_err(StateMachineError::from)? {
                CompactionState::Idle => return self.commit_rest(),
                CompactionState::AwaitingCommit => self.commit()?,
                CompactionState::Runnable | CompactionState::Scanning => {}
            }
        }
    }

    pub(super) fn commit_rest(&mut self) -> Result<(), CommandError> {
        if self.apply_loop.machine().has_batch() {
            self.commit()?;
        }
        Ok(())
    }

    fn start(disk: &Arc<dyn Disk>, database: &Path) -> Result<Replay, CommandError> {
        let store = Store::open(disk.clone(), database)?;
        let machine = StateMachine::open(store.committed().clone(), SETTINGS)?;
        Ok(Replay::resume(store, machine))
    }

    /// Continues from a state that was opened with [`SETTINGS`].
    pub(super) fn resume(store: Store, machine: StateMachine) -> Replay {
        let init = ApplyStartState {
            configuration: to_conf_state(&machine.members()),
            snapshot_index: machine.applied().index,
            machine,
            settings: SETTINGS,
            has_v2_requests: false,
        };
        let options = ApplyOptions {
            commit_interval: Some(Duration::MAX),
            commit_operations: COMMIT_OPERATIONS,
            snapshot_count: u64::MAX,
            compaction_step: usize::MAX,
            compaction_pause: Duration::ZERO,
        };
        Replay {
            apply_loop: ApplyLoop::new(init, options),
            store,
            entries: 0,
            second: None,
        }
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), CommandError> {
        if let ApplyOutcome::Configure(pending) = self.apply_loop.apply(entry)? {
            let members = to_conf_state(&self.apply_loop.machine().members());
            self.apply_loop.finish_member_change(pending, members);
        }
        self.entries += 1;
        if self.apply_loop.is_full() || self.apply_loop.machine_mut().store().wants_commit() {
            self.commit()?;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), CommandError> {
        let commit = self.apply_loop.commit();
        let committed = self.store.commit(commit.batch)?.clone();
        Ok(self.apply_loop.committed(committed)?)
    }
}

fn to_entry(entry: &PastEntry) -> Entry {
    Entry {
        index: Index(entry.index),
        term: Term(entry.term),
        kind: match entry.kind {
            0 => EntryKind::Normal,
            1 => EntryKind::ConfChange,
            _ => EntryKind::ConfChangeV2,
        },
        data: entry.data.clone(),
    }
}
