//! Group commit: decides when a leader starts the next round of replication for the proposals that wait.
//!
//! A round costs each member a sync and several wake-ups, for one entry as for a hundred. So proposals wait for others,
//! but only while others can be expected. The previous round shows how many: its own proposals, whose clients may send
//! again once they have a response, and those that arrived before it was committed. A round starts as soon as the
//! previous one is committed and that many proposals wait, or else at a deadline.
//!
//! - A lone client never waits, and clients that each wait for their response settle into one round for all of them.
//!   If rounds outlast the interval between them, many such clients can stay in separate rounds, and wait for each.
//! - If many such clients need longer than a round to send again, waiting for all of them would leave the disk and the
//!   state machine idle in turns. Then a round starts with a part of them, and overlaps the execution of the others.
//! - With independent clients, the expected number grows until the deadline ends most waits. So the rounds are paced.
//! - A busy client beside a trickle of others would often wait in vain. Such waits suspend the waiting for a while.
//!
//! Only proposals wait: reads, heartbeats, elections and acknowledgements do not pass through here.

use std::time::Duration;

/// The interval between paced rounds is this many times the duration of a round, so that a fast disk and network keep
/// their low latency.
const INTERVAL_ROUNDS: u32 = 4;
/// Beyond this, the rounds are a minor part of the CPU time, and a longer interval would only add latency.
const INTERVAL_MAX: Duration = Duration::from_millis(4);
/// After a commit, its clients have twice the round's duration to send again, but at most this long.
const TURNAROUND_MAX: Duration = Duration::from_millis(1);
/// A round of this size has little to gain from more proposals. It starts even while others are in progress.
const FULL_PROPOSALS: usize = 256;
const FULL_BYTES: usize = 1 << 20;

/// A round of this size shares its cost among enough proposals that it need not wait for slow clients.
const LARGE_PROPOSALS: usize = 24;
/// If a large round has waited for longer than a round takes, this many large rounds start without waiting. The next
/// one waits again, and so finds out whether the clients have become faster.
const EARLY_ROUNDS: u32 = 32;

/// A wait that ends at the deadline was in vain if nothing happened for this long before. With 500 independent
/// proposals a second, that holds for half of the waits.
const SILENCE: Duration = Duration::from_micros(1500);
/// Waiting is suspended when this many more waits were in vain than were not. After a suspension, it starts halfway.
const VAIN_WAITS_MAX: u32 = 16;
const SUSPENSION: Duration = Duration::from_secs(1);

/// The policy, and the proposals of type `P` that wait. Times are relative to an arbitrary epoch.
#[derive(Debug)]
pub(crate) struct GroupCommit<P> {
    waiting: Vec<P>,
    waiting_bytes: usize,
    /// How many of `waiting` had arrived at the last poll.
    polled: usize,
    /// The entries in the log that were not committed at the last poll.
    uncommitted: usize,
    /// The most proposals that were waiting or uncommitted at one time since the last round started.
    expected: usize,
    round_started: Duration,
    /// When the log was last committed to its end.
    committed_at: Duration,
    /// How long the last round took, or has taken at least.
    round_time: Duration,
    /// How many more large rounds start without waiting for all expected proposals.
    early_rounds: u32,
    last_arrival: Duration,
    vain_waits: u32,
    suspended_until: Duration,
}

impl<P> GroupCommit<P> {
    pub(crate) fn new() -> GroupCommit<P> {
        GroupCommit {
            waiting: Vec::new(),
            waiting_bytes: 0,
            polled: 0,
            uncommitted: 0,
            expected: 0,
            round_started: Duration::ZERO,
            committed_at: Duration::ZERO,
            round_time: Duration::ZERO,
            early_rounds: 0,
            last_arrival: Duration::ZERO,
            vain_waits: 0,
            suspended_until: Duration::ZERO,
        }
    }

    /// Adds a proposal of this size. [`GroupCommit::poll`] must follow.
    pub(crate) fn push(&mut self, proposal: P, bytes: usize) {
        self.waiting.push(proposal);
        self.waiting_bytes += bytes;
    }

    /// Returns the proposals for a new round, or none if they go on waiting. `uncommitted` is the number of entries in
    /// the leader's log that are not committed now.
    pub(crate) fn poll(&mut self, now: Duration, uncommitted: usize) -> Vec<P> {
        let has_new_proposals = self.waiting.len() > self.polled;
        self.polled = self.waiting.len();
        if has_new_proposals {
            self.last_arrival = now;
        }

        // No client can have had a response since the last poll, so the new proposals are from other clients.
        self.expected = self.expected.max(self.waiting.len() + self.uncommitted);

        let has_round_ended = self.uncommitted > 0 && uncommitted == 0;
        if has_round_ended {
            self.committed_at = now;
            self.round_time = now.saturating_sub(self.round_started);
        }
        self.uncommitted = uncommitted;

        let Some(deadline) = self.deadline() else {
            return Vec::new();
        };

        // Waiting pays only while more proposals are expected, or the previous round is in progress.
        let is_full = self.waiting.len() >= FULL_PROPOSALS || self.waiting_bytes >= FULL_BYTES;
        let is_large = self.waiting.len() >= LARGE_PROPOSALS;
        let has_enough = self.waiting.len() >= self.expected || (is_large && self.early_rounds > 0);
        let is_complete = uncommitted == 0 && has_enough;
        let is_suspended = now < self.suspended_until;
        let should_wait = !is_full && !is_complete && !is_suspended;
        if should_wait {
            if now < deadline {
                assert!(deadline - now <= INTERVAL_MAX, "the wait is bounded");
                return Vec::new();
            }

            let has_waited_for_clients = uncommitted == 0 && self.last_arrival < deadline;
            if has_waited_for_clients {
                self.record_expired_wait(deadline);
            }
        }

        if uncommitted > 0 {
            // Rounds that always overlap never leave the log committed, so this is their only measurement.
            self.round_time = self.round_time.max(now.saturating_sub(self.round_started));
        } else if is_large {
            self.record_large_round(now);
        }

        self.round_started = now;
        self.uncommitted += self.waiting.len();
        self.expected = self.uncommitted;
        self.take_waiting()
    }

    /// Returns all proposals and forgets the recent rounds, for a member that does not lead.
    pub(crate) fn reset(&mut self) -> Vec<P> {
        std::mem::replace(self, GroupCommit::new()).waiting
    }

    /// When [`GroupCommit::poll`] must be called even if nothing else happens.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let paced = self.round_started + (self.round_time * INTERVAL_ROUNDS).min(INTERVAL_MAX);
        let turned_around = self.committed_at + (self.round_time * 2).min(TURNAROUND_MAX);
        (!self.waiting.is_empty()).then_some(paced.max(turned_around))
    }

    fn record_large_round(&mut self, now: Duration) {
        if self.early_rounds > 0 {
            self.early_rounds -= 1;
        } else if now > self.committed_at + self.round_time {
            self.early_rounds = EARLY_ROUNDS;
        }
    }

    fn record_expired_wait(&mut self, deadline: Duration) {
        let was_in_vain = deadline >= self.last_arrival.max(self.committed_at) + SILENCE;
        if !was_in_vain {
            self.vain_waits = self.vain_waits.saturating_sub(1);
            return;
        }

        self.vain_waits += 1;
        if self.vain_waits == VAIN_WAITS_MAX {
            self.vain_waits /= 2;
            self.suspended_until = deadline + SUSPENSION;
        }
    }

    fn take_waiting(&mut self) -> Vec<P> {
        (self.waiting_bytes, self.polled) = (0, 0);
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests;
