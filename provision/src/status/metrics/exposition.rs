//! Prometheus' text format for the text-file collector of node exporter, which does not allow timestamps.
//!
//! `prometheus-client` writes OpenMetrics. For gauges, that format differs only in its last line, `# EOF`, which is
//! omitted here.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// All host metrics with their help texts. All are gauges; times are in seconds since 1970.
pub(crate) const METRICS: &[(&str, &str)] = &[
    ("holdfast_alarm_active", "Whether the alarm is raised in the cluster"),
    (
        "holdfast_archive_behind_seconds",
        "How long entries have been missing in the log archive",
    ),
    (
        "holdfast_archive_last_run_seconds",
        "When this host last looked at the log archive",
    ),
    (
        "holdfast_backup_deferred_runs",
        "Deferred backup runs since the last run that was not deferred",
    ),
    (
        "holdfast_backup_last_run_seconds",
        "When the last backup run ended, successful or not",
    ),
    (
        "holdfast_backup_last_success_seconds",
        "When the newest backup was started",
    ),
    (
        "holdfast_backup_result",
        "Exit code of the last backup run that was not deferred; 0 is success",
    ),
    (
        "holdfast_backup_revision",
        "Lowest possible revision of the newest backup",
    ),
    ("holdfast_backup_size_bytes", "Size of the newest backup"),
    (
        "holdfast_backup_verified",
        "Whether the newest backup was verified and still has the same size",
    ),
    ("holdfast_backups", "Complete backups in the directory"),
    (
        "holdfast_budget_used_ratio",
        "The part of its budget that a prefix uses",
    ),
    (
        "holdfast_cert_not_after_seconds",
        "When the first certificate in the file expires",
    ),
    ("holdfast_cert_not_before_seconds", "When that certificate became valid"),
    (
        "holdfast_cert_renewable",
        "Whether the signing host would renew the certificates of this host",
    ),
    ("holdfast_cert_readable", "Whether the file contains certificates"),
    (
        "holdfast_check",
        "1 for the result of each host check in the last report",
    ),
    ("holdfast_check_last_run_seconds", "When the host was last checked"),
    (
        "holdfast_clock_offset_seconds",
        "How far the clock is ahead of its time source",
    ),
    ("holdfast_clock_synchronised", "Whether the clock follows a time source"),
    (
        "holdfast_config_drifted_files",
        "Files that were edited by hand or conflict with the configuration",
    ),
    ("holdfast_config_pending_steps", "Steps that provision apply would take"),
    (
        "holdfast_data_available_bytes",
        "Free bytes on the file system of the data",
    ),
    ("holdfast_database_bytes", "Size of the database file"),
    (
        "holdfast_defrag_deferred_runs",
        "Deferred defragmentation runs since the last run that was not deferred",
    ),
    (
        "holdfast_defrag_freed_bytes",
        "Bytes reclaimed by the last defragmentation",
    ),
    (
        "holdfast_defrag_last_duration_seconds",
        "How long the last defragmentation took",
    ),
    (
        "holdfast_defrag_last_run_seconds",
        "When the last run of provision defrag ended, successful or not",
    ),
    (
        "holdfast_defrag_last_success_seconds",
        "When the last successful run of provision defrag ended, even if it had nothing to do",
    ),
    (
        "holdfast_defrag_result",
        "Exit code of the last run of provision defrag that was not deferred; 0 is success",
    ),
    ("holdfast_drill_last_run_seconds", "When the last restore drill ran"),
    ("holdfast_drill_verdict", "1 for the verdict of the last restore drill"),
    (
        "holdfast_filling_prefix_bytes_per_hour",
        "Growth of a prefix that fills the store",
    ),
    (
        "holdfast_filling_prefix_seconds_left",
        "Time until writes under that prefix are refused; 0 while they are",
    ),
    (
        "holdfast_finding",
        "1 for each finding of provision status, with its state, severity, host and command",
    ),
    (
        "holdfast_member_damaged",
        "Whether damage has stopped the member, and it is not rebuilt yet",
    ),
    (
        "holdfast_metrics_collected",
        "Whether this part of the metrics could be collected",
    ),
    ("holdfast_metrics_written_seconds", "When this file was written"),
    (
        "holdfast_repair_last_success_seconds",
        "When the member was last rebuilt automatically",
    ),
];

/// Samples of the metrics in [`METRICS`].
#[derive(Clone, Debug, Default)]
pub(super) struct MetricsPage {
    families: BTreeMap<&'static str, Vec<Sample>>,
}

#[derive(Clone, Debug)]
struct Sample {
    labels: Vec<(&'static str, String)>,
    value: f64,
}

impl MetricsPage {
    /// Adds a sample without labels.
    pub(super) fn set(&mut self, name: &'static str, value: f64) {
        self.set_labelled(name, &[], value);
    }

    /// Adds a sample without labels. Exact up to 2^53, which exceeds all our sizes and timestamps.
    pub(super) fn set_integer(&mut self, name: &'static str, value: u64) {
        self.set(name, value as f64);
    }

    /// Adds a sample with labels, which are given as pairs of name and value.
    pub(super) fn set_labelled(&mut self, name: &'static str, labels: &[(&'static str, &str)], value: f64) {
        assert!(
            METRICS.iter().any(|(known, _)| *known == name),
            "{name} is not a declared metric"
        );
        let labels = labels.iter().map(|&(label, text)| (label, text.to_owned())).collect();
        self.families.entry(name).or_default().push(Sample { labels, value });
    }

    /// Gives every sample a further label, before its own.
    pub(super) fn with_label(mut self, label: &'static str, text: &str) -> MetricsPage {
        for sample in self.families.values_mut().flatten() {
            sample.labels.insert(0, (label, text.to_owned()));
        }
        self
    }

    /// The number of samples.
    pub(super) fn samples(&self) -> usize {
        self.families.values().map(Vec::len).sum()
    }

    /// Formats the whole file.
    pub(super) fn into_text(self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        encode_registry(&mut text, &registry).expect("writing to a String succeeds");
        text
    }
}

/// Unlike registered metrics, a collector keeps the order of its samples, and its help texts get no full stop.
impl Collector for MetricsPage {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, help) in METRICS {
            let Some(samples) = self.families.get(name) else {
                continue;
            };
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for Sample { labels, value } in samples {
                if labels.is_empty() {
                    encode_value(&mut metric, *value)?;
                } else {
                    encode_value(&mut metric.encode_family(labels)?, *value)?;
                }
            }
        }
        Ok(())
    }
}

/// Writes a whole number as `1` rather than `1.0`, because scripts compare the lines of `provision metrics --stdout`.
fn encode_value(encoder: &mut MetricEncoder<'_>, value: f64) -> fmt::Result {
    let whole = value as i64;
    if whole as f64 == value {
        encoder.encode_gauge(&whole)
    } else {
        encoder.encode_gauge(&value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_escaped_labels_use_prometheus_format() {
        let mut page = MetricsPage::default();
        page.set("holdfast_metrics_written_seconds", 1_769_824_800.0);
        page.set("holdfast_clock_offset_seconds", -0.000_25);
        page.set_labelled("holdfast_cert_readable", &[("file", "/a \"b\\c\nd")], 0.0);
        assert_eq!(page.samples(), 3);
        assert_eq!(
            page.into_text(),
            "# HELP holdfast_cert_readable Whether the file contains certificates\n\
             # TYPE holdfast_cert_readable gauge\n\
             holdfast_cert_readable{file=\"/a \\\"b\\\\c\\nd\"} 0\n\
             # HELP holdfast_clock_offset_seconds How far the clock is ahead of its time source\n\
             # TYPE holdfast_clock_offset_seconds gauge\n\
             holdfast_clock_offset_seconds -0.00025\n\
             # HELP holdfast_metrics_written_seconds When this file was written\n\
             # TYPE holdfast_metrics_written_seconds gauge\n\
             holdfast_metrics_written_seconds 1769824800\n"
        );
    }
}
