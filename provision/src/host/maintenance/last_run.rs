//! Records the state of the log archive and the last defragmentation. The last defragmentation is used to predict how
//! long the next will take.

use std::path::Path;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::runs::{write_history, write_state_file};
use crate::config::ByteSize;
use crate::host::HostError;
use crate::host::records::state_file;

/// Minimum number of copied bytes for a run to count as a sample of the copy rate. Smaller runs are dominated by
/// opening the files.
const RATE_SAMPLE_BYTES_MIN: u64 = 16 << 20;

/// The last successful defragmentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LastDefrag {
    pub(crate) unix_seconds: u64,
    pub(crate) size_before: u64,
    pub(crate) size_after: u64,
    /// Bytes in use after the run, which is the amount of data copied. The value before the run is not used, because it
    /// includes pages held by open transactions, which were not copied.
    pub(crate) in_use: u64,
    pub(crate) took_ms: u64,
}

impl LastDefrag {
    /// How long copying `bytes` takes at the rate of the last run; `None` if that run was too small to tell.
    pub(crate) fn forecast(&self, bytes: ByteSize) -> Option<Duration> {
        if self.in_use < RATE_SAMPLE_BYTES_MIN {
            return None;
        }
        let millis = u128::from(bytes.bytes()) * u128::from(self.took_ms) / u128::from(self.in_use);
        Some(Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX)))
    }
}

/// The state of the log archive, as this host last saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveState {
    /// When the archive was last checked.
    pub(crate) unix_seconds: u64,
    /// How long entries have been missing, or the archiver has been failing.
    pub(crate) behind_seconds: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failing_since: Option<u64>,
    /// Why the archiver is failing, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    /// What the archiver waits for, such as its member. That is no failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pause: Option<String>,
}

/// The recorded state of the log archive; `None` if the archive has not been checked yet.
pub(crate) fn archive_state(path: &Path) -> Result<Option<ArchiveState>, HostError> {
    state_file::read(path)
}

/// Records the state of the log archive.
pub(crate) fn record_archive_state(path: &Path, state: &ArchiveState) -> Result<(), HostError> {
    let bytes = serde_json::to_vec(state).expect("strings and numbers serialize");
    write_state_file(path, &bytes)
}

/// The last recorded defragmentation; `None` if none has run yet.
pub(crate) fn last_defrag(path: &Path) -> Result<Option<LastDefrag>, HostError> {
    state_file::read(path)
}

/// Records a defragmentation.
pub(crate) fn record_defrag(path: &Path, defrag: LastDefrag) -> Result<(), HostError> {
    write_history(path, &defrag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defrag_history_round_trips_and_forecasts_duration() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("defrag.json");
        assert_eq!(last_defrag(&path).expect("none yet"), None);
        let defrag = LastDefrag {
            unix_seconds: 1,
            size_before: 100 << 20,
            size_after: 16 << 20,
            in_use: 16 << 20,
            took_ms: 500,
        };
        record_defrag(&path, defrag).expect("written");
        assert_eq!(last_defrag(&path).expect("read"), Some(defrag));
        assert_eq!(defrag.forecast(ByteSize::from_mib(64)), Some(Duration::from_secs(2)));
        let small = LastDefrag {
            in_use: 1 << 20,
            ..defrag
        };
        assert_eq!(small.forecast(ByteSize::from_mib(64)), None);
        std::fs::write(&path, "{").expect("damage");
        let error = last_defrag(&path).expect_err("damaged");
        assert!(error.to_string().contains("defrag.json"), "{error}");
    }
}
