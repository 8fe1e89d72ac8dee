//! The requests with which a recovery works on a host, which may run another release.

use clap::ValueEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::config::StoragePrefix;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecoveryStep {
    /// Print the survey of the member
    ReadMember,
    /// Also compare it with the listings of the backups and of the log archive
    ReadListings,
    /// Print the survey of the member, the backups and the log archive
    ReadAll,
    /// Print how the other members respond, and fail if the cluster runs without this host
    Probe,
    /// Also fail if the state of a member is unknown; release 0.3.0 sends this
    Check,
    /// Print whether the log archive grows
    WatchArchive,
    /// Stop the member, and record the units that stop with it
    Stop,
    /// Continue alone with the newest data
    Rebuild,
    /// Continue alone with the data of the member
    RebuildMember,
    /// Save the keys of the stopped member
    SaveMember,
    /// Verify the stored writes that the member lacks, and print their source
    ReadAhead,
    /// Continue alone with those writes
    RestoreAhead,
    /// Save their keys
    SaveAhead,
    /// Give those writes up
    DiscardAhead,
    /// Record that the store was created empty on purpose
    KeepNewStore,
}

impl RecoveryStep {
    pub(crate) fn reads_data(self) -> bool {
        !matches!(
            self,
            Self::Probe | Self::Check | Self::WatchArchive | Self::Stop | Self::DiscardAhead | Self::KeepNewStore
        )
    }

    /// What a host does while it runs the command line `words`.
    pub(crate) fn progress_text(words: &[String]) -> &'static str {
        match words.get(1).and_then(|name| Self::from_str(name, false).ok()) {
            Some(Self::Probe | Self::Check) => "probing the other members",
            Some(Self::WatchArchive) => "waiting to see whether the log archive still grows",
            Some(Self::SaveMember | Self::SaveAhead) => "saving the keys that are given up",
            Some(Self::Rebuild | Self::RebuildMember | Self::RestoreAhead) => "starting a cluster of one",
            Some(Self::DiscardAhead | Self::KeepNewStore) => "recording the decision",
            Some(Self::Stop) => "stopping the member",
            Some(Self::ReadMember | Self::ReadListings | Self::ReadAll | Self::ReadAhead) | None => "reading the data",
        }
    }

    /// The command line that runs it.
    pub(crate) fn words(self, cluster: Option<StoragePrefix>) -> Vec<String> {
        let name = self
            .to_possible_value()
            .expect("no step is skipped")
            .get_name()
            .to_owned();
        let cluster = cluster.map(|cluster| format!("--from-cluster={cluster}"));
        ["recovery-step".to_owned(), name].into_iter().chain(cluster).collect()
    }
}

/// The result of `recover-quorum --look` on a host.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct SurvivorState {
    pub(crate) term: u64,
    pub(crate) applied: u64,
    pub(crate) revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keys: Option<u64>,
}
