//! The calls that a member has denied, and the TLS handshakes of clients that have failed.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::holdfastpb::RefusedClient;
use rustls::Error::{AlertReceived, InvalidCertificate, NoCertificatesPresented};

/// Bounds the memory. Beyond it, the series that has paused for the longest time is dropped.
const SERIES_MAX: usize = 256;
/// Clients choose their names and keys, and must not fill the memory or the log with them.
const NAME_CHARS_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 200;
/// After a longer pause, a new series begins. Clients that back off retry sooner.
const PAUSE_MAX: Duration = Duration::from_mins(5);
/// A longer pause ends a run of refusals.
const RUN_PAUSE_MAX: Duration = Duration::from_secs(15);
/// A run with fewer refusals, or a shorter one, may be one mistake and its retries.
const RUN_COUNT_MIN: u64 = 5;
const RUN_SPAN_MIN: Duration = Duration::from_secs(10);
/// How many pauses between runs show that a client retries slowly.
const PAUSES: usize = 4;
const RETENTION: Duration = Duration::from_hours(1);
/// One user gets no more lines than this, so that it cannot use up the log's limit for the others.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// What a permission check has found, for the end of the call.
#[derive(Debug)]
pub(crate) struct Denial {
    user: String,
    /// Empty if the call lacks a role, or the keys of a lease.
    keys: String,
}

impl Denial {
    pub(crate) fn of_call(user: &str) -> Denial {
        Denial {
            user: shortened(user),
            keys: String::new(),
        }
    }

    /// `key` and `end` are those of a request.
    pub(crate) fn of_keys(user: &str, key: &[u8], end: &[u8]) -> Denial {
        let [key, end] = [key, end].map(|bytes| &bytes[..bytes.len().min(KEY_BYTES_MAX)]);
        Denial {
            keys: describe_range(key, end),
            ..Denial::of_call(user)
        }
    }
}

pub(crate) fn describe_range(key: &[u8], end: &[u8]) -> String {
    if end.is_empty() {
        return key.escape_ascii().to_string();
    }
    format!("[{}, {})", key.escape_ascii(), end.escape_ascii())
}

fn shortened(name: &str) -> String {
    name.chars().take(NAME_CHARS_MAX).collect()
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    name: String,
    /// Only for handshakes, because anybody can claim a name in a certificate.
    address: Option<IpAddr>,
    is_about_certificates: bool,
}

#[derive(Debug)]
struct Series {
    address: Option<IpAddr>,
    last_text: String,
    count: u64,
    last: Instant,
    run_start: Instant,
    run_count: u64,
    /// The last pauses between runs.
    pauses: VecDeque<Duration>,
    logged: Option<Instant>,
}

impl Series {
    fn new(now: Instant) -> Series {
        Series {
            address: None,
            last_text: String::new(),
            count: 0,
            last: now,
            run_start: now,
            run_count: 0,
            pauses: VecDeque::new(),
            logged: None,
        }
    }

    fn add(&mut self, now: Instant) {
        if now - self.last > RUN_PAUSE_MAX {
            self.pauses.push_front(now - self.last);
            self.pauses.truncate(PAUSES);
            (self.run_start, self.run_count) = (now, 0);
        }
        self.last = now.max(self.last);
        self.count += 1;
        self.run_count += 1;
    }

    /// Whether a long run continues, or the runs return at their usual interval. One late mistake is neither.
    fn is_ongoing(&self, now: Instant) -> bool {
        let is_long_run = self.run_count >= RUN_COUNT_MIN && self.last - self.run_start >= RUN_SPAN_MIN;
        if is_long_run && now - self.last <= RUN_PAUSE_MAX {
            return true;
        }
        if self.pauses.len() < PAUSES {
            return false;
        }

        let mut pauses = Vec::from(self.pauses.clone());
        pauses.sort();
        self.pauses[0].max(now - self.last) <= 2 * pauses[PAUSES / 2]
    }
}

#[derive(Debug, Default)]
pub(crate) struct RefusedClients(Mutex<BTreeMap<Client, Series>>);

impl RefusedClients {
    /// Counts and logs a denied call. `call` is the name of its method.
    pub(crate) fn deny(&self, denial: &Denial, call: &str, from: Option<SocketAddr>, now: Instant) {
        let Denial { user, keys } = denial;
        // For `etcdctl endpoint health`, a denial is the proof of health.
        if call == "Range" && keys == "health" {
            return;
        }

        let text = format!("{call} {keys}").trim_end().to_owned();
        let client = Client {
            name: user.clone(),
            address: None,
            is_about_certificates: false,
        };
        if let Some(count) = self.count(client, from, text, now) {
            let from = from.map(|from| from.to_string());
            tracing::warn!(
                user,
                call,
                range = keys,
                "remote-addr" = from,
                count,
                "denied a request"
            );
        }
    }

    /// Counts a failed handshake. `name` is that of the client's certificate, if it has shown one.
    pub(crate) fn reject(&self, name: &str, from: SocketAddr, error: &io::Error, now: Instant) {
        let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref());
        let client = Client {
            name: shortened(name),
            address: Some(from.ip().to_canonical()),
            is_about_certificates: !name.is_empty()
                || matches!(
                    of_tls,
                    Some(AlertReceived(_) | InvalidCertificate(_) | NoCertificatesPresented)
                ),
        };
        self.count(client, Some(from), certificates::describe_handshake_error(error), now);
    }

    /// Returns the length of the series if it is time to log it.
    fn count(&self, client: Client, from: Option<SocketAddr>, text: String, now: Instant) -> Option<u64> {
        let mut all = self.lock();
        if all.len() >= SERIES_MAX && !all.contains_key(&client) {
            // A scan from many addresses must not displace the denials of users.
            let rank = |(client, series): &(&Client, &Series)| (client.address.is_none(), series.last);
            let oldest = all.iter().min_by_key(rank)?.0.clone();
            all.remove(&oldest);
        }

        let earlier = all.remove(&client).filter(|series| now - series.last <= PAUSE_MAX);
        let series = all.entry(client).or_insert(earlier.unwrap_or_else(|| Series::new(now)));
        series.add(now);
        (series.address, series.last_text) = (from.map(|from| from.ip().to_canonical()), text);

        if series.logged.is_some_and(|logged| now - logged < LOG_INTERVAL) {
            return None;
        }
        series.logged = Some(now);
        Some(series.count)
    }

    pub(crate) fn report(&self, now: Instant) -> Vec<RefusedClient> {
        let mut all = self.lock();
        all.retain(|_, series| now - series.last < RETENTION);
        let report = |(client, series): (&Client, &Series)| RefusedClient {
            name: client.name.clone(),
            address: series.address.map(|address| address.to_string()).unwrap_or_default(),
            is_handshake: client.address.is_some(),
            is_about_certificates: client.is_about_certificates,
            last: series.last_text.clone(),
            count: series.count,
            age_seconds: (now - series.last).as_secs(),
            is_ongoing: series.is_ongoing(now),
        };
        all.iter().map(report).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Client, Series>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock;

    #[test]
    fn series_ends_with_a_long_pause_and_outlasts_a_scan() {
        let (refused, start) = (RefusedClients::default(), clock::monotonic());
        let at = |second| start + Duration::from_secs(second);
        let deny = |second| refused.deny(&Denial::of_keys("web", b"/a", b"/b"), "Range", None, at(second));
        let report = |second| {
            let of_user = refused.report(at(second)).into_iter().find(|it| !it.is_handshake)?;
            assert_eq!(of_user.last, "Range [/a, /b)");
            Some([of_user.count, of_user.age_seconds])
        };

        [0, 10, 40, 40].into_iter().for_each(deny);
        for host in 0..1000_u32 {
            refused.reject(
                "",
                (IpAddr::V4(host.into()), 1).into(),
                &io::Error::other("junk"),
                at(41),
            );
        }
        assert_eq!(report(45), Some([4, 5]));
        assert_eq!(refused.report(at(45)).len(), SERIES_MAX);

        deny(1000);
        assert_eq!(report(1000), Some([1, 0]));
        assert_eq!(report(5000), None);
    }

    #[test]
    fn refusals_are_ongoing_only_while_they_keep_coming() {
        let start = clock::monotonic();
        let is_ongoing = |seconds: &[u64], now: u64| {
            let at = |second| start + Duration::from_secs(second);
            let mut series = Series::new(at(seconds[0]));
            for second in seconds {
                series.add(at(*second));
            }
            series.is_ongoing(at(now))
        };
        assert!(is_ongoing(&[0, 3, 6, 9, 12], 20));
        assert!(!is_ongoing(&[0, 3, 6, 9, 12], 30), "they have ended");
        assert!(!is_ongoing(&[0, 0, 1, 1, 2, 2], 2), "one mistake and its retries");
        assert!(!is_ongoing(&[0, 3, 6, 9, 12, 100, 100, 101], 101), "a later mistake");
        assert!(is_ongoing(&[0, 200, 203, 206, 209, 212], 212), "after a mistake");
        assert!(is_ongoing(&[0, 60, 120, 180, 240], 310), "a slow retry");
        assert!(!is_ongoing(&[0, 60, 120, 180, 240], 370), "that has ended");
        assert!(!is_ongoing(&[0, 60, 120, 180, 240, 500], 500), "a mistake after that");
    }

    #[test]
    fn probe_without_tls_is_counted_apart() {
        let (refused, now) = (RefusedClients::default(), clock::monotonic());
        let junk = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
        for error in [junk.clone(), junk, NoCertificatesPresented] {
            refused.reject("", ([10, 0, 0, 7], 1).into(), &io::Error::other(error), now);
        }
        let report = refused.report(now);
        let counts = Vec::from_iter(report.iter().map(|it| (it.is_about_certificates, it.count)));
        assert_eq!(counts, [(false, 2), (true, 1)]);
    }
}
