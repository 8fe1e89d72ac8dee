//! Gathers a part of the report on its own thread.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::clock;
use crate::config::Spec;
use crate::diagnosis::observation::Observed;

/// The thread is detached, so that it can be abandoned: the client of the object store retries for minutes.
pub(super) struct Part<T> {
    value: mpsc::Receiver<T>,
    start_time: Instant,
}

impl<T: Send + 'static> Part<T> {
    pub(super) fn start(spec: &Spec, gather: impl FnOnce(&Spec) -> T + Send + 'static) -> Part<T> {
        let (sender, value) = mpsc::channel();
        let spec = spec.clone();
        std::thread::spawn(move || drop(sender.send(gather(&spec))));
        Part {
            value,
            start_time: clock::now(),
        }
    }

    /// For a part whose calls have short timeouts of their own.
    pub(super) fn wait(self) -> T {
        self.value.recv().expect("gathering does not panic")
    }
}

impl<T> Part<Observed<T>> {
    /// `limit` counts from the start. After it, the part is unknown.
    pub(super) fn wait_up_to(self, limit: Duration) -> Observed<T> {
        let value = self.value.recv_timeout(limit.saturating_sub(self.start_time.elapsed()));
        value.unwrap_or_else(|_| Err(format!("no response within {} s", limit.as_secs_f32())))
    }
}
