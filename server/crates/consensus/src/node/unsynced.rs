//! Tracks the work that is not durable yet, and decides which messages must wait for it.

use std::collections::VecDeque;

use raft::eraftpb::{Message, MessageType};

use crate::work::WorkNumber;

/// The raft crate keeps about 50 bytes for each work until it is durable, even for one that only answers a heartbeat.
/// Beyond this number a member ignores all messages.
const UNSYNCED_WORK_MAX: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct UnsyncedWork {
    /// The number of the last work, and of the last durable one.
    last: u64,
    durable: u64,
    /// The last work that changed the term or vote, and the last one with a snapshot.
    vote: u64,
    snapshot: u64,
    /// The works that need a sync, each with the size of its entries.
    sizes: VecDeque<(u64, usize)>,
    bytes: usize,
}

/// The parts of a work that must be synced.
pub(super) struct SyncedParts {
    pub(super) entry_bytes: usize,
    pub(super) has_vote: bool,
    pub(super) has_snapshot: bool,
}

impl UnsyncedWork {
    pub(super) fn add(&mut self, WorkNumber(number): WorkNumber, parts: Option<SyncedParts>) {
        assert!(number > self.last, "work is numbered in order");
        self.last = number;
        let Some(parts) = parts else { return };
        self.sizes.push_back((number, parts.entry_bytes));
        self.bytes += parts.entry_bytes;
        if parts.has_vote {
            self.vote = number;
        }
        if parts.has_snapshot {
            self.snapshot = number;
        }
    }

    pub(super) fn persisted(&mut self, WorkNumber(number): WorkNumber) {
        assert!(number <= self.last, "only known work becomes durable");
        self.durable = self.durable.max(number);
        while let Some((_, bytes)) = self.sizes.pop_front_if(|(work, _)| *work <= number) {
            self.bytes -= bytes;
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_snapshot(&self) -> bool {
        self.snapshot > self.durable
    }

    pub(super) fn has_too_many(&self) -> bool {
        self.last - self.durable > UNSYNCED_WORK_MAX
    }

    /// Whether `message` must not be sent before all work so far is durable.
    ///
    /// Heartbeats, reads and forwarded proposals promise nothing about this member's disk. That holds even while its
    /// term is not durable: a member that forgets the term also forgets that it followed the term's leader, which was
    /// elected by durable votes.
    pub(super) fn must_wait(&self, message: &Message) -> bool {
        match message.msg_type {
            MessageType::MsgAppendResponse => !message.reject,
            // The raft crate counts a candidate's own vote at once, and requires a new leader's log to be durable.
            MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse => true,
            // A sole voter leads before its term is durable. After a crash it would lead the same term again, with
            // other entries than its learners have.
            MessageType::MsgAppend | MessageType::MsgSnapshot => self.vote > self.durable,
            _ => false,
        }
    }
}
