//! The in-memory log: the entries since the last compaction. The caller stores the log on disk. Entries are added here
//! before they are durable, and the raft crate tracks which ones are.

use std::collections::VecDeque;

use raft::eraftpb;
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use raft_types::{ConfState, Entry, EntryKind, Index, Term};

use crate::conversion::RaftConversion;
use crate::node::SnapshotMark;

/// Every received index or term must be below this limit, because the raft crate adds to indexes and terms without
/// overflow checks. No real log comes close to the limit.
pub const INDEX_MAX: u64 = 1 << 62;

/// Hides the data of a proposed configuration change from the raft crate, whose decoder fails on etcd's AddLearnerNode
/// (3) and treats UpdateNode (2) as adding a learner. The crate then sees an empty change, which passes its only check
/// (that the change is not a joint one). Until the entry leaves the crate, the real data is in `context`, a field that
/// etcd's entries do not have.
pub(crate) fn hide_conf_change(entry: &mut eraftpb::Entry) {
    if entry.entry_type == eraftpb::EntryType::EntryConfChange {
        entry.context = std::mem::take(&mut entry.data);
    }
}

/// Undoes [`hide_conf_change`] on an entry that leaves the raft crate.
pub(crate) fn reveal_conf_change(entry: &mut eraftpb::Entry) {
    if !entry.context.is_empty() {
        entry.data = std::mem::take(&mut entry.context);
    }
}

/// The applied entries that followers still need.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// They follow this index.
    pub(crate) after: Index,
    /// They are dropped all the same while all applied entries take more than this.
    pub(crate) bytes: usize,
}

impl Retention {
    pub(crate) const NONE: Retention = Retention {
        after: Index(u64::MAX),
        bytes: 0,
    };
}

/// Invariants: `entries` are contiguous and start one above `compacted`; `applied` is in `compacted ..= last`; `bytes`
/// is the size of all entries, and `unapplied_bytes` the size of the unapplied entries.
pub(crate) struct Log {
    compacted: Index,
    compacted_term: Term,
    /// The entries up to `compacted` that followers may get from disk follow the first of these indexes. Each further
    /// one is where a term begins.
    stored_terms: Vec<(Index, Term)>,
    entries: VecDeque<Entry>,
    bytes: usize,
    applied: Index,
    unapplied_bytes: usize,
    /// The configuration at `applied`.
    conf_state: ConfState,
    /// The state that the raft crate reads once, when the node starts.
    initial: RaftState,
    /// Whether the raft crate gets a snapshot when it requests one.
    pub(crate) offers_snapshot: bool,
}

impl Log {
    /// `entries` must follow `compacted` without a gap.
    pub(crate) fn new(compacted: (Index, Term), entries: Vec<Entry>, initial: RaftState, applied: Index) -> Log {
        let mut log = Log {
            compacted: compacted.0,
            compacted_term: compacted.1,
            stored_terms: vec![compacted],
            entries: VecDeque::new(),
            bytes: 0,
            applied: compacted.0,
            unapplied_bytes: 0,
            conf_state: ConfState::from_raft(initial.conf_state.clone()),
            initial,
            offers_snapshot: false,
        };
        log.append(entries);
        log.advance_applied(applied);
        log
    }

    /// Appends entries. If the log already has an entry at the first new index, the log is first truncated at that
    /// index.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else {
            return;
        };
        assert!(
            first.index > self.applied && first.index.0 <= self.last_index().0 + 1,
            "entry {} does not follow a log applied up to {} that ends at {}",
            first.index,
            self.applied,
            self.last_index(),
        );
        assert!(
            entries.is_sorted_by(|a, b| a.index.0 + 1 == b.index.0 && a.term <= b.term),
            "entries are consecutive"
        );
        let keep = self.position(first.index);
        for dropped in self.entries.drain(keep..) {
            self.bytes -= dropped.bytes();
            self.unapplied_bytes -= dropped.bytes();
        }
        let added: usize = entries.iter().map(Entry::bytes).sum();
        self.bytes += added;
        self.unapplied_bytes += added;
        self.entries.extend(entries);
    }

    /// Replaces the whole log with a snapshot.
    pub(crate) fn restore(&mut self, mark: &SnapshotMark) {
        assert!(mark.index > self.applied, "snapshot {} is older", mark.index);
        self.entries.clear();
        self.bytes = 0;
        self.unapplied_bytes = 0;
        self.compacted = mark.index;
        self.compacted_term = mark.term;
        self.stored_terms = vec![(mark.index, mark.term)];
        self.applied = mark.index;
        self.conf_state = mark.conf_state.clone();
    }

    /// Sets the configuration at the last applied entry.
    pub(crate) fn set_conf_state(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }

    /// Records that all entries up to `applied` were applied. Does nothing for an index that is already recorded, such
    /// as an index covered by a restored snapshot.
    pub(crate) fn advance_applied(&mut self, applied: Index) {
        if applied <= self.applied {
            return;
        }
        assert!(applied <= self.last_index(), "only known entries are applied");
        let positions = self.position(Index(self.applied.0 + 1))..self.position(Index(applied.0 + 1));
        let done: usize = self.entries.range(positions).map(Entry::bytes).sum();
        self.unapplied_bytes -= done;
        self.applied = applied;
    }

    /// Drops applied entries up to `upto`. Returns the index of the last dropped entry.
    pub(crate) fn compact(&mut self, upto: Index) -> Index {
        let upto = upto.min(self.applied);
        if upto > self.compacted {
            self.compacted_term = self.entry_at(upto).term;
            let end = self.position(Index(upto.0 + 1));
            for dropped in self.entries.drain(..end) {
                self.bytes -= dropped.bytes();
                if self.stored_terms.last().is_none_or(|(_, term)| *term != dropped.term) {
                    self.stored_terms.push((dropped.index, dropped.term));
                }
            }
            self.compacted = upto;
        }
        assert!(self.compacted <= self.applied);
        assert!(self.unapplied_bytes <= self.bytes);
        assert_eq!(self.entries.is_empty(), self.bytes == 0);
        self.compacted
    }

    /// Drops the oldest applied entries while they take more than `budget` bytes, unless they are `needed`. Entries
    /// above `persisted` stay, because the raft crate looks them up when they become durable.
    pub(crate) fn compact_to_budget(&mut self, persisted: Index, budget: usize, needed: Retention) {
        let mut applied_bytes = self.bytes - self.unapplied_bytes;
        let mut upto = self.compacted;
        for entry in &self.entries {
            let budget = if entry.index > needed.after {
                needed.bytes
            } else {
                budget
            };
            if applied_bytes <= budget || entry.index > self.applied.min(persisted) {
                break;
            }
            applied_bytes -= entry.bytes();
            upto = entry.index;
        }
        self.compact(upto);
    }

    /// The term of an entry that is in memory or may be read from disk, or of the entry before those.
    pub(crate) fn stored_term(&self, index: Index) -> Option<Term> {
        if index > self.compacted {
            return (index <= self.last_index()).then(|| self.entry_at(index).term);
        }
        let found = self.stored_terms.iter().rfind(|(first, _)| *first <= index);
        found.map(|(_, term)| *term)
    }

    /// The request of the entry with this index and term, if that is in memory.
    pub(crate) fn request_at(&self, index: u64, term: u64) -> Option<&[u8]> {
        let position = index.checked_sub(self.first_retained_index().0)?;
        let entry = self.entries.get(position as usize)?;
        (entry.term.0 == term && entry.kind == EntryKind::Normal).then_some(&entry.data)
    }

    /// The last index up to `compacted` whose term may be `term` or an earlier one.
    pub(crate) fn last_stored_of_term(&self, term: u64) -> Index {
        let later = self.stored_terms.iter().find(|(_, it)| it.0 > term);
        later.map_or(self.compacted, |(first, _)| Index(first.0.saturating_sub(1)))
    }

    /// Stops offering the entries up to `upto` from disk. They must have left the memory.
    pub(crate) fn release_stored(&mut self, upto: Index) {
        if let Some(term) = self.stored_term(upto) {
            self.stored_terms.retain(|(first, _)| *first > upto);
            self.stored_terms.insert(0, (upto, term));
        }
    }

    pub(crate) fn last_index(&self) -> Index {
        Index(self.compacted.0 + self.entries.len() as u64)
    }

    pub(crate) fn first_retained_index(&self) -> Index {
        Index(self.compacted.0 + 1)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn unapplied_bytes(&self) -> usize {
        self.unapplied_bytes
    }

    /// Size of the unapplied entries up to `index`, in bytes.
    pub(crate) fn unapplied_bytes_up_to(&self, index: Index) -> usize {
        let end = index.min(self.last_index()).max(self.applied);
        let positions = self.position(Index(self.applied.0 + 1))..self.position(Index(end.0 + 1));
        self.entries.range(positions).map(Entry::bytes).sum()
    }

    fn position(&self, index: Index) -> usize {
        (index.0 - self.compacted.0 - 1) as usize
    }

    fn entry_at(&self, index: Index) -> &Entry {
        &self.entries[self.position(index)]
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        if low <= self.compacted.0 {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last_index().0 + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let positions = self.position(Index(low))..self.position(Index(high));
        let budget = max_size.into().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        let mut size = 0u64;
        for entry in self.entries.range(positions) {
            size = size.saturating_add(entry.bytes() as u64);
            if size > budget && !entries.is_empty() {
                break;
            }
            entries.push(entry.to_raft());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.compacted.0 {
            return Ok(self.compacted_term.0);
        }
        if index < self.compacted.0 {
            return Err(StorageError::Compacted.into());
        }
        if index > self.last_index().0 {
            return Err(StorageError::Unavailable.into());
        }
        Ok(self.entry_at(Index(index)).term.0)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first_retained_index().0)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(Log::last_index(self).0)
    }

    /// Returns the configuration and index of the applied state. [`crate::Envelope::with_snapshot`] adds the state
    /// itself when the message is sent.
    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<eraftpb::Snapshot> {
        if self.applied.0 == 0 || !self.offers_snapshot {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        let mut snapshot = eraftpb::Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.applied.0;
        metadata.term = self.term(self.applied.0)?;
        metadata.set_conf_state(self.conf_state.to_raft());
        Ok(snapshot)
    }
}
