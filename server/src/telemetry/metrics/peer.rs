//! Metrics of the connections between members.

use std::time::Duration;

use consensus::NodeId;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::catalog::{Labels, RegistryExt};
use super::sharded::Counter;

type Histograms = Family<Labels, Histogram, fn() -> Histogram>;

/// `etcd_network_*` between members.
#[derive(Debug)]
pub(crate) struct PeerMetrics {
    known: Family<Labels, Gauge>,
    active: Family<Labels, Gauge>,
    disconnected: Family<Labels, Counter>,
    sent_bytes: Family<Labels, Counter>,
    received_bytes: Family<Labels, Counter>,
    sent_failures: Family<Labels, Counter>,
    received_failures: Family<Labels, Counter>,
    round_trip: Histograms,
    snapshot_sends_in_flight: Family<Labels, Gauge>,
    snapshots_sent: Family<Labels, Counter>,
    snapshot_send_failures: Family<Labels, Counter>,
    snapshot_send_duration: Histograms,
    snapshot_receives_in_flight: Family<Labels, Gauge>,
    snapshots_received: Family<Labels, Counter>,
    snapshot_receive_failures: Family<Labels, Counter>,
    snapshot_receive_duration: Histograms,
}

fn round_trip_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 16))
}

fn transfer_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.1, 2.0, 10))
}

/// Registers a counter under etcd's name, and also with the suffix `_total`, which earlier releases gave it.
/// prometheus-client has a debug assertion against that suffix; our profiles compile it without debug assertions.
fn with_total_alias(registry: &mut Registry, name: &str, help: &str) -> Family<Labels, Counter> {
    let family = registry.family::<Counter>(name, help);
    registry.add(&format!("{name}_total"), &format!("An alias of {name}"), family)
}

impl PeerMetrics {
    pub(super) fn new(r: &mut Registry) -> PeerMetrics {
        PeerMetrics {
            known: r.family("etcd_network_known_peers", "Members of the cluster, including this one"),
            active: r.family("etcd_network_active_peers", "Members with an active connection"),
            disconnected: r.family("etcd_network_disconnected_peers", "Members whose connection was lost"),
            sent_bytes: r.family("etcd_network_peer_sent_bytes", "Bytes sent to members"),
            received_bytes: r.family("etcd_network_peer_received_bytes", "Bytes received from members"),
            sent_failures: r.family(
                "etcd_network_peer_sent_failures",
                "Messages to members that could not be sent",
            ),
            received_failures: r.family("etcd_network_peer_received_failures", "Malformed messages from members"),
            round_trip: r.add(
                "etcd_network_peer_round_trip_time_seconds",
                "Round-trip time to a member",
                Histograms::new_with_constructor(round_trip_histogram),
            ),
            snapshot_sends_in_flight: r.family(
                "etcd_network_snapshot_send_inflights_total",
                "Snapshots being sent to members",
            ),
            snapshots_sent: with_total_alias(
                r,
                "etcd_network_snapshot_send_success",
                "Snapshots delivered to members",
            ),
            snapshot_send_failures: with_total_alias(
                r,
                "etcd_network_snapshot_send_failures",
                "Snapshots that could not be delivered to members",
            ),
            snapshot_send_duration: r.add(
                "etcd_network_snapshot_send_total_duration_seconds",
                "Time to send a snapshot",
                Histograms::new_with_constructor(transfer_histogram),
            ),
            snapshot_receives_in_flight: r.family(
                "etcd_network_snapshot_receive_inflights_total",
                "Snapshots being received",
            ),
            snapshots_received: with_total_alias(r, "etcd_network_snapshot_receive_success", "Snapshots received"),
            snapshot_receive_failures: with_total_alias(
                r,
                "etcd_network_snapshot_receive_failures",
                "Snapshots that could not be received",
            ),
            snapshot_receive_duration: r.add(
                "etcd_network_snapshot_receive_total_duration_seconds",
                "Time to receive a snapshot",
                Histograms::new_with_constructor(transfer_histogram),
            ),
        }
    }

    /// Records whether `remote` belongs to the cluster.
    pub(crate) fn set_known(&self, local: NodeId, remote: NodeId, is_known: bool) {
        let gauge = self.known.get_or_create(&pair_labels(local, remote));
        gauge.set(i64::from(is_known));
    }

    /// Records whether messages from `remote` are being received.
    pub(crate) fn set_active(&self, local: NodeId, remote: NodeId, is_active: bool) {
        let labels = pair_labels(local, remote);
        let gauge = self.active.get_or_create(&labels);
        gauge.set(i64::from(is_active));
        if !is_active {
            self.disconnected.get_or_create(&labels).inc();
        }
    }

    /// The counter of the bytes sent to a member. A stream keeps it, because the lookup costs as much as a heartbeat.
    pub(crate) fn sent_bytes(&self, to: NodeId) -> Counter {
        self.sent_bytes.get_or_create_owned(&peer_label("To", to))
    }

    pub(crate) fn received_bytes(&self, from: NodeId) -> Counter {
        self.received_bytes.get_or_create_owned(&peer_label("From", from))
    }

    pub(crate) fn record_send_failure(&self, to: NodeId) {
        self.sent_failures.get_or_create(&peer_label("To", to)).inc();
    }

    pub(crate) fn record_malformed(&self, from: NodeId) {
        self.received_failures.get_or_create(&peer_label("From", from)).inc();
    }

    pub(crate) fn record_round_trip(&self, to: NodeId, took: Duration) {
        observe(&self.round_trip, &peer_label("To", to), took);
    }

    /// Counts an outgoing snapshot as in flight until the returned guard is dropped.
    pub(crate) fn start_snapshot_send(&self, to: NodeId) -> InFlightGuard {
        InFlightGuard::new(&self.snapshot_sends_in_flight, &peer_label("To", to))
    }

    pub(crate) fn record_snapshot_sent(&self, to: NodeId, success: bool, took: Duration) {
        let counters = if success {
            &self.snapshots_sent
        } else {
            &self.snapshot_send_failures
        };
        counters.get_or_create(&peer_label("To", to)).inc();
        if success {
            observe(&self.snapshot_send_duration, &peer_label("To", to), took);
        }
    }

    /// Counts an incoming snapshot as in flight until the returned guard is dropped.
    pub(crate) fn start_snapshot_receive(&self, from: NodeId) -> InFlightGuard {
        InFlightGuard::new(&self.snapshot_receives_in_flight, &peer_label("From", from))
    }

    pub(crate) fn record_snapshot_received(&self, from: NodeId, success: bool, took: Duration) {
        let counters = if success {
            &self.snapshots_received
        } else {
            &self.snapshot_receive_failures
        };
        counters.get_or_create(&peer_label("From", from)).inc();
        if success {
            observe(&self.snapshot_receive_duration, &peer_label("From", from), took);
        }
    }
}

/// A guard that keeps an in-flight gauge incremented until the guard is dropped.
pub(crate) struct InFlightGuard(Gauge);

impl InFlightGuard {
    fn new(gauges: &Family<Labels, Gauge>, labels: &Labels) -> InFlightGuard {
        let gauge = gauges.get_or_create(labels).clone();
        gauge.inc();
        InFlightGuard(gauge)
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

fn observe(histograms: &Histograms, labels: &Labels, took: Duration) {
    histograms.get_or_create(labels).observe(took.as_secs_f64());
}

fn pair_labels(local: NodeId, remote: NodeId) -> Labels {
    vec![("Local", local.to_string()), ("Remote", remote.to_string())]
}

fn peer_label(label: &'static str, id: NodeId) -> Labels {
    vec![(label, id.to_string())]
}
