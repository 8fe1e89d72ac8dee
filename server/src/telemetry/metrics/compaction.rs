//! Metrics of compactions: `etcd_debugging_mvcc_*_compaction_*`. Durations are in milliseconds, as in etcd.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::catalog::RegistryExt;
use super::sharded::Counter;

/// What compactions do, and how long they delay other work.
#[derive(Debug)]
pub(crate) struct CompactionMetrics {
    /// Records deleted.
    pub keys: Counter,
    /// When the last compaction ended, in seconds since 1970.
    pub last: Gauge,
    /// Duration of each step that deletes records.
    pub pause: Histogram,
    /// Duration of each whole compaction.
    pub total: Histogram,
    /// Duration of each step that compacts the index.
    pub index_pause: Histogram,
}

impl CompactionMetrics {
    pub(super) fn new(r: &mut Registry) -> CompactionMetrics {
        let from = |start, length| Histogram::new(exponential_buckets(start, 2.0, length));
        CompactionMetrics {
            keys: r.counter(
                "etcd_debugging_mvcc_db_compaction_keys",
                "Records deleted by compactions",
            ),
            last: r.gauge(
                "etcd_debugging_mvcc_db_compaction_last",
                "When the last compaction ended, in seconds since 1970; 0 if none has since the start",
            ),
            pause: r.add(
                "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
                "Time that a step of a compaction delayed other work",
                from(1.0, 13),
            ),
            total: r.add(
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "Time that a compaction took",
                from(100.0, 14),
            ),
            index_pause: r.add(
                "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
                "Time that a step of a compaction in the index delayed other work",
                from(0.5, 14),
            ),
        }
    }
}
