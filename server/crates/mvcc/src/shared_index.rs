//! The key index, shared between the writer and the readers of all views.
//!
//! The writer changes the index in place, under a lock that it holds for a few keys at a time. A view needs no copy:
//! the index keeps each key's history, so a read at the view's revision is unaffected by later writes.
//!
//! Some reads need an immutable index. They take a snapshot, after which the writer copies each node before its first
//! change (copy-on-write):
//!
//! - reads that visit many keys or old revisions, so that they do not block the writer;
//! - reads of a frequently read view, which then no longer needs the lock;
//! - reads of views from before a compaction, which may need the entries that it removes.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::history::{KeyChange, KeyHistory};
use crate::key_block::KeyParts;
use crate::key_index::{Direction, FoundChanges, KeyIndex, PutOutcome};
use crate::range::KeyRange;
use crate::revision::{ChangePosition, Revision};

/// Number of reads that a view may make under the lock before it gets its own snapshot. The copy-on-write caused by a
/// snapshot costs as much as a few hundred reads.
const LOCKED_READS_MAX: u32 = 1000;
/// How many revisions back a read may go under the lock. In the worst case, when all these revisions changed the same
/// key, the read takes a few microseconds.
const LOCKED_REVISIONS_MAX: i64 = 10_000;

/// A handle to the shared index, held by the writer or by a view.
#[derive(Debug)]
pub(crate) struct SharedIndex {
    shared: Arc<RwLock<KeyIndex>>,
    /// The state that belongs to one view; `None` in the writer's handle.
    view_state: Option<IndexView>,
}

/// The part of an index handle that belongs to one view.
#[derive(Debug)]
struct IndexView {
    revision: Revision,
    /// Number of existing keys.
    live: u64,
    locked_reads: AtomicU32,
    snapshot: OnceLock<KeyIndex>,
}

impl SharedIndex {
    /// Creates the writer's handle.
    pub(crate) fn new(index: KeyIndex) -> SharedIndex {
        SharedIndex {
            shared: Arc::new(RwLock::new(index)),
            view_state: None,
        }
    }

    /// Creates the handle for a view at `revision`, which must be the newest revision.
    pub(crate) fn view(&self, revision: Revision) -> SharedIndex {
        SharedIndex {
            shared: self.shared.clone(),
            view_state: Some(IndexView {
                revision,
                live: self.live(),
                locked_reads: AtomicU32::new(0),
                snapshot: OnceLock::new(),
            }),
        }
    }

    /// Detaches the writer from existing views, which keep the current index. Called before a compaction removes
    /// entries.
    pub(crate) fn detach_from_views(&mut self) {
        let index = self.read().clone();
        self.shared = Arc::new(RwLock::new(index));
    }

    /// A snapshot of the writer's index.
    pub(crate) fn clone_index(&self) -> KeyIndex {
        self.read().clone()
    }

    /// Records a new value of `key` at `position`, which must be later than all positions in the index.
    pub(crate) fn put(&mut self, key: &[u8], position: ChangePosition) -> PutOutcome {
        self.write().put(key, position)
    }

    /// See [`KeyIndex::tombstone_range`].
    pub(crate) fn tombstone_range(
        &mut self,
        range: &KeyRange,
        first: ChangePosition,
        keys_max: usize,
    ) -> Vec<(Vec<u8>, ChangePosition)> {
        self.write().tombstone_range(range, first, keys_max)
    }

    /// See [`KeyIndex::compact`].
    pub(crate) fn compact(&mut self, from: &[u8], at: Revision, keys_max: usize) -> Option<Vec<u8>> {
        self.write().compact(from, at, keys_max)
    }

    /// Number of existing keys, including the empty key.
    pub(crate) fn live(&self) -> u64 {
        match &self.view_state {
            Some(view_state) => view_state.live,
            None => self.read().live(),
        }
    }

    /// Whether `key` currently exists. This method is meant for the writer's handle.
    pub(crate) fn exists(&self, key: &[u8]) -> bool {
        self.read().metadata(key).is_some()
    }

    /// Position of the value of `key` at `revision`.
    pub(crate) fn get(&self, key: &[u8], revision: Revision) -> Option<ChangePosition> {
        self.point_read(revision, |index| index.get(key, revision))
    }

    /// The last change of `key` up to and including `revision`.
    pub(crate) fn last_change(&self, key: &[u8], revision: Revision) -> Option<KeyChange> {
        self.point_read(revision, |index| index.last_change(key, revision))
    }

    /// All changes of `key` up to and including `revision`, in order.
    pub(crate) fn changes(&self, key: &[u8], revision: Revision) -> Vec<KeyChange> {
        let mut changes = self.scan(|index| index.changes(key));
        changes.retain(|change| change.position().revision <= revision);
        changes
    }

    /// See [`KeyIndex::find_changes`].
    pub(crate) fn find_changes<'k>(
        &self,
        ranges: impl Iterator<Item = (&'k KeyRange, ChangePosition)>,
        end: ChangePosition,
        changes_max: usize,
        budget: usize,
    ) -> Option<FoundChanges> {
        self.scan(|index| index.find_changes(ranges, end, changes_max, budget))
    }

    /// Number of keys in `range` that existed at `revision`.
    pub(crate) fn count(&self, range: &KeyRange, revision: Revision) -> u64 {
        match range {
            KeyRange::Single(key) => u64::from(self.get(key, revision).is_some()),
            _ => self.scan(|index| index.count(range, revision)),
        }
    }

    /// Whether any key existed at `revision`, including the empty key.
    pub(crate) fn has_any_key(&self, revision: Revision) -> bool {
        self.scan(|index| index.has_any_key(revision))
    }

    /// See [`KeyIndex::walk`].
    pub(crate) fn walk(
        &self,
        range: &KeyRange,
        revision: Revision,
        direction: Direction,
        visit: impl FnMut(KeyParts<'_>, ChangePosition, &KeyHistory) -> ControlFlow<()>,
    ) {
        let walk = |index: &KeyIndex| index.walk(range, revision, direction, visit);
        match range {
            KeyRange::Single(_) => self.point_read(revision, walk),
            _ => self.scan(walk),
        }
    }

    /// Heap memory of the index in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.scan(KeyIndex::heap_bytes)
    }

    /// Runs a lookup of one key at a revision.
    fn point_read<T>(&self, revision: Revision, query: impl FnOnce(&KeyIndex) -> T) -> T {
        match &self.view_state {
            Some(view_state) if view_state.needs_snapshot(revision) => query(self.snapshot(view_state)),
            _ => query(&self.read()),
        }
    }

    /// Runs a read that may visit any part of the index. A view reads a snapshot, so that it does not block the writer.
    /// The writer's own reads take the lock, because they cannot run at the same time as a write.
    fn scan<T>(&self, look: impl FnOnce(&KeyIndex) -> T) -> T {
        match &self.view_state {
            Some(view_state) => look(self.snapshot(view_state)),
            None => look(&self.read()),
        }
    }

    fn snapshot<'s>(&self, view_state: &'s IndexView) -> &'s KeyIndex {
        view_state.snapshot.get_or_init(|| self.read().clone())
    }

    fn read(&self) -> RwLockReadGuard<'_, KeyIndex> {
        self.shared.read().expect("the writer has not panicked")
    }

    fn write(&mut self) -> RwLockWriteGuard<'_, KeyIndex> {
        self.shared.write().expect("only the writer writes")
    }
}

impl IndexView {
    fn needs_snapshot(&self, revision: Revision) -> bool {
        self.snapshot.get().is_some()
            || revision.0 < self.revision.0 - LOCKED_REVISIONS_MAX
            || self.locked_reads.fetch_add(1, Ordering::Relaxed) >= LOCKED_READS_MAX
    }
}
