//! Metrics of leases.

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::catalog::RegistryExt;
use super::sharded::Counter;

/// `etcd_debugging_lease_*`, and the expired leases.
#[derive(Debug)]
pub(crate) struct LeaseMetrics {
    /// Leases granted.
    pub granted: Counter,
    /// Leases revoked.
    pub revoked: Counter,
    /// Renewals.
    pub renewed: Counter,
    /// Leases that expired.
    pub expired: Counter,
    /// Granted TTLs in seconds.
    pub ttl: Histogram,
}

impl LeaseMetrics {
    pub(super) fn new(r: &mut Registry) -> LeaseMetrics {
        LeaseMetrics {
            granted: r.counter("etcd_debugging_lease_granted", "Leases granted"),
            revoked: r.counter("etcd_debugging_lease_revoked", "Leases revoked"),
            renewed: r.counter("etcd_debugging_lease_renewed", "Renewals of leases"),
            expired: r.counter("etcd_debugging_server_lease_expired", "Leases that expired"),
            ttl: r.add(
                "etcd_debugging_lease_ttl_total",
                "Granted TTLs in seconds",
                Histogram::new(exponential_buckets(1.0, 2.0, 24)),
            ),
        }
    }
}
