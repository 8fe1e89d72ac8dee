//! The checksum of the preceding entry in a leader's first appends; see `divergence.rs`.
//!
//! Either side reads that entry from disk if it has left the memory. Meanwhile a leader holds back its appends to that
//! follower, and a follower drops the leader's. To raft, both look like a slow network.

use crc32c::crc32c;
use raft::eraftpb::{Message, MessageType};
use raft_types::{Entry, EntryKind, Index, NodeId};

use super::{LogRead, Node};

/// The last entry that was read from disk for one follower, or for this member as a follower.
#[derive(Debug, Default)]
pub(super) struct StoredChecksum {
    index: u64,
    is_being_read: bool,
    /// `None` if the entry is no request, or could not be read.
    value: Option<u32>,
    /// The appends that wait for the read, in order.
    held: Vec<Message>,
}

/// The checksum in a leader's append. etcd ignores the field.
pub(super) fn previous_checksum(message: &Message) -> Option<u32> {
    let bytes = message.context[..].try_into().ok()?;
    (message.msg_type == MessageType::MsgAppend).then(|| u32::from_be_bytes(bytes))
}

impl Node {
    /// Adds the checksum to appends, until the follower has accepted one. `None` if the message has to wait for a read.
    pub(super) fn with_previous_checksum(&mut self, mut message: Message) -> Option<Message> {
        if message.msg_type != MessageType::MsgAppend {
            return Some(message);
        }

        let (to, log) = (message.to, self.raw.store());
        let is_first = self.raw.raft.prs().get(to).is_some_and(|it| it.matched == 0);
        let is_only_on_disk = is_first
            && (1..log.first_retained_index().0).contains(&message.index)
            && log.stored_term(Index(message.index - 1)).is_some();
        if is_only_on_disk {
            self.read_checksum(to, message.index);
        }

        if let Some(stored) = self.checksums.get_mut(&to).filter(|it| it.is_being_read) {
            // Probes do not count towards the window, and would pile up behind a stalled read.
            if stored.held.len() < 2 * self.limits.appends_in_flight {
                stored.held.push(message);
            }
            return None;
        }
        if is_first && let Some(checksum) = self.checksum(to, message.index, message.log_term) {
            message.context = checksum.to_be_bytes().to_vec().into();
        }
        Some(message)
    }

    /// Whether this member must first read its own entry to check a leader's append. If so, starts that read.
    pub(super) fn awaits_own_checksum(&mut self, message: &Message) -> bool {
        let (id, log) = (self.raw.raft.id, self.raw.store());
        let is_only_on_disk = message.index == self.committed().0
            && message.index > 0
            && message.index + 1 == log.first_retained_index().0;
        if previous_checksum(message).is_none() || !is_only_on_disk {
            return false;
        }
        self.read_checksum(id, message.index);
        self.checksums[&id].is_being_read
    }

    /// The checksum of the request with this index and term, from memory or from the last read for `member`.
    pub(super) fn checksum(&self, member: u64, index: u64, term: u64) -> Option<u32> {
        let log = self.raw.store();
        if let Some(request) = log.request_at(index, term) {
            return Some(crc32c(request));
        }
        let stored = self.checksums.get(&member)?;
        if stored.index == index && log.stored_term(Index(index))?.0 == term {
            stored.value
        } else {
            None
        }
    }

    /// Starts a read, unless this entry was the last one read for `member`, or another read is in progress.
    fn read_checksum(&mut self, member: u64, index: u64) {
        let stored = self.checksums.entry(member).or_default();
        if stored.index == index || stored.is_being_read {
            return;
        }
        (stored.index, stored.is_being_read, stored.value) = (index, true, None);
        self.log_reads.push(LogRead {
            to: NodeId(member),
            after: Index(index - 1),
            committed: Index(index),
            bytes_max: 1,
            is_for_checksum: true,
        });
    }

    /// Takes the result of a read, and releases the appends that have waited for it.
    pub(super) fn finish_checksum_read(&mut self, member: NodeId, entry: Option<&Entry>) {
        let (term, log) = (self.leader_term(), self.raw.store());
        let Some(stored) = self.checksums.get_mut(&member.0) else {
            return;
        };
        let is_expected = |entry: &&Entry| {
            entry.index.0 == stored.index
                && entry.kind == EntryKind::Normal
                && log.stored_term(entry.index) == Some(entry.term)
        };
        stored.value = entry.filter(is_expected).map(|entry| crc32c(&entry.data));
        stored.is_being_read = false;

        // The raft crate adds new entries to queued appends, which must therefore be of the current term.
        let held = std::mem::take(&mut stored.held).into_iter();
        let queued = std::mem::take(&mut self.raw.raft.msgs);
        self.raw.raft.msgs = held.filter(|it| Some(it.term) == term).chain(queued).collect();
    }
}
