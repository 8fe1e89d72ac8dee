//! The host metrics for node exporter: backups, certificates, drift, checks.
//!
//! [`collect()`] reads what other commands have recorded. If one part of that data cannot be read, the failure is
//! reported and the other parts are still collected.

pub(crate) mod collect;
mod exposition;

pub(crate) use collect::{CollectedMetrics, MetricSources, ObservedState, collect, may_name_prefixes};
#[cfg(test)]
pub(crate) use exposition::METRICS;
