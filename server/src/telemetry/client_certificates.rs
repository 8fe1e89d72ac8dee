//! The expiry of the certificates with which clients connect, whichever CA has issued them.
//!
//! A certificate replaces the earlier one with the same name from the same address. So a renewal shows at the next
//! connection, while a second host that has missed it stays visible.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::sys::clock;

/// Bounds the memory and the number of metrics. Beyond it, the certificates that expire last are dropped.
const CLIENTS_MAX: usize = 512;
/// The limit of X.509 for a common name.
const NAME_CHARS_MAX: usize = 64;
/// How long a client without a connection is remembered: longer than the pause of a daily job.
const RETENTION: Duration = Duration::from_secs(25 * 3600);

/// In Unix seconds. Ordered by expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Validity {
    pub(crate) not_after: i64,
    pub(crate) not_before: i64,
}

type Client = (String, Option<IpAddr>);

#[derive(Debug, Default)]
pub(crate) struct ClientCertificates(Mutex<HashMap<Client, Seen>>);

#[derive(Debug)]
struct Seen {
    validity: Validity,
    /// When the client was last known to have a connection.
    at: Instant,
    /// Each open connection holds a clone.
    connections: Arc<()>,
}

impl ClientCertificates {
    /// Records a handshake. The connection must keep the result while it is open.
    pub(crate) fn record(&self, name: &str, from: Option<IpAddr>, validity: Validity) -> Arc<()> {
        let client = (
            name.chars().take(NAME_CHARS_MAX).collect(),
            from.map(|ip| ip.to_canonical()),
        );
        let now = clock::monotonic();
        let mut clients = self.current(now);
        let connections = clients
            .get(&client)
            .map(|seen| seen.connections.clone())
            .unwrap_or_default();
        clients.insert(
            client,
            Seen {
                validity,
                at: now,
                connections: connections.clone(),
            },
        );
        if clients.len() > CLIENTS_MAX {
            let latest = clients
                .iter()
                .max_by_key(|(_, seen)| seen.validity)
                .map(|(client, _)| client.clone());
            clients.remove(&latest.expect("there are clients"));
        }
        connections
    }

    /// For each name, the certificate that expires first, and where it came from.
    pub(crate) fn earliest(&self, now: Instant) -> BTreeMap<String, (Validity, Option<IpAddr>)> {
        let mut earliest = BTreeMap::new();
        for ((name, from), seen) in self.current(now).iter() {
            let found = (seen.validity, *from);
            let entry = earliest.entry(name.clone()).or_insert(found);
            *entry = found.min(*entry);
        }
        earliest
    }

    fn current(&self, now: Instant) -> MutexGuard<'_, HashMap<Client, Seen>> {
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        clients.retain(|_, seen| {
            if Arc::strong_count(&seen.connections) > 1 {
                seen.at = now;
            }
            now.saturating_duration_since(seen.at) < RETENTION
        });
        clients
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(seen: &ClientCertificates, name: &str, host: u8, not_after: i64) -> Arc<()> {
        seen.record(
            name,
            Some([10, 0, 0, host].into()),
            Validity {
                not_after,
                not_before: 0,
            },
        )
    }

    #[test]
    fn name_has_the_expiry_of_the_host_that_has_not_renewed() {
        let seen = ClientCertificates::default();
        let expiry = |after| seen.earliest(clock::monotonic() + after)["app"].0.not_after;
        let _open = record(&seen, "app", 1, 10);
        record(&seen, "app", 2, 20);
        assert_eq!(expiry(Duration::ZERO), 10);
        record(&seen, "app", 1, 30);
        assert_eq!(expiry(Duration::ZERO), 20);
        assert_eq!(
            expiry(RETENTION),
            30,
            "the second host is gone, the first still connected"
        );
    }

    #[test]
    fn certificates_that_expire_last_are_dropped_at_the_limit() {
        let seen = ClientCertificates::default();
        for number in (0..1000).rev() {
            record(&seen, &number.to_string(), 1, number);
        }
        let earliest = seen.earliest(clock::monotonic());
        assert_eq!(earliest.len(), CLIENTS_MAX);
        assert!(earliest.contains_key("0") && !earliest.contains_key("999"));
    }
}
