//! Turns the raft crate's `Ready` into [`Work`], and takes the reports that it is durable or applied.

use raft::{RawNode, eraftpb};
use raft_types::{ConfState, Entry, HardState, Index, NodeId, Term};

use super::unsynced::SyncedParts;
use super::{Node, SnapshotMark};
use crate::conversion::RaftConversion;
use crate::log::Log;
use crate::work::{SnapshotReceived, Work, WorkNumber};

impl Node {
    /// Returns the next [`Work`] (raft's `Ready`), or `None` if there is nothing to do.
    pub fn next_work(&mut self) -> Option<Work> {
        self.step_deferred();
        if self.last_forwarded_index > self.broadcast_commit_index {
            self.broadcast_commit();
        }
        let has_reads = self.reads.has_ready();
        let next = |raw: &mut RawNode<Log>| (raw.has_ready() || has_reads).then(|| raw.ready());
        // Entries that follow a leader's snapshot wait until the snapshot is durable, because it is applied only then.
        let mut ready = if self.raw.snap().is_some() || self.unsynced.has_snapshot() {
            next(&mut self.raw)
        } else {
            self.with_committed_as_persisted(next)
        }?;
        let snapshot = (!ready.snapshot().is_empty()).then(|| snapshot_received(ready.snapshot(), &self.raw.raft));
        let number = WorkNumber(ready.number());
        let convert = |entries: Vec<_>| entries.into_iter().map(Entry::from_raft).collect();
        let entries: Vec<Entry> = convert(ready.take_entries());
        let vote = (self.raw.raft.term, self.raw.raft.vote);
        let parts = SyncedParts {
            entry_bytes: entries.iter().map(Entry::bytes).sum(),
            has_vote: std::mem::replace(&mut self.vote, vote) != vote,
            has_snapshot: snapshot.is_some(),
        };
        self.unsynced.add(number, ready.must_sync().then_some(parts));
        let mut work = Work {
            number,
            messages: Vec::new(),
            hard_state: ready.hs().cloned().map(HardState::from_raft),
            must_sync: ready.must_sync(),
            messages_after_sync: Vec::new(),
            committed: convert(ready.take_committed_entries()),
            reads: self.reads.take_ready(),
            snapshot,
            entries,
        };
        assert!(
            work.must_sync || (work.entries.is_empty() && work.snapshot.is_none()),
            "new data is synced"
        );
        assert!(
            work.snapshot.is_none() || work.committed.is_empty(),
            "a snapshot is applied first"
        );
        assert!(work.committed.last().is_none_or(|last| last.index <= self.committed()));
        // The raft crate makes every message of a follower wait for the disk, and none of a leader.
        let messages = ready.take_messages().into_iter();
        for message in messages.chain(ready.take_persisted_messages()) {
            if self.unsynced.must_wait(&message) {
                self.add_envelopes(message, &mut work.messages_after_sync);
            } else {
                self.add_envelopes(message, &mut work.messages);
            }
        }
        if let Some(snapshot) = &work.snapshot {
            self.raw.mut_store().restore(&snapshot.mark);
        }
        self.raw.mut_store().append(work.entries.clone());
        self.raw.advance_append_async(ready);
        Some(work)
    }

    /// Calls the raft crate as if all committed entries were durable here. Version 0.7 otherwise neither delivers the
    /// others nor accepts that they are applied. The two calls that are made this way do not count the leader's own
    /// log towards a quorum.
    fn with_committed_as_persisted<T>(&mut self, call: impl FnOnce(&mut RawNode<Log>) -> T) -> T {
        let log = &mut self.raw.raft.raft_log;
        let persisted = log.persisted;
        log.persisted = persisted.max(log.committed);
        let result = call(&mut self.raw);
        self.raw.raft.raft_log.persisted = persisted;
        result
    }

    /// Reports that this work and all earlier work is durable. The next [`Node::next_work`] returns the entries
    /// committed as a result.
    pub fn persisted(&mut self, number: WorkNumber) {
        self.unsynced.persisted(number);
        self.raw.on_persist_ready(number.0);
    }

    /// Reports that all entries up to `index` are applied. Old entries may be dropped from memory.
    ///
    /// # Panics
    /// If `index` was not delivered yet, or is lower than an index reported before.
    pub fn applied(&mut self, index: Index) {
        let needed = self.followers.retention(&self.raw.raft, &self.limits);
        let budget = if self.is_sole_leader() {
            0
        } else {
            self.limits.log_bytes
        };
        let persisted = Index(self.raw.raft.raft_log.persisted);
        let had_pending_snapshot = self.has_pending_snapshot();
        self.with_committed_as_persisted(|raw| raw.advance_apply_to(index.0));
        self.propose_waiting_change();
        if had_pending_snapshot && !self.has_pending_snapshot() {
            self.members = self.conf_state();
        }
        let log = self.raw.mut_store();
        log.advance_applied(index);
        log.compact_to_budget(persisted, budget, needed);
    }

    /// Drops applied entries up to `upto` from memory, and returns the index of the last dropped entry. A follower that
    /// needs them later gets a snapshot. Entries that a follower still needs are kept, within the [`crate::Limits`]
    /// that [`Node::applied`] enforces.
    pub fn compact_log(&mut self, upto: Index) -> Index {
        let needed = self.followers.retention(&self.raw.raft, &self.limits);
        let persisted = Index(self.raw.raft.raft_log.persisted);
        let (log, upto) = (self.raw.mut_store(), upto.min(persisted).min(needed.after));
        let compacted = log.compact(upto);
        log.release_stored(upto.min(compacted));
        compacted
    }
}

fn snapshot_received(snapshot: &eraftpb::Snapshot, raft: &raft::Raft<Log>) -> SnapshotReceived {
    let metadata = snapshot.get_metadata();
    SnapshotReceived {
        mark: SnapshotMark {
            index: Index(metadata.index),
            term: Term(metadata.term),
            conf_state: ConfState::from_raft(metadata.get_conf_state().clone()),
        },
        data: snapshot.data.clone(),
        // No earlier leader has an entry of the current term.
        sender: (metadata.term == raft.term && raft.leader_id != 0).then_some(NodeId(raft.leader_id)),
    }
}
