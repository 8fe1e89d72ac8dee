//! Adaptive group commit: decides whether `raft_thread` waits for more proposals before it syncs the log.
//!
//! A sync costs the same for one entry as for a hundred. Clients usually send their next request as soon as they have a
//! response. Without a short wait they would just miss the next sync, and stay spread over several syncs indefinitely.

use std::time::{Duration, Instant};

/// Wait at most twice the last sync's duration, and at most 1 ms.
const SYNCS: u32 = 2;
const WAIT_MAX: Duration = Duration::from_millis(1);
/// Once in this many rounds, probe for a larger batch.
const TRY_EVERY: u32 = 32;

/// Estimates the number of closed-loop clients from recent rounds.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    clients: usize,
    /// The proposals of the last round, whose clients have their results now.
    last: usize,
    count: u32,
    /// When the current round stops waiting.
    until: Option<Instant>,
    sync: Duration,
}

impl Rounds {
    /// How much longer to wait, given the number of proposals received so far.
    pub(crate) fn wait(&mut self, proposals: usize, now: Instant) -> Option<Duration> {
        if proposals == 0 {
            return None;
        }
        let until = *self.until.get_or_insert_with(|| {
            self.count = self.count.wrapping_add(1);
            if self.count.is_multiple_of(TRY_EVERY) {
                self.clients = self.clients.max(2 * self.last + proposals);
            }
            now + (self.sync * SYNCS).min(WAIT_MAX)
        });
        if proposals >= self.clients {
            return None;
        }
        if now >= until {
            self.clients = proposals;
            return None;
        }
        Some(until - now)
    }

    /// How many more proposals are expected.
    pub(crate) fn missing(&self, proposals: usize) -> usize {
        self.clients.saturating_sub(proposals)
    }

    /// Records the size of the batch that is being written.
    pub(crate) fn begin(&mut self, proposals: usize) {
        if proposals > 0 {
            self.last = proposals;
            self.until = None;
        }
    }

    /// Records the duration of the last sync.
    pub(crate) fn synced(&mut self, took: Duration) {
        self.sync = took;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    /// A round that gets `proposals` one by one, 10 us apart; returns how long it waits after the last of them.
    fn round(rounds: &mut Rounds, proposals: usize) -> Duration {
        let start = clock::monotonic();
        let step = Duration::from_micros(10);
        for number in 1..proposals {
            if rounds.wait(number, start + step * number as u32).is_none() {
                rounds.begin(number);
                return Duration::ZERO;
            }
        }
        let last = start + step * proposals as u32;
        let wait = rounds.wait(proposals, last).unwrap_or_default();
        if !wait.is_zero() {
            assert_eq!(rounds.wait(proposals, last + wait), None);
        }
        rounds.begin(proposals);
        wait
    }

    #[test]
    fn those_who_come_again_are_waited_for_and_nobody_else() {
        let mut rounds = Rounds::default();
        rounds.synced(Duration::from_micros(400));
        // A single client waits only in probing rounds.
        let waits: Vec<_> = (0..TRY_EVERY * 2).map(|_| round(&mut rounds, 1)).collect();
        assert_eq!(waits.iter().filter(|wait| !wait.is_zero()).count(), 2);
        // With more clients, batches grow until each includes all of them.
        for _ in 0..TRY_EVERY * 8 {
            round(&mut rounds, 40);
        }
        assert_eq!(rounds.last, 40);
        assert_eq!(rounds.clients, 40);
        // After some clients leave, only one round waits for them.
        assert!(!round(&mut rounds, 10).is_zero());
        assert!(round(&mut rounds, 10).is_zero());
    }
}
