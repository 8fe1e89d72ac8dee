//! Decides when a stream gets progress notifications that it has not requested one by one.
//!
//! kube-apiserver answers a consistent read from its cache: it reads the store's revision, and waits until its watch has
//! reached that revision. It requests progress for this, but at most once in [`DURATION`]. Every other read of that
//! period would wait for the next request, so the stream gets progress whenever the revision moves.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// `progressRequestPeriod` of k8s.io/apiserver. After this time, the API server requests progress as soon as a read
/// needs it. A longer feed would save that read one round trip, but wake the API server for revisions that nobody reads.
const DURATION: Duration = Duration::from_millis(100);
/// The least average time between two notifications, which is also the longest that a read waits under many writes. One
/// request therefore causes at most 50 notifications.
const INTERVAL: Duration = Duration::from_millis(2);

/// The notifications that follow one progress request.
pub(super) struct ProgressFeed {
    end: Instant,
    /// The earliest time of the next notification.
    next: Instant,
    /// Exists only if the revision has moved faster than [`INTERVAL`].
    pause: Option<Pin<Box<Sleep>>>,
}

impl ProgressFeed {
    /// Begins with a progress request.
    pub(super) fn new(now: Instant) -> ProgressFeed {
        ProgressFeed {
            end: now + DURATION,
            next: now,
            pause: None,
        }
    }

    pub(super) fn has_ended(&self, now: Instant) -> bool {
        now.max(self.next) >= self.end
    }

    /// Takes the turn of one notification. If it is too early for that, the task is woken in time.
    pub(super) fn take_turn(&mut self, now: Instant, context: &mut Context<'_>) -> bool {
        if now < self.next {
            let pause = self.pause.insert(Box::pin(sleep_until(self.next)));
            if pause.as_mut().poll(context).is_pending() {
                return false;
            }
        }
        self.next += INTERVAL;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn turns_are_paced_and_end() {
        // No timer of this test expires.
        let start = Instant::now() + Duration::from_secs(3600);
        let mut context = Context::from_waker(Waker::noop());
        let mut feed = ProgressFeed::new(start);
        let turns: Vec<u64> = (0..2000)
            .filter(|tenths| {
                let now = start + Duration::from_micros(100 * tenths);
                !feed.has_ended(now) && feed.take_turn(now, &mut context)
            })
            .collect();
        assert!(turns.into_iter().eq((0..1000).step_by(20)));
    }
}
