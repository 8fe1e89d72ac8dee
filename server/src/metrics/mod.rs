//! Metrics for alerts and dashboards, under etcd's names.

mod calls;
mod catalog;
mod cells;
mod compaction;
mod durations;
mod exposition;
mod lease;
mod peer;
mod prefixes;
mod process;
mod requests;
mod watch;

pub(crate) use calls::code_name;
pub use calls::{CallMetrics, GrpcMetrics};
pub use catalog::{
    DiskMetrics, HealthEndpoint, Metrics, MvccMetrics, NetworkMetrics, OperationTimes,
    ServerMetrics,
};
pub use cells::{Cells, Counter};
pub use compaction::CompactionMetrics;
pub use durations::Durations;
pub use lease::LeaseMetrics;
pub(crate) use peer::InFlight;
pub use peer::PeerMetrics;
pub(crate) use prefixes::prefix_metrics;
pub use requests::{RequestKind, RequestMetrics};
pub use watch::WatchMetrics;
