//! What one host knows about its member and its cluster.
//!
//! Hosts send it to the operator's machine, which may run another release. So keys and values keep their names.

use serde::{Deserialize, Deserializer, Serialize};

use crate::backup::ahead::Ahead;
use crate::client::WriteRefusal;
use crate::config::{ClusterId, MemberId};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Observation {
    pub(crate) condition: Condition,
    /// Whether the host has ever had a serving member.
    pub(crate) has_served: bool,
    /// The cluster of its data.
    pub(crate) cluster: Option<ClusterId>,
    /// Its member, if that has a leader.
    pub(crate) member: Option<MemberState>,
    /// The names of the voting members, if a running member of that cluster lists them.
    pub(crate) voters: Vec<String>,
    /// The other members, as they respond to this host.
    pub(crate) peers: Vec<Peer>,
    pub(crate) refusals: Vec<WriteRefusal>,
    /// How its committed entries conflict with a leader's log, if its server has found that.
    pub(crate) divergence: Option<String>,
    /// Any other problem of a running server.
    pub(crate) problem: Option<String>,
    /// `None` if backups are disabled, or cannot be listed.
    pub(crate) backup: Option<BackupAge>,
    /// The stored writes that its serving member lacks, unless the operator has given them up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ahead: Option<Ahead>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Condition {
    /// The member is part of a quorum.
    Serving,
    /// Its server runs, but has no leader or does not respond to clients.
    NoLeader,
    /// It has data, but its server does not run.
    Stopped,
    /// Its data has this damage.
    Damaged(String),
    /// It has no data, as after a reinstallation.
    #[default]
    Empty,
    /// Neither the host nor its member responds to anybody.
    Unreachable,
    /// Something responds, but its state cannot be read, for this reason. The member may be serving.
    Unknown(String),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct MemberState {
    pub(crate) id: MemberId,
    pub(crate) cluster_id: ClusterId,
    pub(crate) is_leader: bool,
    pub(crate) database_bytes: u64,
    #[serde(default)]
    pub(crate) revision: Option<u64>,
}

/// The member of another host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Peer {
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) condition: Condition,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) revision: Option<u64>,
}

/// The newest backup of a host. A greater value is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum BackupAge {
    Missing,
    /// It is from this Unix time, which is longer ago than `alerts.backup_warning`.
    Old(u64),
    Recent,
}

impl Observation {
    /// A later release may report a condition that this one lacks. The rest of its report is still useful.
    pub(crate) fn if_understood<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Observation>, D::Error> {
        Ok(serde_json::from_value(serde_json::Value::deserialize(deserializer)?).ok())
    }
}

impl Condition {
    /// Whether the member has data that is not known to be damaged.
    pub(crate) fn has_usable_data(&self) -> bool {
        matches!(self, Condition::Serving | Condition::NoLeader | Condition::Stopped)
    }
}
