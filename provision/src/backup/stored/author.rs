//! The host that has made a backup or a temporary file, in a directory that other hosts may share.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::UnixTime;
use crate::config::IncarnationId;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Author {
    /// The member's name, which outlasts a reinstallation.
    pub(crate) name: String,
    /// It outlasts a change of the name, and is safe to use in a file name.
    pub(crate) id: String,
    /// Tells a clone from its original, which have the same ID. Absent from releases up to 0.5.0, and if the host could
    /// not read its record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) machine: Option<Machine>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Machine {
    /// A hash of the host's name, the member's name and the MAC addresses.
    pub(crate) id: String,
    /// The machines on which this disk has run before, the last one last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) moves: Vec<Move>,
    /// The incarnation that this machine has seen its original continue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) clone_of: Option<IncarnationId>,
    /// Whether its store has begun with the data of such a clone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) was_clone: bool,
    /// The time from which on it has written the log archive, if another machine has written it before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) archives_from: Option<UnixTime>,
    /// When its server was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) server_start: Option<UnixTime>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Move {
    /// The ID of the machine that the disk has left.
    pub(crate) from: String,
    /// When that was noticed. The disk knows no later backup of that machine.
    pub(crate) at: UnixTime,
    pub(crate) incarnation: Option<IncarnationId>,
}

impl Machine {
    pub(crate) fn is_clone_of(&self, incarnation: Option<IncarnationId>) -> bool {
        incarnation.is_some() && self.clone_of == incarnation
    }

    /// Whether this disk has come from another machine during `incarnation`, by a move or as a copy.
    pub(crate) fn has_arrived_in(&self, incarnation: Option<IncarnationId>) -> bool {
        self.is_clone_of(incarnation) || self.moves.iter().any(|moved| moved.incarnation == incarnation)
    }
}
