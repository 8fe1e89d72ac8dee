//! Metrics of the connections between members.

use std::time::Duration;

use consensus::NodeId;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::catalog::{Labels, add};
use super::cells::Counter;

type Histograms = Family<Labels, Histogram, fn() -> Histogram>;

/// `etcd_network_*` between members.
#[derive(Debug)]
pub struct PeerMetrics {
    known: Family<Labels, Gauge>,
    active: Family<Labels, Gauge>,
    disconnected: Family<Labels, Counter>,
    sent_bytes: Family<Labels, Counter>,
    received_bytes: Family<Labels, Counter>,
    sent_failures: Family<Labels, Counter>,
    received_failures: Family<Labels, Counter>,
    round_trip: Histograms,
    snapshots_being_sent: Family<Labels, Gauge>,
    snapshots_sent: Family<Labels, Counter>,
    snapshots_not_sent: Family<Labels, Counter>,
    snapshot_send_duration: Histograms,
    snapshots_being_received: Family<Labels, Gauge>,
    snapshots_received: Family<Labels, Counter>,
    snapshots_not_received: Family<Labels, Counter>,
    snapshot_receive_duration: Histograms,
}

fn round_trips() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 16))
}

fn transfers() -> Histogram {
    Histogram::new(exponential_buckets(0.1, 2.0, 10))
}

impl PeerMetrics {
    pub(super) fn new(r: &mut Registry) -> PeerMetrics {
        PeerMetrics {
            known: add(
                r,
                "etcd_network_known_peers",
                "Members of the cluster, including this one",
                Family::default(),
            ),
            active: add(
                r,
                "etcd_network_active_peers",
                "Members with an active connection",
                Family::default(),
            ),
            disconnected: add(
                r,
                "etcd_network_disconnected_peers",
                "Members whose connection was lost",
                Family::default(),
            ),
            sent_bytes: add(
                r,
                "etcd_network_peer_sent_bytes",
                "Bytes sent to members",
                Family::default(),
            ),
            received_bytes: add(
                r,
                "etcd_network_peer_received_bytes",
                "Bytes received from members",
                Family::default(),
            ),
            sent_failures: add(
                r,
                "etcd_network_peer_sent_failures",
                "Messages to members that could not be sent",
                Family::default(),
            ),
            received_failures: add(
                r,
                "etcd_network_peer_received_failures",
                "Malformed messages from members",
                Family::default(),
            ),
            round_trip: add(
                r,
                "etcd_network_peer_round_trip_time_seconds",
                "Round-trip time to a member",
                Family::new_with_constructor(round_trips as fn() -> Histogram),
            ),
            snapshots_being_sent: add(
                r,
                "etcd_network_snapshot_send_inflights_total",
                "Snapshots being sent to members",
                Family::default(),
            ),
            snapshots_sent: add(
                r,
                "etcd_network_snapshot_send_success",
                "Snapshots delivered to members",
                Family::default(),
            ),
            snapshots_not_sent: add(
                r,
                "etcd_network_snapshot_send_failures",
                "Snapshots that could not be delivered to members",
                Family::default(),
            ),
            snapshot_send_duration: add(
                r,
                "etcd_network_snapshot_send_total_duration_seconds",
                "Time to send a snapshot",
                Family::new_with_constructor(transfers as fn() -> Histogram),
            ),
            snapshots_being_received: add(
                r,
                "etcd_network_snapshot_receive_inflights_total",
                "Snapshots being received",
                Family::default(),
            ),
            snapshots_received: add(
                r,
                "etcd_network_snapshot_receive_success",
                "Snapshots received",
                Family::default(),
            ),
            snapshots_not_received: add(
                r,
                "etcd_network_snapshot_receive_failures",
                "Snapshots that could not be received",
                Family::default(),
            ),
            snapshot_receive_duration: add(
                r,
                "etcd_network_snapshot_receive_total_duration_seconds",
                "Time to receive a snapshot",
                Family::new_with_constructor(transfers as fn() -> Histogram),
            ),
        }
    }

    /// Records whether `remote` belongs to the cluster.
    pub(crate) fn set_known(&self, local: NodeId, remote: NodeId, is_known: bool) {
        let gauge = self.known.get_or_create(&between(local, remote));
        gauge.set(i64::from(is_known));
    }

    /// Records whether messages from `remote` are being received.
    pub(crate) fn set_active(&self, local: NodeId, remote: NodeId, is_active: bool) {
        let labels = between(local, remote);
        let gauge = self.active.get_or_create(&labels);
        gauge.set(i64::from(is_active));
        if !is_active {
            self.disconnected.get_or_create(&labels).inc();
        }
    }

    pub(crate) fn sent(&self, to: NodeId, bytes: usize) {
        let counter = self.sent_bytes.get_or_create(&of("To", to));
        counter.inc_by(bytes as u64);
    }

    pub(crate) fn received(&self, from: NodeId, bytes: usize) {
        let counter = self.received_bytes.get_or_create(&of("From", from));
        counter.inc_by(bytes as u64);
    }

    pub(crate) fn lost(&self, to: NodeId) {
        self.sent_failures.get_or_create(&of("To", to)).inc();
    }

    pub(crate) fn malformed(&self, from: NodeId) {
        self.received_failures
            .get_or_create(&of("From", from))
            .inc();
    }

    pub(crate) fn round_trip(&self, to: NodeId, took: Duration) {
        let histogram = self.round_trip.get_or_create(&of("To", to));
        histogram.observe(took.as_secs_f64());
    }

    /// Counts a snapshot as in flight until the result is dropped.
    pub(crate) fn snapshot_send_begins(&self, to: NodeId) -> InFlight {
        InFlight::of(&self.snapshots_being_sent, &of("To", to))
    }

    pub(crate) fn snapshot_sent(&self, to: NodeId, success: bool, took: Duration) {
        let counters = match success {
            true => &self.snapshots_sent,
            false => &self.snapshots_not_sent,
        };
        counters.get_or_create(&of("To", to)).inc();
        let histogram = self.snapshot_send_duration.get_or_create(&of("To", to));
        histogram.observe(took.as_secs_f64());
    }

    /// Counts a snapshot as in flight until the result is dropped.
    pub(crate) fn snapshot_receive_begins(&self, from: NodeId) -> InFlight {
        InFlight::of(&self.snapshots_being_received, &of("From", from))
    }

    pub(crate) fn snapshot_received(&self, from: NodeId, success: bool, took: Duration) {
        let counters = match success {
            true => &self.snapshots_received,
            false => &self.snapshots_not_received,
        };
        counters.get_or_create(&of("From", from)).inc();
        let histogram = self
            .snapshot_receive_duration
            .get_or_create(&of("From", from));
        histogram.observe(took.as_secs_f64());
    }
}

/// Increments an in-flight gauge until it is dropped.
pub(crate) struct InFlight(Gauge);

impl InFlight {
    fn of(gauges: &Family<Labels, Gauge>, labels: &Labels) -> InFlight {
        let gauge = gauges.get_or_create(labels).clone();
        gauge.inc();
        InFlight(gauge)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

fn between(local: NodeId, remote: NodeId) -> Labels {
    vec![("Local", local.to_string()), ("Remote", remote.to_string())]
}

fn of(label: &'static str, id: NodeId) -> Labels {
    vec![(label, id.to_string())]
}
