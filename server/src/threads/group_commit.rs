//! Adaptive group commit: decides whether `raft_thread` waits for more proposals before it syncs the log.
//!
//! A sync costs the same for one entry as for a hundred. Clients usually send their next request as soon as they have a
//! response. Without a short wait, their requests would just miss the next sync, and the clients would stay spread over
//! several syncs indefinitely.

use std::time::{Duration, Instant};

/// The wait for more proposals lasts at most twice as long as the last sync, and at most 1 ms.
const WAIT_MAX_SYNCS: u32 = 2;
const WAIT_MAX: Duration = Duration::from_millis(1);
/// One round in this many is a probing round, which waits to find out whether a larger batch is possible.
const PROBE_EVERY_ROUNDS: u32 = 32;

/// Estimates the number of closed-loop clients from recent rounds.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    expected_clients: usize,
    /// The number of proposals in the last round. Their clients have their results now.
    last_batch: usize,
    count: u32,
    /// When the current round stops waiting.
    deadline: Option<Instant>,
    last_sync: Duration,
}

impl GroupCommit {
    /// How much longer to wait, given the number of proposals received so far.
    pub(crate) fn remaining_wait(&mut self, proposals: usize, now: Instant) -> Option<Duration> {
        if proposals == 0 {
            return None;
        }
        let deadline = *self.deadline.get_or_insert_with(|| {
            self.count = self.count.wrapping_add(1);
            if self.count.is_multiple_of(PROBE_EVERY_ROUNDS) {
                self.expected_clients = self.expected_clients.max(2 * self.last_batch + proposals);
            }
            now + (self.last_sync * WAIT_MAX_SYNCS).min(WAIT_MAX)
        });
        if proposals >= self.expected_clients {
            return None;
        }
        if now >= deadline {
            self.expected_clients = proposals;
            return None;
        }
        Some(deadline - now)
    }

    /// How many more proposals are expected.
    pub(crate) fn missing(&self, proposals: usize) -> usize {
        self.expected_clients.saturating_sub(proposals)
    }

    /// Records the size of the batch that is being written.
    pub(crate) fn start_batch(&mut self, proposals: usize) {
        if proposals > 0 {
            self.last_batch = proposals;
            self.deadline = None;
        }
    }

    /// Records the duration of the last sync.
    pub(crate) fn record_sync(&mut self, took: Duration) {
        self.last_sync = took;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock;

    /// Runs a round in which `proposals` proposals arrive one by one, 10 us apart. Returns how long the round waits
    /// after the last proposal.
    fn round(group_commit: &mut GroupCommit, proposals: usize) -> Duration {
        let start = clock::monotonic();
        let step = Duration::from_micros(10);
        for number in 1..proposals {
            if group_commit
                .remaining_wait(number, start + step * number as u32)
                .is_none()
            {
                group_commit.start_batch(number);
                return Duration::ZERO;
            }
        }
        let last = start + step * proposals as u32;
        let wait = group_commit.remaining_wait(proposals, last).unwrap_or_default();
        if !wait.is_zero() {
            assert_eq!(group_commit.remaining_wait(proposals, last + wait), None);
        }
        group_commit.start_batch(proposals);
        wait
    }

    #[test]
    fn log_sync_is_delayed_only_for_clients_expected_to_propose_again() {
        let mut group_commit = GroupCommit::default();
        group_commit.record_sync(Duration::from_micros(400));
        // A single client waits only in probing rounds.
        let waits: Vec<_> = (0..PROBE_EVERY_ROUNDS * 2)
            .map(|_| round(&mut group_commit, 1))
            .collect();
        assert_eq!(waits.iter().filter(|wait| !wait.is_zero()).count(), 2);
        // With more clients, batches grow until each batch includes all clients.
        for _ in 0..PROBE_EVERY_ROUNDS * 8 {
            round(&mut group_commit, 40);
        }
        assert_eq!(group_commit.last_batch, 40);
        assert_eq!(group_commit.expected_clients, 40);
        // After some clients leave, only one round waits for them.
        assert!(!round(&mut group_commit, 10).is_zero());
        assert!(round(&mut group_commit, 10).is_zero());
    }
}
