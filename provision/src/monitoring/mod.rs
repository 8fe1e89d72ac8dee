//! The host metrics for node exporter: backups, certificates, drift, checks.
//!
//! [`collect()`] reads what other commands have recorded. A part that cannot be read is reported as such and does not
//! affect the others.

mod certificates;
mod collect;
mod exposition;

pub(crate) use certificates::first_to_expire;
pub(crate) use collect::{CollectedMetrics, Drift, MetricSources, ObservedState, collect};
#[cfg(test)]
pub(crate) use exposition::METRICS;
