//! The JSON results of the commands that report on a host.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Serialize;

use crate::config::ClusterId;
use crate::diagnosis::{DiagnosisJson, DiskLoss, Observation};

#[derive(Serialize, JsonSchema)]
pub(crate) struct StatusResult {
    /// Whether the host matches its configuration, and runs the installed server. Null on a host without systemd.
    pub(super) in_sync: Option<bool>,
    /// Whether all units are as they should be. Null on a host without systemd.
    pub(super) units: Option<bool>,
    /// Whether this host's member is healthy.
    pub(super) healthy: bool,
    /// False if the member's data is damaged or differs, or if it refuses the writes to a prefix.
    pub(super) conditions_healthy: bool,
    /// Whether all members respond, and one is the leader. True for a single member.
    pub(super) cluster_healthy: bool,
    /// False if the bucket or the log archive has a problem.
    pub(super) archive_healthy: bool,
    /// The names of the members with a slow disk.
    pub(super) slow_disks: Vec<String>,
    /// What the loss of this host's data disk would cost now.
    pub(super) disk_loss: DiskLoss,
    pub(super) diagnosis: DiagnosisJson,
    pub(super) observation: Observation,
}

/// The status of a host whose configuration cannot be read.
#[derive(Serialize, JsonSchema)]
pub(crate) struct StatusWithoutConfiguration {
    /// Always false.
    pub(super) healthy: bool,
    pub(super) diagnosis: DiagnosisJson,
    pub(super) observation: Observation,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct MemberCounts {
    #[schemars(with = "String")]
    pub(super) cluster_id: ClusterId,
    pub(super) voters: usize,
    pub(super) healthy_voters: usize,
    /// The healthy voters, and those that are only out of space.
    pub(super) serving_voters: usize,
    pub(super) out_of_space: bool,
    /// The number of voters that must serve.
    pub(super) quorum: usize,
    /// Null with `--peer`.
    pub(super) diagnosis: Option<DiagnosisJson>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct GreetingResult {
    /// The member's state, as a sentence.
    pub(super) state: String,
    /// The commands that help in that state.
    pub(super) commands: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct SavedReport {
    /// The path of the file.
    pub(super) report: PathBuf,
    pub(super) bytes: usize,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct PrintedReport {
    /// The text of the report.
    pub(super) report: String,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct SavedMetrics {
    pub(super) path: PathBuf,
    pub(super) samples: usize,
    /// The parts that could not be collected.
    pub(super) unknown: Vec<&'static str>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct PrintedMetrics {
    /// The samples, in the text format of Prometheus.
    pub(super) metrics: String,
}
