//! Which peer URLs have failed. Streams and requests share this, so that each learns from the failures of the other.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::sys::clock;

/// Far more URLs than a cluster has. At the limit, those of former members are forgotten together with all others.
const URLS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct UrlHealth(Mutex<HashMap<String, LastFailure>>);

#[derive(Debug)]
struct LastFailure {
    at: Instant,
    has_worked_since: bool,
}

impl UrlHealth {
    /// The URLs of one member in the order in which to try them: those that work, and then the one whose failure is
    /// oldest.
    pub(super) fn ordered(&self, urls: &[String]) -> Vec<String> {
        let failures = self.lock();
        let mut urls = urls.to_vec();
        urls.sort_by_key(|url| match failures.get(url) {
            Some(failure) if failure.has_worked_since => (false, None),
            // A URL without a failure may never have been tried.
            failure => (true, failure.map(|it| it.at)),
        });
        urls
    }

    pub(super) fn record_success(&self, url: &str) {
        if let Some(failure) = self.lock().get_mut(url) {
            failure.has_worked_since = true;
        }
    }

    pub(super) fn record_failure(&self, url: &str) {
        let mut failures = self.lock();
        if failures.len() >= URLS_MAX {
            failures.clear();
        }
        let failure = LastFailure {
            at: clock::monotonic(),
            has_worked_since: false,
        };
        failures.insert(url.to_owned(), failure);
    }

    /// Whether a connection that has been idle since that time may be used. After a failure it is probably dead too,
    /// and finding that out would cost a request its timeout.
    pub(super) fn allows_reuse(&self, url: &str, idle_since: Instant) -> bool {
        self.lock().get(url).is_none_or(|failure| failure.at < idle_since)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, LastFailure>> {
        // Each change is a single step, so a poisoned lock can be used.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn url_that_last_worked_is_first_and_failed_ones_take_turns() {
        let (health, urls) = (UrlHealth::default(), ["a", "b", "c"].map(String::from));
        assert_eq!(health.ordered(&urls), ["a", "b", "c"]);
        health.record_failure("a");
        assert_eq!(health.ordered(&urls), ["b", "c", "a"]);
        health.record_failure("b");
        assert_eq!(health.ordered(&urls), ["c", "a", "b"]);
        health.record_success("b");
        assert_eq!(health.ordered(&urls), ["b", "c", "a"]);
    }

    #[test]
    fn connections_from_before_a_failure_are_not_reused() {
        let (health, before) = (UrlHealth::default(), clock::monotonic());
        health.record_failure("a");
        health.record_success("a");
        assert!(!health.allows_reuse("a", before));
        assert!(health.allows_reuse("a", clock::monotonic() + Duration::from_millis(1)));
        assert!(health.allows_reuse("b", before));
    }
}
