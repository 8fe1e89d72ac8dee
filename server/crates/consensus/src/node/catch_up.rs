//! Sends a follower the entries that have left the leader's memory, but are still in its log on disk.
//!
//! The raft crate would send a snapshot. Instead, the leader finds the follower's last matching entry with empty
//! appends, and has the caller read what follows. The next read begins once the follower has received the last.

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use raft_types::{Entry, Index, NodeId};

use super::Node;
use crate::conversion::RaftConversion;

/// The size of a read, in appends.
const APPENDS_PER_READ: usize = 4;

/// A request to read committed entries from the log on disk. The result goes to [`Node::send_stored`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRead {
    /// The follower that needs the entries.
    pub to: NodeId,
    /// The entries follow this index.
    pub after: Index,
    /// The log is committed and durable up to this index.
    pub committed: Index,
    /// About how many bytes to read.
    pub bytes_max: usize,
    /// Whether only the first entry is needed, to compare two logs. The follower may then be this member.
    pub is_for_checksum: bool,
}

/// The reads for one follower.
#[derive(Debug, Default)]
pub(super) struct StoredReads {
    is_in_progress: bool,
    /// The entries after this index could not be read.
    failed_after: Option<Index>,
}

impl Node {
    /// Returns the reads that the caller must start.
    pub fn take_log_reads(&mut self) -> Vec<LogRead> {
        std::mem::take(&mut self.log_reads)
    }

    /// The index after which a follower needs entries, if they are only on disk.
    pub(super) fn needs_stored_after(&mut self, to: u64) -> Option<Index> {
        let progress = self.raw.raft.prs().get(to)?;
        let (after, log) = (Index(progress.next_idx.checked_sub(1)?), self.raw.store());
        if progress.state == ProgressState::Snapshot || after.0 + 1 >= log.first_retained_index().0 {
            return None;
        }
        log.stored_term(after)?;
        let (reads, _) = self.followers.stored_reads(&self.raw.raft, to)?;
        (Some(after) > reads.failed_after).then_some(after)
    }

    /// Takes the next step for a follower whose response the raft crate has processed. `rejected_term` is the term that
    /// the follower has at the position of a rejected append. With `probes`, an unconfirmed position is tested.
    pub(super) fn continue_catch_up(&mut self, to: u64, rejected_term: u64, probes: bool) {
        let Some(after) = self.needs_stored_after(to) else {
            return;
        };
        // No entry of a later term can match, and the raft crate skips those only in memory.
        let matching = self.raw.store().last_stored_of_term(rejected_term);
        if rejected_term > 0
            && matching < after
            && let Some(progress) = self.raw.raft.mut_prs().get_mut(to)
            && progress.state == ProgressState::Probe
        {
            progress.next_idx = matching.0.max(progress.matched) + 1;
            return self.continue_catch_up(to, 0, probes);
        }
        let Some((reads, received)) = self.followers.stored_reads(&self.raw.raft, to) else {
            return;
        };
        // After a rejection, the raft crate goes back to the last acknowledged entry. A follower with a stalled disk
        // has later entries, and ignores an append that begins below its commit index. Its next heartbeat response
        // moves the position forward again.
        if after < received {
            return;
        }
        if after > received {
            if probes {
                self.push_append(to, after, &[]);
            }
        } else if !std::mem::replace(&mut reads.is_in_progress, true) {
            self.log_reads.push(LogRead {
                to: NodeId(to),
                after,
                committed: Index(self.raw.store().first_retained_index().0 - 1),
                bytes_max: APPENDS_PER_READ * self.limits.append_bytes,
                is_for_checksum: false,
            });
        }
    }

    /// Takes the result of a read. If there are no entries, the follower gets a snapshot, or the checksum is not compared.
    pub fn send_stored(&mut self, read: LogRead, entries: &[Entry]) {
        if read.is_for_checksum {
            return self.finish_checksum_read(read.to, entries.first());
        }

        let log = self.raw.store();
        let is_expected = |(entry, index): &(&Entry, u64)| {
            entry.index.0 == *index && log.stored_term(entry.index) == Some(entry.term)
        };
        let count = entries.iter().zip(read.after.0 + 1..).take_while(is_expected).count();
        let Some((reads, _)) = self.followers.stored_reads(&self.raw.raft, read.to.0) else {
            return;
        };
        reads.is_in_progress = false;
        if count == 0 {
            reads.failed_after = Some(read.after);
        } else if self.needs_stored_after(read.to.0) == Some(read.after) {
            self.push_append(read.to.0, read.after, &entries[..count]);
            let progress = self.raw.raft.mut_prs().get_mut(read.to.0).expect("it needs entries");
            if progress.state == ProgressState::Probe {
                progress.become_replicate();
            }
            progress.optimistic_update(read.after.0 + count as u64);
        }
    }

    fn push_append(&mut self, to: u64, after: Index, entries: &[Entry]) {
        let log_term = self.raw.store().stored_term(after).expect("the log has the entry");
        let raft = &mut self.raw.raft;
        let message = Message {
            msg_type: MessageType::MsgAppend,
            from: raft.id,
            to,
            term: raft.term,
            index: after.0,
            log_term: log_term.0,
            commit: raft.raft_log.committed,
            entries: entries.iter().map(Entry::to_raft).collect(),
            ..Default::default()
        };
        raft.msgs.push(message);
    }
}
