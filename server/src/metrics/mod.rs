//! Metrics for alerts and dashboards, under etcd's names.

mod calls;
mod catalog;
mod compaction;
mod durations;
mod exposition;
mod lease;
mod peer;
mod prefixes;
mod process;
mod requests;
mod sharded;
mod watch;

pub(crate) use calls::code_name;
pub use calls::{CallMetrics, GrpcMetrics};
pub use catalog::{
    DiskMetrics, HealthEndpoint, Metrics, MvccMetrics, NetworkMetrics, OperationDurations,
    ServerMetrics,
};
pub use compaction::CompactionMetrics;
pub use durations::DurationHistogram;
pub use lease::LeaseMetrics;
pub(crate) use peer::InFlightGuard;
pub use peer::PeerMetrics;
pub(crate) use prefixes::prefix_metrics;
pub use requests::{RequestKind, RequestMetrics};
pub use sharded::{Counter, Sharded};
pub use watch::WatchMetrics;
