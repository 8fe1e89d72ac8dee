//! `holdfast_scrub_*`.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::catalog::RegistryExt;

#[derive(Debug)]
pub(crate) struct ScrubMetrics {
    pub damage: Gauge,
    pub differing_members: Gauge,
    pub last_success: Gauge,
    pub seconds: Counter<f64>,
}

impl ScrubMetrics {
    pub(super) fn new(r: &mut Registry) -> ScrubMetrics {
        ScrubMetrics {
            damage: r.gauge(
                "holdfast_scrub_damage",
                "1 if this member's data is damaged or differs from another member's",
            ),
            differing_members: r.gauge(
                "holdfast_scrub_differing_members",
                "Members that run etcd, and whose data differs from this member's",
            ),
            last_success: r.gauge(
                "holdfast_scrub_last_success_timestamp_seconds",
                "When a majority last confirmed all of this member's data; 0 if not since the start",
            ),
            seconds: r.add(
                "holdfast_scrub_seconds",
                "Time spent reading and hashing for scrubs",
                Counter::default(),
            ),
        }
    }
}
