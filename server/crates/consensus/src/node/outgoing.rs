//! Completes the messages to other members, and takes the reports of their delivery.

use raft::SnapshotStatus;
use raft::eraftpb::{Message, MessageType};
use raft_types::NodeId;

use super::{ACCEPTS_PROPOSAL_TERM, Node};
use crate::envelope::Envelope;

impl Node {
    pub(super) fn add_envelopes(&mut self, mut message: Message, envelopes: &mut Vec<Envelope>) {
        let is_sent = match message.msg_type {
            MessageType::MsgReadIndexResp => self.reads.restore_context(&mut message),
            MessageType::MsgAppend => {
                message.reject_hint = ACCEPTS_PROPOSAL_TERM;
                self.fix_previous_index(&mut message)
            }
            MessageType::MsgAppendResponse if !message.reject => {
                self.acknowledged = self.acknowledged.max((message.term, message.index));
                true
            }
            MessageType::MsgHeartbeat if !message.reject => {
                // The field `commit` is capped at the follower's last acknowledgement. This one, which etcd ignores,
                // shows a follower that it lags even while it gets no entries.
                message.index = self.committed().0;
                // See `divergence.rs`.
                message.log_term = self.raw.raft.raft_log.term(message.index).unwrap_or(0);
                message.reject_hint = ACCEPTS_PROPOSAL_TERM;
                true
            }
            MessageType::MsgHeartbeatResponse => {
                // The received index; see `followers.rs`. Committed entries match the log of every later leader.
                let (term, index) = self.acknowledged;
                let acknowledged = if term == message.term { index } else { 0 };
                message.index = message.commit.max(acknowledged);
                true
            }
            MessageType::MsgPropose => {
                // A proposal that is forwarded again may return to its first sender, who leads by now. Earlier
                // releases reject messages from themselves.
                message.from = self.raw.raft.id;
                message.term = std::mem::take(&mut message.log_term);
                true
            }
            _ => true,
        };
        if is_sent {
            let chunks = Envelope::split(message).into_iter();
            let ready = chunks.filter_map(|chunk| self.with_previous_checksum(chunk));
            envelopes.extend(ready.map(Envelope::outgoing));
        }
    }

    /// Makes the index and log term of an append message refer to the entry that precedes the message's first entry.
    /// Returns whether the message can be sent.
    ///
    /// The raft crate adds new entries to an empty append message that is still queued, even if the recipient has since
    /// turned out to need earlier entries. Without this fix, an etcd member would acknowledge an entry that it does not
    /// have.
    fn fix_previous_index(&self, message: &mut Message) -> bool {
        let before = match message.entries.first() {
            Some(first) if first.index != message.index + 1 => first.index - 1,
            _ => return true,
        };
        let Ok(term) = self.raw.raft.raft_log.term(before) else {
            return false;
        };
        (message.index, message.log_term) = (before, term);
        true
    }

    /// Whether this member is the leader and has a commit index that its followers do not know and that the raft crate
    /// will not send by itself.
    pub fn has_unsent_commit(&self) -> bool {
        self.leader_term().is_some()
            && self.committed() > self.broadcast_commit_index
            && !self.raw.raft.should_bcast_commit()
            && !self.is_sole_leader()
    }

    /// Sends the commit index to the followers if they do not know it; see [`crate::Options::commit_with_entries`].
    pub fn broadcast_commit(&mut self) {
        if self.has_unsent_commit() {
            self.raw.raft.bcast_append();
            self.broadcast_commit_index = self.committed();
        }
    }

    /// Reports that a message to `id` could not be delivered. A leader then sends it fewer messages for a while.
    pub fn report_unreachable(&mut self, id: NodeId) {
        self.raw.report_unreachable(id.0);
    }

    /// Reports whether `id` has accepted a snapshot.
    pub fn report_snapshot(&mut self, id: NodeId, success: bool) {
        let status = if success {
            self.followers.snapshot_delivered(&self.raw.raft, id.0);
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.raw.report_snapshot(id.0, status);
    }
}
