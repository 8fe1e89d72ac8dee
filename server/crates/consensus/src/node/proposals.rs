//! Accepts or refuses the proposals of this member, and adds the leader's suffix to commands.

use bytes::Bytes;
use raft::INVALID_ID;
use raft::eraftpb::{self, EntryType, Message, MessageType};

use super::{ENTRY_BYTES_MAX, Node, UNAPPLIED_BYTES_MAX, UNAPPLIED_ENTRIES_MAX};
use crate::error::ProposeError;
use crate::log::hide_conf_change;

impl Node {
    /// Proposes a command. The command may still be lost, and is known to be committed only when
    /// [`crate::Work::committed`] contains it.
    ///
    /// # Errors
    /// If the proposal will certainly not be committed.
    pub fn propose(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_entry(EntryType::EntryNormal, data)
    }

    pub(super) fn propose_entry(&mut self, kind: EntryType, data: Bytes) -> Result<(), ProposeError> {
        self.check_proposal(&data)?;
        let mut entry = eraftpb::Entry {
            entry_type: kind,
            data,
            ..Default::default()
        };
        hide_conf_change(&mut entry);
        let mut message = Message {
            msg_type: MessageType::MsgPropose,
            from: self.raw.raft.id,
            entries: vec![entry].into(),
            // The raft crate forwards no proposal that has a term, so `add_envelopes` moves it there.
            log_term: if self.binds_proposals() { self.raw.raft.term } else { 0 },
            ..Default::default()
        };
        self.append_suffix(&mut message);
        self.raw.raft.step(message).map_err(|_| ProposeError::Dropped)?;
        if self.leader_term().is_some() {
            // The message with the new entry also carries the commit index, so no separate broadcast is needed.
            self.broadcast_commit_index = self.committed();
        }
        Ok(())
    }

    fn check_proposal(&self, data: &Bytes) -> Result<(), ProposeError> {
        let raft = &self.raw.raft;
        if data.is_empty() {
            return Err(ProposeError::Empty);
        }
        if data.len() > ENTRY_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes: data.len() });
        }
        if raft.leader_id == INVALID_ID {
            return Err(ProposeError::NoLeader);
        }
        let waiting = raft.raft_log.committed - raft.raft_log.applied;
        if waiting > UNAPPLIED_ENTRIES_MAX {
            return Err(ProposeError::TooManyUnapplied { entries: waiting });
        }
        if self.leader_term().is_some() && self.is_disk_backlogged() {
            return Err(ProposeError::DiskBacklog);
        }
        let bytes = self.unapplied_bytes();
        if bytes > UNAPPLIED_BYTES_MAX {
            return Err(ProposeError::TooManyUnappliedBytes { bytes });
        }
        Ok(())
    }

    /// Whether a proposal that is made now is appended in the current term or never. Otherwise the leader may forward it
    /// to a later leader.
    pub fn binds_proposals(&self) -> bool {
        self.leader_term().is_some() || self.binding_term == self.term()
    }

    /// Sets the bytes that this member appends to each command that it accepts as the leader, including forwarded ones.
    pub fn set_suffix(&mut self, suffix: Bytes) {
        self.suffix = suffix;
    }

    pub(super) fn append_suffix(&self, proposal: &mut Message) {
        if self.leader_term().is_none() || self.suffix.is_empty() {
            return;
        }
        for entry in &mut *proposal.entries {
            if entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty() {
                entry.data = [&entry.data[..], &self.suffix].concat().into();
            }
        }
    }
}
