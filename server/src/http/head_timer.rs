//! The timeout for the head of an HTTP/1 request. The timeout starts at the first byte of the head, so an idle
//! connection may wait for its next request indefinitely.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};

/// The number of bytes received on a connection.
#[derive(Clone, Default)]
pub(super) struct ReceivedBytes(Arc<AtomicU64>);

impl ReceivedBytes {
    pub(super) fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A timer whose sleeps start only when the next byte is received. hyper requests a sleep when it starts waiting for a
/// request head, and polls the sleep after each read.
pub(super) struct HeadTimer(pub(super) ReceivedBytes);

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(HeadSleep {
            received: self.0.clone(),
            received_before: self.0.bytes(),
            duration,
            running: None,
        })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }

    fn now(&self) -> Instant {
        crate::sys::clock::monotonic()
    }
}

struct HeadSleep {
    received: ReceivedBytes,
    received_before: u64,
    duration: Duration,
    running: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Sleep for HeadSleep {}

impl Future for HeadSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.running.is_none() && self.received.bytes() == self.received_before {
            // No waker is registered here, because the socket wakes the task when the next byte arrives.
            return Poll::Pending;
        }
        let duration = self.duration;
        let running = self
            .running
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(duration)));
        running.as_mut().poll(context)
    }
}
