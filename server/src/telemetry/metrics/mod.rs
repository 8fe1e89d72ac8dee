//! Metrics for alerts and dashboards, under etcd's names.

mod calls;
mod catalog;
mod client_certificates;
mod compaction;
mod config;
mod durations;
mod exposition;
mod lease;
mod peer;
mod prefixes;
mod process;
#[cfg(test)]
mod reference_tests;
mod requests;
mod scrub;
mod sharded;
mod watch;

pub(crate) use calls::{CallMetrics, code_name};
pub(crate) use catalog::{HealthEndpoint, Metrics, MvccMetrics, StreamApi};
pub(crate) use peer::{InFlightGuard, PeerMetrics};
pub(crate) use prefixes::prefix_metrics;
pub(crate) use requests::{RequestKind, RequestMetrics};
pub(crate) use sharded::Counter;
