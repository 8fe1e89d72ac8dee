//! The first measurement of a host's disk, the baseline for later ones.

use std::path::Path;

use serde_json::Value;

use super::report::KeptReport;

/// The latencies of a disk when it was first measured, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Baseline {
    pub(crate) unix_seconds: u64,
    pub(crate) sync: Option<Spread>,
    pub(crate) commit: Option<Spread>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Spread {
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
}

/// Reads the baseline report. Returns `None` if there is none yet or the file is damaged: the next check as root writes
/// another.
pub(crate) fn baseline(file: &Path) -> Option<Baseline> {
    let bytes = std::fs::read(file).ok()?;
    let report: KeptReport = serde_json::from_slice(&bytes).ok()?;
    let spread = |check: &str| {
        let finding = report.findings.iter().find(|found| found.check == check)?;
        let number = |key: &str| finding.numbers.get(key).and_then(Value::as_u64);
        Some(Spread {
            p50_us: number("p50_us")?,
            p99_us: number("p99_us")?,
        })
    };
    Some(Baseline {
        unix_seconds: report.unix_seconds,
        sync: spread("disk.fsync_p99"),
        commit: spread("disk.commit_p99"),
    })
}
