//! The results of the commands that work on a cluster's file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::drift::Drift;
use crate::backup::BackupMeta;
use crate::config::{ClusterId, MemberId};
use crate::diagnosis::{Advice, DiagnosisJson, DiskLoss, Finding};
use crate::maintenance::commands::update_os::UpdateResult;

/// The result of `--plan`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct DeploymentPlan {
    /// Whether there are neither steps nor drift.
    pub(super) in_sync: bool,
    pub(super) steps: usize,
    /// Whether further steps can be determined only after these.
    pub(super) partial: bool,
    /// The checks that only the deployment runs, because their probe writes to the disk.
    pub(super) unchecked: BTreeSet<String>,
    /// With `--strict`, it also has the pending steps and the refusal of a deployment.
    pub(super) drift: Vec<Drift>,
}

/// The result of `render --cluster`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct RenderedCluster {
    pub(super) hosts: Vec<String>,
    /// The cluster's file, and then its parents.
    pub(super) sources: Vec<PathBuf>,
    /// The number of rendered files, including those that the directory already had.
    pub(super) files: usize,
    /// The new and changed files, relative to the directory.
    pub(super) written: Vec<String>,
    /// The files of an earlier run that are no longer rendered.
    pub(super) removed: Vec<String>,
    /// Why some checks could not run on this machine.
    pub(super) unchecked: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct DeployedCluster {
    /// The number of changes on the hosts.
    pub(super) changed: usize,
    #[schemars(with = "String")]
    pub(super) cluster_id: ClusterId,
    pub(super) members: Vec<DeployedMember>,
    /// Whether a member has raised the alarm NOSPACE.
    pub(super) out_of_space: bool,
    pub(super) findings: Vec<Finding<Advice>>,
    /// The file on this machine that sets a client's variables.
    pub(super) client_env: PathBuf,
    pub(super) elapsed_ms: u64,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct DeployedMember {
    pub(super) name: String,
    #[schemars(with = "String")]
    pub(super) id: MemberId,
    /// Its client URL.
    pub(super) endpoint: String,
    pub(super) leader: bool,
    /// The version of the server's process; null if none runs.
    pub(super) version: Option<String>,
    pub(super) database_bytes: u64,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Teardown {
    /// The number of stopped hosts.
    pub(super) stopped: usize,
    /// Whether a last backup was made.
    pub(super) backed_up: bool,
    /// The members that may still run.
    pub(super) not_stopped: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct StarterFile {
    /// The text of the file.
    pub(super) configuration: String,
}

/// The result with `--cluster`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ClusterBackup {
    /// The host that has made the backup.
    pub(super) host: String,
    pub(super) backup: BackupMeta,
    /// The copy on this machine; null without `--out`.
    pub(super) file: Option<PathBuf>,
}

/// The result with `--cluster`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct UpdatedHosts {
    /// By the name of the host.
    pub(super) hosts: BTreeMap<String, UpdateResult>,
}

/// The result with `--cluster`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ForwardedResults {
    /// By the name of the host.
    pub(super) hosts: BTreeMap<String, HostResult>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct HostResult {
    /// The command's exit code on this host.
    pub(super) exit: u8,
    /// The result without `--cluster`, as the host's release prints it; null if it has printed none.
    pub(super) result: Value,
}

/// With `--cluster`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ClusterStatusResult {
    pub(super) hosts: BTreeMap<String, HostResult>,
    /// What the loss of any one member's data disk would cost now.
    pub(super) disk_loss: DiskLoss,
    pub(super) diagnosis: DiagnosisJson,
}
