//! The expiry and the issuer of the certificates with which clients connect.
//!
//! A certificate replaces the earlier one with the same name from the same address. So a renewal shows at the next
//! connection, while a second host that has missed it stays visible. So does a process that keeps its connection.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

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
    /// The common name of the last certificate's CA.
    issuer: String,
    /// For the last certificate, and for others with an open connection. Each open connection holds a clone.
    connections: BTreeMap<(Validity, String), Arc<()>>,
}

impl Seen {
    /// The validity and the issuer of the certificate that expires first.
    fn earliest(&self) -> (Validity, &str) {
        let first = self.connections.keys().next();
        first.map_or((self.validity, &self.issuer), |(validity, issuer)| (*validity, issuer))
    }
}

/// What a restart keeps of a client. The time in which the member is down does not count as idle.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct StoredCertificate {
    name: String,
    address: Option<IpAddr>,
    issuer: String,
    not_before: i64,
    not_after: i64,
    idle_hours: u16,
}

fn is_open(connections: &Arc<()>) -> bool {
    Arc::strong_count(connections) > 1
}

impl ClientCertificates {
    /// Records a handshake. The connection must keep the result while it is open.
    pub(crate) fn record(&self, name: &str, from: Option<IpAddr>, issuer: &str, validity: Validity) -> Arc<()> {
        let issuer: String = issuer.chars().take(NAME_CHARS_MAX).collect();
        let client = (
            name.chars().take(NAME_CHARS_MAX).collect(),
            from.map(|ip| ip.to_canonical()),
        );
        let now = clock::monotonic();
        let mut clients = self.current(now);
        let mut connections = clients.remove(&client).map(|seen| seen.connections).unwrap_or_default();
        let connection = connections.entry((validity, issuer.clone())).or_default().clone();
        clients.insert(
            client,
            Seen {
                validity,
                at: now,
                issuer,
                connections,
            },
        );
        if clients.len() > CLIENTS_MAX {
            let latest = clients
                .iter()
                .max_by_key(|(_, seen)| seen.earliest().0)
                .map(|(client, _)| client.clone());
            clients.remove(&latest.expect("there are clients"));
        }
        connection
    }

    /// Each client with the CA of its last certificate, and with those of its older open connections, and whether it has
    /// an open connection with that CA.
    pub(crate) fn issuers(&self, now: Instant) -> Vec<(Client, String, bool)> {
        let clients = self.current(now);
        let all = clients.iter().flat_map(|(client, seen)| {
            let mut issuers = BTreeMap::<&String, bool>::new();
            for ((_, issuer), connections) in &seen.connections {
                *issuers.entry(issuer).or_default() |= is_open(connections);
            }
            issuers
                .into_iter()
                .map(|(issuer, is_open)| (client.clone(), issuer.clone(), is_open))
        });
        all.collect()
    }

    /// For each name, the certificate that expires first, and where it came from.
    pub(crate) fn earliest(&self, now: Instant) -> BTreeMap<String, (Validity, Option<IpAddr>)> {
        let mut earliest = BTreeMap::new();
        for ((name, from), seen) in self.current(now).iter() {
            let found = (seen.earliest().0, *from);
            let entry = earliest.entry(name.clone()).or_insert(found);
            *entry = found.min(*entry);
        }
        earliest
    }

    /// The certificate of each client that expires first, in a stable order.
    pub(crate) fn to_stored(&self, now: Instant) -> Vec<StoredCertificate> {
        let clients = self.current(now);
        let mut stored = Vec::from_iter(clients.iter().map(|((name, address), seen)| {
            let (validity, issuer) = seen.earliest();
            StoredCertificate {
                name: name.clone(),
                address: *address,
                issuer: issuer.to_owned(),
                not_before: validity.not_before,
                not_after: validity.not_after,
                idle_hours: (now.saturating_duration_since(seen.at).as_secs() / 3600) as u16,
            }
        }));
        stored.sort_unstable();
        stored
    }

    /// Adds the [`ClientCertificates::to_stored`] of an earlier process, except the clients that have connected since.
    pub(crate) fn resume(&self, stored: &[StoredCertificate], now: Instant) {
        let mut clients = self.current(now);
        for client in stored.iter().take(CLIENTS_MAX.saturating_sub(clients.len())) {
            let idle = Duration::from_hours(client.idle_hours.into());
            let validity = Validity {
                not_after: client.not_after,
                not_before: client.not_before,
            };
            clients.entry((client.name.clone(), client.address)).or_insert(Seen {
                validity,
                at: now.checked_sub(idle).unwrap_or(now),
                issuer: client.issuer.clone(),
                connections: BTreeMap::from([((validity, client.issuer.clone()), Arc::default())]),
            });
        }
    }

    fn current(&self, now: Instant) -> MutexGuard<'_, HashMap<Client, Seen>> {
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        clients.retain(|_, seen| {
            seen.connections.retain(|(validity, issuer), connections| {
                (*validity == seen.validity && *issuer == seen.issuer) || is_open(connections)
            });
            if seen.connections.values().any(is_open) {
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
            "ca",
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
        let open = record(&seen, "app", 1, 10);
        record(&seen, "app", 2, 20);
        assert_eq!(expiry(Duration::ZERO), 10);
        let _renewed = record(&seen, "app", 1, 30);
        assert_eq!(
            expiry(Duration::ZERO),
            10,
            "another process on that host still has the old one"
        );
        drop(open);
        assert_eq!(expiry(Duration::ZERO), 20);
        assert_eq!(
            expiry(RETENTION),
            30,
            "the second host is gone, the first still connected"
        );
    }

    #[test]
    fn earlier_issuer_is_reported_while_its_connection_is_open() {
        let seen = ClientCertificates::default();
        let connect = |issuer| {
            seen.record(
                "app",
                None,
                issuer,
                Validity {
                    not_after: 1,
                    not_before: 0,
                },
            )
        };
        let issuers = || {
            Vec::from_iter(
                seen.issuers(clock::monotonic())
                    .into_iter()
                    .map(|(_, issuer, is_open)| (issuer, is_open)),
            )
        };
        let old = connect("old");
        connect("new");
        assert_eq!(issuers(), [("new".to_owned(), false), ("old".to_owned(), true)]);
        drop(old);
        assert_eq!(issuers(), [("new".to_owned(), false)]);
    }

    #[test]
    fn restart_keeps_an_idle_client_for_the_rest_of_its_retention() {
        let (before, after) = (ClientCertificates::default(), ClientCertificates::default());
        record(&before, "idle", 1, 10);
        record(&before, "renewed", 1, 10);
        let stored = before.to_stored(clock::monotonic() + Duration::from_hours(20));

        let _open = record(&after, "renewed", 1, 30);
        let started = clock::monotonic();
        after.resume(&stored, started);
        let expiries = |hours| {
            let earliest = after.earliest(started + Duration::from_hours(hours));
            Vec::from_iter(earliest.into_values().map(|(validity, _)| validity.not_after))
        };
        assert_eq!(after.issuers(started).len(), 2);
        assert_eq!(expiries(4), [10, 30]);
        assert_eq!(expiries(5), [30]);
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
