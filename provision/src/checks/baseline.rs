//! The first measurement of a host's disk, the baseline for later ones.

use std::path::Path;

use serde_json::Value;

use super::report::SavedReport;

/// The latencies of a disk when it was first measured, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Baseline {
    pub(crate) unix_seconds: u64,
    pub(crate) sync: Option<Percentiles>,
    pub(crate) commit: Option<Percentiles>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Percentiles {
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
}

/// Reads the baseline report. Returns `None` if there is no baseline yet, or the file is damaged or has no latencies.
/// The next check that runs as root then writes a new baseline.
pub(crate) fn baseline(file: &Path) -> Option<Baseline> {
    let bytes = std::fs::read(file).ok()?;
    let report: SavedReport = serde_json::from_slice(&bytes).ok()?;
    let percentiles = |check: &str| {
        let finding = report.findings.iter().find(|found| found.check == check)?;
        let number = |key: &str| finding.numbers.get(key).and_then(Value::as_u64);
        Some(Percentiles {
            p50_us: number("p50_us")?,
            p99_us: number("p99_us")?,
        })
    };
    let (sync, commit) = (percentiles("disk.fsync_p99"), percentiles("disk.commit_p99"));
    sync.or(commit).map(|_| Baseline {
        unix_seconds: report.unix_seconds,
        sync,
        commit,
    })
}
