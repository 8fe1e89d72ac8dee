//! Detects that a follower has committed entries which its leader lacks.
//!
//! Raft rules that out, unless the disks of a majority go back to an earlier state. The raft crate would then continue the
//! follower's log with the leader's entries, so that equal revisions have different data. There are three kinds of evidence:
//!
//! - The leader names a position of its log whose term contradicts the follower's committed entries. Appends and snapshots
//!   have such positions, and Holdfast adds that of its commit index to each heartbeat.
//! - The follower acknowledges an entry beyond the leader's log. The terms can be equal, because a rolled-back majority
//!   uses its terms a second time. The leader reports this in a heartbeat with the flag `reject`, which etcd ignores.
//! - For the same reason, two entries can have the same index and term, but different data. The follower compares the entries
//!   that it receives again, and the checksum of the preceding entry in a leader's first appends (`checksums.rs`).
//!
//! A follower serves no linearizable read before its log has been compared with that of its leader. Otherwise a read index
//! within its own history would be answered from that history.

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};
use raft_types::{Index, NodeId};

use super::Node;
use super::checksums::previous_checksum;
use crate::envelope::EnvelopeError;

impl Node {
    /// Fails if a leader's message contradicts this member's committed entries.
    pub(super) fn check_leader_log(&self, message: &Message) -> Result<(), EnvelopeError> {
        // The entries of an earlier leader may have been overwritten.
        if message.term < self.raw.raft.term {
            return Ok(());
        }

        let first = match message.msg_type {
            MessageType::MsgHeartbeat if message.reject => return Err(self.diverged(message, message.index)),
            MessageType::MsgAppend | MessageType::MsgHeartbeat => (message.index, message.log_term),
            MessageType::MsgSnapshot => {
                let metadata = message.get_snapshot().get_metadata();
                (metadata.index, metadata.term)
            }
            _ => return Ok(()),
        };
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        let committed = entries.take_while(|(index, _)| *index <= self.committed().0);
        match std::iter::once(first)
            .chain(committed)
            .find_map(|(index, term)| self.contradicts_commit(index, term).then_some(index))
            .or_else(|| self.entry_with_other_data(message))
        {
            Some(index) => Err(self.diverged(message, index)),
            None => Ok(()),
        }
    }

    /// Records whether a message that has passed [`Node::check_leader_log`] shows that the logs match. Returns whether it
    /// must be dropped, because it would be trusted without that proof.
    pub(super) fn must_await_comparison(&mut self, message: &Message) -> bool {
        // A rolled-back majority can elect the same leader in the same term again, which takes an election timeout.
        if self.raw.raft.leader_id == INVALID_ID {
            self.matching_leader = None;
        }
        let sender = Some((message.term, message.from));
        if self.matching_leader == sender || message.term < self.raw.raft.term {
            return false;
        }

        let matches = match message.msg_type {
            MessageType::MsgReadIndexResp => return true,
            // The raft crate would acknowledge all committed entries unseen. The next heartbeat response makes the
            // leader continue at the last of them.
            MessageType::MsgAppend if message.index < self.committed().0 => {
                return previous_checksum(message).is_some();
            }
            MessageType::MsgAppend if self.awaits_own_checksum(message) => return true,
            MessageType::MsgAppend => self.raw.raft.raft_log.match_term(message.index, message.log_term),
            // The field is 0 until this member has acknowledged an append of this leader.
            MessageType::MsgHeartbeat => message.commit > 0,
            _ => false,
        };
        if matches {
            self.matching_leader = sender;
        }
        false
    }

    /// Whether this follower's log is known to match that of its leader.
    pub(super) fn matches_leader(&self) -> bool {
        self.matching_leader == Some((self.raw.raft.term, self.raw.raft.leader_id))
    }

    /// The index of an entry that this member and the sender of an append have with the same term, but different data.
    fn entry_with_other_data(&self, message: &Message) -> Option<u64> {
        if message.msg_type != MessageType::MsgAppend {
            return None;
        }

        let log = self.raw.store();
        if let Some(checksum) = previous_checksum(message)
            && self
                .checksum(self.raw.raft.id, message.index, message.log_term)
                .is_some_and(|own| own != checksum)
        {
            return Some(message.index);
        }
        message
            .entries
            .iter()
            .find_map(|entry| (log.request_at(entry.index, entry.term)? != entry.data).then_some(entry.index))
    }

    /// Whether a log with this member's committed entries cannot have `term` at `index`. The term 0 is unknown.
    fn contradicts_commit(&self, index: u64, term: u64) -> bool {
        let log = &self.raw.raft.raft_log;
        let own_term = |index| log.term(index).ok().filter(|term| *term != 0);
        if term == 0 {
            return false;
        }

        // Terms never decrease along a log, which bounds those outside the committed entries in memory.
        if index > log.committed {
            return own_term(log.committed).is_some_and(|last| term < last);
        }
        match own_term(index) {
            Some(own) => own != term,
            None => own_term(log.first_index() - 1).is_some_and(|oldest| term > oldest),
        }
    }

    fn diverged(&self, message: &Message, index: u64) -> EnvelopeError {
        EnvelopeError::Diverged {
            leader: NodeId(message.from),
            index: Index(index),
            committed: self.committed(),
        }
    }

    /// Fails if a follower acknowledges entries that this leader does not have, and reports that to the follower.
    pub(super) fn check_follower_log(&mut self, message: &Message) -> Result<(), EnvelopeError> {
        // A former leader ignores responses. It may have sent entries that a crash then removed from its own log.
        let is_response = matches!(
            message.msg_type,
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
        );
        let last = self.raw.raft.raft_log.last_index();
        if !is_response || self.leader_term() != Some(message.term) || message.index <= last {
            return Ok(());
        }

        // At most one report in each tick, however many acknowledgements arrive.
        if !message.reject && !std::mem::replace(&mut self.has_reported_divergence, true) {
            self.raw.raft.msgs.push(Message {
                msg_type: MessageType::MsgHeartbeat,
                from: self.raw.raft.id,
                to: message.from,
                term: message.term,
                index: last + 1,
                reject: true,
                ..Default::default()
            });
        }
        Err(EnvelopeError::Inconsistent {
            from: NodeId(message.from),
            reason: format!("it acknowledges entry {}, but the log ends at {last}", message.index),
        })
    }
}
