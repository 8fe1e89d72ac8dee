//! Limits the work for canceled calls (the HTTP/2 rapid reset attack). Canceling is cheap for the client and frees its
//! stream at once, so one connection could keep the server busy with any number of calls.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;

/// Number of canceled calls on a connection at which the server starts to throttle the connection. The limit leaves
/// room for ordinary clients, which cancel in bulk when they exit or when their timeouts fire together.
const CANCELED_MAX: u32 = 100;

/// The number of canceled calls on a connection, minus the number of completed calls. The count is capped at twice the
/// limit, so that throttling ends soon after a burst.
#[derive(Clone, Default)]
pub(super) struct CancelThrottle(Arc<AtomicU32>);

/// Tracks a call in progress. If the guard is dropped before the call has a response, the call counts as canceled.
struct CancelGuard<'c>(&'c CancelThrottle);

impl CancelThrottle {
    /// Runs a call. On a throttled connection, this function first yields once, so that a call that is already canceled
    /// never starts.
    pub(super) async fn run<T>(&self, call: impl Future<Output = T>) -> T {
        let running = CancelGuard(self);
        if self.0.load(Ordering::Relaxed) >= CANCELED_MAX {
            yield_once().await;
        }
        let response = call.await;
        std::mem::forget(running);
        self.count(|canceled| canceled.checked_sub(1));
        response
    }

    fn count(&self, change: impl Fn(u32) -> Option<u32>) {
        // An error only means that the count did not change.
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, change);
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        self.0
            .count(|canceled| (canceled < 2 * CANCELED_MAX).then_some(canceled + 1));
    }
}

/// Yields once, which lets hyper check whether the call was canceled and drop the call if so.
async fn yield_once() {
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
    fn throttled_connection_yields_before_starting_calls() {
        let calls = CancelThrottle::default();
        let mut context = Context::from_waker(Waker::noop());
        let mut starts_immediately = || {
            let mut call = pin!(calls.run(async {}));
            let is_ready = call.as_mut().poll(&mut context).is_ready();
            assert!(is_ready || call.poll(&mut context).is_ready());
            is_ready
        };
        let cancel = |times: u32| {
            for _ in 0..times {
                let mut context = Context::from_waker(Waker::noop());
                let call = pin!(calls.run(pending::<()>()));
                assert!(call.poll(&mut context).is_pending());
            }
        };
        cancel(CANCELED_MAX - 1);
        assert!(starts_immediately());
        cancel(10 * CANCELED_MAX);
        for _ in 0..=CANCELED_MAX {
            assert!(!starts_immediately());
        }
        assert!(starts_immediately());
    }
}
