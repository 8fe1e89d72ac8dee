//! The changes of a key, as stored in the index.
//!
//! Example: put (2), put (3), delete (4), put twice in later revisions (6, 9) gives
//!
//! ```text
//! newest   9_0   created 6, version 2
//! older    2_0  3_0  4_0t  6_0                 ascending, t marks a tombstone
//! ```
//!
//! Compacting at 5 leaves `older = 6_0`. Compacting at 4 leaves `4_0t 6_0`: a tombstone at exactly the compacted
//! revision is kept for watchers that start at that revision.

use std::sync::Arc;

use crate::revision::{ChangePosition, Revision, SUB_MAX};

/// Maximum number of changes in a segment of a key's history. A segment that readers hold is copied before the key's
/// next change (copy-on-write); 64 changes take 1 KiB.
const SEGMENT_LENGTH: usize = 64;
/// The version of an older value is counted through at most this many segments. Beyond them, reading its record is faster.
const COUNTED_SEGMENTS_MAX: usize = 16;

/// One change of a key, packed into 16 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyChange {
    revision: Revision,
    /// The sub-revision, with the tombstone flag in the top bit.
    sub_and_flag: u32,
}

const TOMBSTONE: u32 = 1 << 31;

impl KeyChange {
    pub(crate) fn new(position: ChangePosition, tombstone: bool) -> KeyChange {
        assert!(position.sub <= SUB_MAX, "a transaction has fewer than 2^31 changes");
        let flag = if tombstone { TOMBSTONE } else { 0 };
        KeyChange {
            revision: position.revision,
            sub_and_flag: position.sub | flag,
        }
    }

    pub(crate) fn position(self) -> ChangePosition {
        ChangePosition {
            revision: self.revision,
            sub: self.sub_and_flag & SUB_MAX,
        }
    }

    pub(crate) fn tombstone(self) -> bool {
        self.sub_and_flag & TOMBSTONE != 0
    }

    fn live(self) -> Option<ChangePosition> {
        (!self.tombstone()).then(|| self.position())
    }
}

/// The changes of a key that no compaction has removed. A history always has at least one change.
#[derive(Debug, Clone)]
pub(crate) struct KeyHistory {
    /// The newest change, split into fields so that `older_length` fills the alignment gap.
    newest_revision: Revision,
    newest_sub_and_flag: u32,
    /// Number of changes in `older`.
    older_length: u32,
    /// The revision that created the key, if the key currently exists.
    created: Revision,
    version: i64,
    older: Option<Arc<HistorySegment>>,
}

/// One or more consecutive changes of a key, and a link to the segment with the earlier changes.
#[derive(Debug, Clone)]
struct HistorySegment {
    changes: Vec<KeyChange>,
    before: Option<Arc<HistorySegment>>,
    /// As in a Fenwick tree, the n-th segment links to the one whose number is n without its lowest set bit. A search
    /// then visits O(log² n) segments.
    skip: Option<Arc<HistorySegment>>,
}

impl HistorySegment {
    /// `number` counts from 1, at the earliest segment.
    fn new(number: usize, changes: Vec<KeyChange>, before: Option<Arc<HistorySegment>>) -> Arc<HistorySegment> {
        let mut links = std::iter::successors(before.as_ref(), |segment| segment.skip.as_ref());
        let skip = links.nth(number.trailing_zeros() as usize).cloned();
        Arc::new(HistorySegment { changes, before, skip })
    }
}

/// The metadata of a key's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyMetadata {
    pub(crate) position: ChangePosition,
    pub(crate) created: Revision,
    pub(crate) version: i64,
}

impl KeyHistory {
    /// The history of a new key.
    pub(crate) fn new(newest: KeyChange, created: Revision, version: i64) -> KeyHistory {
        KeyHistory {
            newest_revision: newest.revision,
            newest_sub_and_flag: newest.sub_and_flag,
            older_length: 0,
            created,
            version,
            older: None,
        }
    }

    pub(crate) fn newest(&self) -> KeyChange {
        KeyChange {
            revision: self.newest_revision,
            sub_and_flag: self.newest_sub_and_flag,
        }
    }

    pub(crate) fn is_live(&self) -> bool {
        !self.newest().tombstone()
    }

    /// The key's current metadata, if it exists.
    pub(crate) fn metadata(&self) -> Option<KeyMetadata> {
        let position = self.newest().live()?;
        Some(KeyMetadata {
            position,
            created: self.created,
            version: self.version,
        })
    }

    /// The metadata of the value at `position`, if the key has not been deleted since, nor changed very often.
    pub(crate) fn metadata_at(&self, position: ChangePosition) -> Option<KeyMetadata> {
        let newest = self.metadata()?;
        if position == newest.position {
            return Some(newest);
        }

        let mut version = newest.version - 1;
        for run in self.older_runs().take(COUNTED_SEGMENTS_MAX) {
            let up_to = run.partition_point(|change| change.position() <= position);
            version -= (run.len() - up_to) as i64;
            if up_to > 0 {
                let metadata = KeyMetadata {
                    position,
                    version,
                    ..newest
                };
                return (version > 0).then_some(metadata);
            }
        }
        None
    }

    /// Number of changes that a compaction could remove: all except the current value.
    pub(crate) fn compactable(&self) -> u64 {
        u64::from(self.older_length) + u64::from(!self.is_live())
    }

    /// All changes, in order.
    pub(crate) fn changes(&self) -> Vec<KeyChange> {
        let mut changes = vec![self.newest()];
        changes.extend(self.older_runs().flat_map(|run| run.iter().rev()));
        changes.reverse();
        changes
    }

    /// The changes before the newest one, in runs of consecutive changes. The latest run comes first.
    pub(crate) fn older_runs(&self) -> impl Iterator<Item = &[KeyChange]> {
        let segments = std::iter::successors(self.older.as_deref(), |segment| segment.before.as_deref());
        segments.map(|segment| &segment.changes[..])
    }

    /// The key's last change up to and including `revision`.
    pub(crate) fn last_change(&self, revision: Revision) -> Option<KeyChange> {
        if self.newest_revision <= revision {
            return Some(self.newest());
        }
        let mut segment = self.older.as_ref();
        while let Some(at) = segment {
            if at.changes[0].revision <= revision {
                let end = at.changes.partition_point(|change| change.revision <= revision);
                return Some(at.changes[end - 1]);
            }
            let skip = at.skip.as_ref().filter(|far| far.changes[0].revision > revision);
            segment = skip.or(at.before.as_ref());
        }
        None
    }

    /// Position of the key's value at `revision`.
    pub(crate) fn at(&self, revision: Revision) -> Option<ChangePosition> {
        self.last_change(revision)?.live()
    }

    /// Appends a change, which must be later than all others.
    pub(crate) fn push(&mut self, change: KeyChange, created: Revision, version: i64) {
        assert!(
            change.position() > self.newest().position(),
            "changes of a key must be in order"
        );
        let newest = self.newest();
        match &mut self.older {
            Some(segment) if segment.changes.len() < SEGMENT_LENGTH => {
                Arc::make_mut(segment).changes.push(newest);
            }
            older => {
                // All segments but the earliest are full.
                let number = (self.older_length as usize).div_ceil(SEGMENT_LENGTH) + 1;
                *older = Some(HistorySegment::new(number, vec![newest], older.take()));
            }
        }
        self.older_length += 1;
        self.newest_revision = change.revision;
        self.newest_sub_and_flag = change.sub_and_flag;
        self.created = created;
        self.version = version;
    }

    /// Whether [`KeyHistory::compact`] would change anything.
    pub(crate) fn can_compact(&self, at: Revision) -> bool {
        self.is_fully_compacted(at) || self.older_survivors(at) != self.older_length
    }

    /// Removes the changes that are unreadable once `at` is the oldest readable revision. Returns false if nothing of
    /// the key remains.
    pub(crate) fn compact(&mut self, at: Revision) -> bool {
        if self.is_fully_compacted(at) {
            return false;
        }
        let survivors = self.older_survivors(at);
        if survivors != self.older_length {
            self.keep_last(survivors);
        }
        true
    }

    fn is_fully_compacted(&self, at: Revision) -> bool {
        self.newest().tombstone() && self.newest_revision < at
    }

    /// How many of the newest changes in `older` survive a compaction at `at`. All changes above `at` survive. So does
    /// the last change at or below `at`, unless it is a tombstone below `at`.
    fn older_survivors(&self, at: Revision) -> u32 {
        let mut survivors = 0;
        let mut segment = self.older.as_ref().filter(|_| self.newest_revision > at);
        while let Some(current) = segment {
            let above = current.changes.partition_point(|change| change.revision <= at);
            survivors += current.changes.len() - above;
            if let Some(last) = current.changes[..above].last() {
                survivors += usize::from(!last.tombstone() || last.revision == at);
                break;
            }
            segment = current.before.as_ref();
        }
        u32::try_from(survivors).expect("not more than older_length")
    }

    fn keep_last(&mut self, count: u32) {
        let mut left = count as usize;
        let mut rebuilt: Vec<Vec<KeyChange>> = Vec::new();
        let mut segment = self.older.as_ref();
        while let Some(current) = segment.filter(|_| left > 0) {
            let taken = left.min(current.changes.len());
            rebuilt.push(current.changes[current.changes.len() - taken..].to_vec());
            left -= taken;
            segment = current.before.as_ref();
        }
        let numbered = (1..).zip(rebuilt.into_iter().rev());
        self.older = numbered.fold(None, |before, (number, changes)| {
            Some(HistorySegment::new(number, changes, before))
        });
        self.older_length = count;
    }

    /// Heap memory in bytes. Shared segments are counted in full.
    pub(crate) fn heap_bytes(&self) -> usize {
        let mut bytes = 0;
        let mut segment = self.older.as_ref();
        while let Some(current) = segment {
            bytes += size_of::<HistorySegment>() + 2 * size_of::<usize>();
            bytes += current.changes.capacity() * size_of::<KeyChange>();
            segment = current.before.as_ref();
        }
        bytes
    }
}

/// Whether the record of `change` remains on disk after a compaction at `at`.
///
/// `last` is the key's last change up to `at` according to the index, which is the change that readers at `at` see. A
/// tombstone at exactly `at` also remains, because a watcher that starts at `at` must receive the delete event. The
/// tombstone's record remains even if the same transaction recreated the key, although the index then no longer needs
/// the tombstone.
pub(crate) fn record_survives(change: KeyChange, last: Option<KeyChange>, at: Revision) -> bool {
    change.revision > at
        || if change.tombstone() {
            change.revision == at
        } else {
            last == Some(change)
        }
}

impl Drop for HistorySegment {
    /// Frees the chain of segments in a loop. A key with a million changes has a long chain, and the default drop would
    /// recurse once per segment.
    fn drop(&mut self) {
        self.skip = None;
        let mut next = self.before.take();
        while let Some(segment) = next {
            next = Arc::into_inner(segment).and_then(|mut segment| segment.before.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn build(changes: &[(i64, u32, bool)]) -> Option<(KeyHistory, Vec<KeyChange>)> {
        let list: Vec<KeyChange> = changes
            .iter()
            .map(|&(revision, sub, tombstone)| {
                let revision = Revision(revision);
                KeyChange::new(ChangePosition { revision, sub }, tombstone)
            })
            .collect();
        let (first, rest) = list.split_first()?;
        let mut history = KeyHistory::new(*first, first.revision, 1);
        for change in rest {
            history.push(*change, change.revision, 1);
        }
        Some((history, list))
    }

    #[test]
    fn key_history_takes_40_bytes() {
        assert_eq!(size_of::<KeyHistory>(), 40);
    }

    #[test]
    fn a_key_changed_a_million_times_is_freed_without_recursion() {
        let position = |revision| ChangePosition::first(Revision(revision));
        let mut history = KeyHistory::new(KeyChange::new(position(1), false), Revision(1), 1);
        for revision in 2..1_000_000 {
            let change = KeyChange::new(position(revision), false);
            history.push(change, Revision(1), revision);
        }
        assert_eq!(history.at(Revision(4_711)), Some(position(4_711)));
        let snapshot = history.clone();
        drop(history);
        drop(snapshot);
    }

    #[test]
    fn every_revision_is_found_in_a_long_history_that_was_compacted_and_continued() {
        let change = |revision| KeyChange::new(ChangePosition::first(Revision(revision)), false);
        let mut history = KeyHistory::new(change(1), Revision(1), 1);
        for revision in 2..=20_000 {
            history.push(change(revision), Revision(1), revision);
            if revision == 9_000 {
                history.compact(Revision(1_234));
            }
        }
        for revision in 1..=20_000 {
            let expected = (revision >= 1_234).then(|| change(revision));
            assert_eq!(history.last_change(Revision(revision)), expected);
        }
        for revision in 19_100..=20_000 {
            let metadata = history.metadata_at(change(revision).position());
            assert_eq!(metadata.map(|it| it.version), Some(revision));
        }
    }

    proptest! {
        #[test]
        fn history_matches_list_model(
            steps in prop::collection::vec((0_i64..3, any::<bool>()), 1..200),
            compactions in prop::collection::vec(0_i64..300, 0..3),
        ) {
            let (mut revision, mut sub) = (1, 0);
            let changes: Vec<_> = steps.iter().map(|&(gap, tombstone)| {
                sub = if gap == 0 { sub + 1 } else { 0 };
                revision += gap;
                (revision, sub, tombstone)
            }).collect();
            let (mut history, mut list) = build(&changes).expect("not empty");
            let before = history.clone();
            for at in compactions.into_iter().map(Revision) {
                let last = list.iter().rev().find(|change| change.revision <= at).copied();
                let survivors: Vec<_> = list
                    .iter()
                    .copied()
                    .filter(|change| change.position() >= last.map_or(change.position(), KeyChange::position))
                    .filter(|change| record_survives(*change, last, at))
                    .collect();
                prop_assert_eq!(history.can_compact(at), survivors != list);
                prop_assert_eq!(history.compact(at), !survivors.is_empty());
                list = survivors;
                if list.is_empty() {
                    break;
                }
                prop_assert_eq!(&history.changes(), &list);
                prop_assert_eq!(history.compactable() as usize,
                    list.len() - usize::from(history.is_live()));
                prop_assert!(!history.can_compact(at));
            }
            for requested in (0..revision + 2).map(Revision) {
                if let Some(last) = list.iter().rev().find(|change| change.revision <= requested) {
                    prop_assert_eq!(history.last_change(requested), Some(*last));
                } else if !list.is_empty() {
                    prop_assert_eq!(history.last_change(requested), None);
                }
            }
            let untouched: Vec<_> = before.changes().iter().map(|change| change.position()).collect();
            prop_assert_eq!(untouched.len(), changes.len());
        }
    }
}
