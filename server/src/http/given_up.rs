//! Limits the work for canceled calls (the HTTP/2 rapid reset attack). Canceling is cheap for the client and frees its
//! stream at once, so one connection could keep the server busy with any number of calls.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;

/// Canceled calls on a connection before the server throttles it. Clients cancel in bulk when they exit or when their
/// timeouts fire together.
const GIVEN_UP_MAX: u32 = 100;

/// The number of canceled calls on a connection, minus the completed ones. It is capped at twice the limit, so that
/// throttling ends soon after a burst.
#[derive(Clone, Default)]
pub(super) struct GivenUp(Arc<AtomicU32>);

/// A call in progress; if it is dropped before the response, it was canceled.
struct Running<'c>(&'c GivenUp);

impl GivenUp {
    /// Runs a call. On a throttled connection, it first yields once, so that a call that is already canceled does not
    /// start.
    pub(super) async fn answer<T>(&self, answer: impl Future<Output = T>) -> T {
        let running = Running(self);
        if self.0.load(Ordering::Relaxed) >= GIVEN_UP_MAX {
            pause().await;
        }
        let answered = answer.await;
        std::mem::forget(running);
        self.count(|given_up| given_up.checked_sub(1));
        answered
    }

    fn count(&self, change: impl Fn(u32) -> Option<u32>) {
        // An error only means that the count did not change.
        let _ = self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, change);
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0
            .count(|given_up| (given_up < 2 * GIVEN_UP_MAX).then_some(given_up + 1));
    }
}

/// Yields once: hyper then checks whether the call was canceled, and drops it.
async fn pause() {
    let mut paused = false;
    poll_fn(|context| {
        if std::mem::replace(&mut paused, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_call_of_a_careless_client_begins_when_it_was_not_given_up_meanwhile() {
        let calls = GivenUp::default();
        let mut context = Context::from_waker(Waker::noop());
        let mut begins_at_once = || {
            let mut call = pin!(calls.answer(async {}));
            let is_answered = call.as_mut().poll(&mut context).is_ready();
            assert!(is_answered || call.poll(&mut context).is_ready());
            is_answered
        };
        let give_up = |times: u32| {
            for _ in 0..times {
                let mut context = Context::from_waker(Waker::noop());
                let call = pin!(calls.answer(pending::<()>()));
                assert!(call.poll(&mut context).is_pending());
            }
        };
        give_up(GIVEN_UP_MAX - 1);
        assert!(begins_at_once());
        give_up(10 * GIVEN_UP_MAX);
        for _ in 0..=GIVEN_UP_MAX {
            assert!(!begins_at_once());
        }
        assert!(begins_at_once());
    }
}
