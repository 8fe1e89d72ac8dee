//! Compaction: deletes old history.
//!
//! A compaction at revision C has the same steps as in etcd, so that a crash at any point is safe:
//!
//! 1. `scheduledCompactRev` = C is added to the batch. Reads below C fail from now on.
//! 2. The batch is committed before anything is deleted.
//! 3. In steps, between which client requests and commits continue: old changes are removed from the index; then the
//!    records up to C are read in order, hashed, and deleted with their checksums if they are no longer needed.
//! 4. `finishedCompactRev` = C is added to the batch with the last deletions.
//!
//! The records of a step may be read on another thread, because reading may block on the disk. This is safe because the
//! index no longer changes for revisions up to C.
//!
//! Each step reads the newest committed state and starts after the last record of the previous step. As a result, the
//! compaction keeps no old state of the file alive, and does not revisit records whose deletion is not committed yet.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::checksums::{self, DamageKind, PrunedChunks};
use crate::error::{MvccError, RevisionError};
use crate::hash::{Digest, HASHES_MAX, KeyHash};
use crate::history::{KeyChange, record_survives};
use crate::key_index::Direction;
use crate::range::KeyRange;
use crate::record::RecordFields;
use crate::revision::{ChangePosition, RECORD_KEY_BYTES, RecordKey, Revision, encode_mark};
use crate::state::{KEY_BUCKET, StoreState, decode_record_key};
use crate::store::Store;

/// The bucket of the compaction marks.
pub(crate) const META_BUCKET: &str = "meta";
pub(crate) const SCHEDULED_MARK: &str = "scheduledCompactRev";
pub(crate) const FINISHED_MARK: &str = "finishedCompactRev";

/// A step ends once it has read more than this many bytes of records. Hashing them takes about a millisecond once they
/// are in memory.
const STEP_BYTES_MAX: usize = 4 << 20;

/// Progress of the compactions of a store.
#[derive(Debug, Clone, Default)]
pub(crate) struct Compaction {
    running: Option<CompactionJob>,
    /// The queued compaction, which starts when the running compaction ends. A later request replaces the queued
    /// compaction, because the later compaction deletes everything that the earlier one would.
    waiting: Option<CompactionJob>,
    /// The revision and batch number of the last compaction, while its `finishedCompactRev` mark is not durable yet.
    finishing: Option<(Revision, u64)>,
    finished: Option<Revision>,
    /// See [`Store::set_quota`].
    pub(crate) quota: Option<u64>,
    /// An estimate of the bytes that the deletions of the current batch make its commit copy.
    pub(crate) copied_bytes: u64,
}

#[derive(Debug, Clone)]
struct CompactionJob {
    at: Revision,
    /// Number of the batch that contains the `scheduledCompactRev` mark.
    batch: u64,
    /// The revision of the previous compaction, which the hash refers to. `None` if this compaction stores no hash,
    /// because it was scheduled before the previous compaction had finished.
    hash_after: Option<Option<Revision>>,
    progress: CompactionPhase,
    live: LivePositions,
}

/// The sorted positions of the values that exist at the compaction's revision. The first step that reads collects them.
type LivePositions = Arc<OnceLock<Vec<ChangePosition>>>;

#[derive(Debug, Clone)]
enum CompactionPhase {
    /// Compacting the index, from this key on.
    Index(Vec<u8>),
    /// Reading the records, from this position on.
    Records(ChangePosition, Option<Digest>),
    /// The caller is reading the records of the next step.
    Reading,
}

/// A compaction step that reads records.
pub struct CompactionStep {
    state: Box<StoreState>,
    live: LivePositions,
    at: Revision,
    from: ChangePosition,
    digest: Option<Digest>,
    /// The step ends once the records that it keeps have this size.
    kept_bytes_max: u64,
}

/// The result of a compaction step.
pub struct ScanResult {
    deletions: Vec<Bytes>,
    chunks: PrunedChunks,
    /// The size of the other records, which may share their pages with the deleted ones.
    kept_bytes: u64,
    /// Start of the next step; `None` if all records up to the compaction revision were read.
    next: Option<ChangePosition>,
    digest: Option<Digest>,
}

impl ScanResult {
    /// Number of records to delete.
    pub fn deletions(&self) -> usize {
        self.deletions.len()
    }

    /// Whether this was the last step of its compaction.
    pub fn is_last(&self) -> bool {
        self.next.is_none()
    }
}

/// The action that the store's owner must take next for the compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactionState {
    /// There is nothing to do.
    Idle,
    /// Commit the batch. Either the compaction's mark is not durable yet, which it must be before anything is deleted,
    /// or the pending deletions have reached their limit.
    AwaitingCommit,
    /// Call [`Store::compact_step`] until it returns another state.
    Runnable,
    /// Pass the result of the step from [`Store::begin_compact_step`] to [`Store::end_compact_step`].
    Scanning,
}

impl Store {
    /// Makes `at` the oldest readable revision and schedules the deletion of records that only older revisions need.
    /// The owner must commit the batch next.
    ///
    /// # Errors
    /// If `at` is not above the last compaction, or is above the current revision.
    pub fn schedule_compaction(&mut self, at: Revision) -> Result<(), RevisionError> {
        let before = self.state.compacted;
        if let Some(oldest) = before.filter(|oldest| at <= *oldest) {
            return Err(RevisionError::Compacted { oldest });
        }
        if at > self.state.revision {
            return Err(RevisionError::FutureRevision {
                current: self.state.revision,
            });
        }
        let job = CompactionJob {
            at,
            batch: self.batches.current,
            hash_after: self.compaction.is_idle().then_some(before),
            progress: CompactionPhase::Index(Vec::new()),
            live: LivePositions::default(),
        };
        self.put_mark(SCHEDULED_MARK, at);
        self.checksums.close_chunk(&mut self.batch);
        self.state.compacted = Some(at);
        self.state.index.detach_from_views();
        match self.compaction.running {
            None => self.compaction.running = Some(job),
            Some(_) => self.compaction.waiting = Some(job),
        }
        Ok(())
    }

    /// What the owner must do next for the compaction.
    pub fn compaction_state(&self) -> CompactionState {
        match &self.compaction.running {
            None => CompactionState::Idle,
            Some(job) if matches!(job.progress, CompactionPhase::Reading) => CompactionState::Scanning,
            Some(job) if job.batch > self.batches.durable() => CompactionState::AwaitingCommit,
            Some(_) if self.wants_commit() || self.copy_allowance() == 0 => CompactionState::AwaitingCommit,
            Some(_) => CompactionState::Runnable,
        }
    }

    /// The revision of the current compaction, if any.
    pub fn compacting_revision(&self) -> Option<Revision> {
        self.compaction.running.as_ref().map(|job| job.at)
    }

    /// The revision of the last compaction whose deletions are all durable.
    pub fn last_finished_compaction(&self) -> Option<Revision> {
        self.compaction.finished
    }

    /// Whether a compaction has ended but its last deletions are not durable yet.
    pub fn is_compaction_finishing(&self) -> bool {
        self.compaction.finishing.is_some()
    }

    /// Runs the next step of the compaction on at most `entries_max` index keys or records. Adds the deletions to the
    /// batch. Does nothing unless the state is [`CompactionState::Runnable`].
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn compact_step(&mut self, entries_max: usize) -> Result<CompactionState, MvccError> {
        if let Some(step) = self.begin_compact_step(entries_max)? {
            self.end_compact_step(step.read(entries_max)?);
        }
        Ok(self.compaction_state())
    }

    /// Like [`Store::compact_step`], but a step that reads records is returned to the caller instead of being run.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn begin_compact_step(&mut self, entries_max: usize) -> Result<Option<CompactionStep>, MvccError> {
        if self.compaction_state() != CompactionState::Runnable {
            return Ok(None);
        }
        let mut job = self.compaction.running.take().expect("a compaction runs");
        let step = match job.progress {
            CompactionPhase::Index(from) => {
                job.progress = self.compact_index(job.at, &from, job.hash_after, entries_max)?;
                None
            }
            CompactionPhase::Records(from, digest) => {
                job.progress = CompactionPhase::Reading;
                Some(CompactionStep {
                    state: Box::new(self.state.view()),
                    live: job.live.clone(),
                    at: job.at,
                    from,
                    digest,
                    kept_bytes_max: self.copy_allowance(),
                })
            }
            CompactionPhase::Reading => unreachable!("checked above"),
        };
        self.compaction.running = Some(job);
        Ok(step)
    }

    /// Takes the result of a step and adds its deletions to the batch.
    ///
    /// # Panics
    /// When no step of this store is in progress.
    pub fn end_compact_step(&mut self, scanned: ScanResult) {
        let running = self.compaction.running.take();
        let mut job = running.expect("a compaction runs");
        assert!(
            matches!(job.progress, CompactionPhase::Reading),
            "no compaction step is in progress"
        );
        assert!(
            job.batch <= self.batches.durable(),
            "the mark is durable before any deletion"
        );
        assert!(
            Some(job.at) <= self.state.compacted,
            "readable revisions are never deleted"
        );
        if !scanned.deletions.is_empty() {
            self.compaction.copied_bytes += scanned.kept_bytes;
        }
        for key in scanned.deletions {
            self.batch.delete(KEY_BUCKET, key);
        }
        scanned.chunks.add_to(&mut self.batch);
        match scanned.next {
            Some(next) => {
                job.progress = CompactionPhase::Records(next, scanned.digest);
                self.compaction.running = Some(job);
            }
            None => {
                self.finish_compaction(job.at, scanned.digest);
                self.compaction.running = self.compaction.waiting.take();
            }
        }
    }

    fn compact_index(
        &mut self,
        at: Revision,
        from: &[u8],
        hash_after: Option<Option<Revision>>,
        keys_max: usize,
    ) -> Result<CompactionPhase, MvccError> {
        if let Some(next) = self.state.index.compact(from, at, keys_max) {
            return Ok(CompactionPhase::Index(next));
        }
        let digest = match hash_after {
            Some(before) => Some(Digest::new(before, any_record_survives(&self.state, at)?)),
            None => None,
        };
        Ok(CompactionPhase::Records(ChangePosition::first(Revision(0)), digest))
    }

    fn finish_compaction(&mut self, at: Revision, digest: Option<Digest>) {
        self.put_mark(FINISHED_MARK, at);
        checksums::mark_pruned(at, &mut self.batch);
        self.compaction.finishing = Some((at, self.batches.current));
        if let Some(digest) = digest {
            record_hash(&mut self.state.hashes, digest.finish(at));
        }
    }

    fn put_mark(&mut self, name: &'static str, at: Revision) {
        let mark = Bytes::copy_from_slice(&encode_mark(at));
        self.batch.put(META_BUCKET, Bytes::from_static(name.as_bytes()), mark);
    }
}

impl Compaction {
    /// Restores the progress from the marks in the file. A compaction continues once `batch` is durable.
    pub(crate) fn resume(scheduled: Option<Revision>, finished: Option<Revision>, batch: u64) -> Compaction {
        let running = scheduled
            .filter(|scheduled| Some(*scheduled) > finished)
            .map(|at| CompactionJob {
                at,
                batch,
                hash_after: None,
                progress: CompactionPhase::Index(Vec::new()),
                live: LivePositions::default(),
            });
        Compaction {
            running,
            finished,
            ..Compaction::default()
        }
    }

    /// Records that all batches up to `batch` are durable.
    pub(crate) fn committed(&mut self, batch: u64) {
        if let Some((revision, _)) = self.finishing.filter(|(_, finishing)| *finishing <= batch) {
            self.finished = Some(revision);
            self.finishing = None;
        }
    }

    /// Whether all scheduled compactions have ended.
    fn is_idle(&self) -> bool {
        self.running.is_none()
    }
}

/// Whether any record survives a compaction at `at`. A record survives if it holds the value of a key that exists at
/// `at`, or is a tombstone written at exactly `at`.
fn any_record_survives(state: &StoreState, at: Revision) -> Result<bool, MvccError> {
    if state.index.has_any_key(at) {
        return Ok(true);
    }
    for record in state.records_from(ChangePosition::first(at))? {
        let (key, _) = record?;
        if key.position.revision > at {
            break;
        }
        if key.tombstone {
            return Ok(true);
        }
    }
    Ok(false)
}

impl CompactionStep {
    /// Reads at most `records_max` records and finds those that the compaction deletes.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn read(self, records_max: usize) -> Result<ScanResult, MvccError> {
        let CompactionStep {
            state,
            at,
            from,
            mut digest,
            live,
            kept_bytes_max,
        } = self;
        let live = live.get_or_init(|| live_positions(&state, at));
        let mut deletions = Vec::new();
        let mut next = None;
        let (mut bytes, mut kept_bytes) = (0, 0);
        let (start, _) = RecordKey::live(from).encode();
        let records = match &state.records {
            Some(records) => Some(records.borrowed_range(&start[..RECORD_KEY_BYTES])?),
            None => None,
        };
        let mut later_live = &live[live.partition_point(|position| *position < from)..];
        for (number, entry) in records.into_iter().flatten().enumerate() {
            let (stored_key, record) = entry?;
            let (key, record) = (decode_record_key(stored_key)?, record.bytes());
            let position = key.position;
            if position.revision > at {
                break;
            }
            if number >= records_max.max(1) || bytes > STEP_BYTES_MAX || kept_bytes >= kept_bytes_max {
                next = Some(position);
                break;
            }
            bytes += record.len();
            let user_key =
                RecordFields::check(record).map_err(|source| MvccError::InvalidRecord { position, source })?;
            while later_live.first().is_some_and(|live| *live < position) {
                later_live = &later_live[1..];
            }

            // Most records are obsolete, and need no lookup. The live ones lack the keyless record of a revision bump.
            let is_live = later_live.first() == Some(&position);
            let last = (is_live || user_key.is_empty()).then(|| state.index.last_change(user_key, at));
            let survives = record_survives(KeyChange::new(position, key.tombstone), last.flatten(), at);
            if let Some(digest) = &mut digest {
                digest.add(key, record, |any_survives| Ok(survives || !any_survives))?;
            }
            if survives {
                kept_bytes += record.len() as u64;
            } else {
                // The index does not know a changed key, so its record would look obsolete.
                if is_live {
                    return Err(MvccError::ChangedKey { position });
                }
                // Copy the key, so that the deletion does not keep the old state of the file alive.
                deletions.push(Bytes::copy_from_slice(stored_key));
            }
        }

        // An index that was built without a lost record cannot show that the record is live. Its checksum is the evidence.
        let is_lost = |position| state.quarantine.damage_at(position) == Some(DamageKind::Missing);
        let is_kept = |position| live.binary_search(&position).is_ok() || is_lost(position);
        let chunks = PrunedChunks::find(&state.committed, (from, next), at, is_kept)?;
        Ok(ScanResult {
            deletions,
            chunks,
            kept_bytes,
            next,
            digest,
        })
    }
}

fn live_positions(state: &StoreState, at: Revision) -> Vec<ChangePosition> {
    let mut positions = Vec::new();
    state
        .index
        .walk(&KeyRange::All, at, Direction::Ascending, |_, position, _| {
            positions.push(position);
            ControlFlow::Continue(())
        });
    positions.sort_unstable();
    positions
}

fn record_hash(hashes: &mut Arc<Vec<KeyHash>>, hash: KeyHash) {
    let hashes = Arc::make_mut(hashes);
    hashes.push(hash);
    hashes.sort_by_key(|hash| hash.revision);
    let surplus = hashes.len().saturating_sub(HASHES_MAX);
    hashes.drain(..surplus);
}
