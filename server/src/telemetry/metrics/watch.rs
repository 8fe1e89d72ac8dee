//! Metrics of watchers.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::catalog::RegistryExt;
use super::sharded::Counter;

/// Metrics for watch streams, watchers and the events sent to them, under etcd's metric names.
#[derive(Debug)]
pub(crate) struct WatchMetrics {
    /// Open streams.
    pub streams: Gauge,
    /// Watchers on all streams.
    pub watchers: Gauge,
    /// Unsynced watchers, which are served from history.
    pub slow: Gauge,
    /// Events passed to streams, counted once per watcher.
    pub events: Counter,
    /// Seconds to encode and send events.
    pub send_events: Histogram,
    /// Seconds to encode and send events, divided by the number of events.
    pub send_per_event: Histogram,
    /// Seconds to process a client's request and respond.
    pub send_control: Histogram,
    /// Seconds to send progress notifications.
    pub send_progress: Histogram,
}

impl WatchMetrics {
    pub(super) fn new(r: &mut Registry) -> WatchMetrics {
        let loops = |r: &mut Registry, name: &str, help| {
            let name = format!("etcd_debugging_server_watch_send_loop_{name}_seconds");
            r.add(&name, help, Histogram::new(exponential_buckets(0.001, 2.0, 14)))
        };
        // This metric is always 0. It exists because dashboards for etcd expect it.
        let _: Gauge = r.gauge(
            "etcd_debugging_mvcc_pending_events_total",
            "Always 0; exists for dashboards that were made for etcd",
        );
        WatchMetrics {
            send_events: loops(r, "watch_stream_duration", "Time to send events"),
            send_per_event: loops(
                r,
                "watch_stream_duration_per_event",
                "Time to send events, divided by their number",
            ),
            send_control: loops(
                r,
                "control_stream_duration",
                "Time to serve a request on a watch stream",
            ),
            send_progress: loops(r, "progress_duration", "Time to send progress notifications"),
            streams: r.gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams"),
            watchers: r.gauge("etcd_debugging_mvcc_watcher_total", "Watchers"),
            slow: r.gauge(
                "etcd_debugging_mvcc_slow_watcher_total",
                "Unsynced watchers, which are served from history",
            ),
            events: r.counter("etcd_debugging_mvcc_events", "Events sent by this member"),
        }
    }
}
