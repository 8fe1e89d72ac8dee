//! What the loss of the data's disk would cost now. It is information, and no finding.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Condition, Observation, Peer, Situation};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", tag = "cost")]
pub(crate) enum DiskLoss {
    /// Other members have the data.
    Nothing,
    /// The log archive is current, and ends this long ago.
    LastSeconds { seconds: u64 },
    /// The log archive has stopped at this time.
    SinceArchive { unix_seconds: u64 },
    /// The newest backup that would survive is from this time.
    SinceBackup { unix_seconds: u64 },
    /// No backup would survive.
    Everything { reason: String },
    /// The backups or the disks cannot be examined.
    Unknown { reason: String },
}

impl DiskLoss {
    pub(crate) fn unknown(reason: impl Into<String>) -> DiskLoss {
        DiskLoss::Unknown { reason: reason.into() }
    }

    /// For the disk of the host that has made this report.
    pub(crate) fn of_host(observation: &Observation) -> DiskLoss {
        // With two voters or more, a write is acknowledged only when another one has it too.
        let has_copy = |peer: &Peer| {
            peer.condition == Condition::Serving
                && peer.cluster == observation.cluster
                && observation.voters.contains(&peer.name)
        };
        if observation.peers.iter().any(has_copy) {
            return DiskLoss::Nothing;
        }

        // The rest comes from a listing, which shows no damage inside a backup or a segment.
        let has_failed_drill = observation.backups.as_ref().is_some_and(|backups| {
            let newest = backups.newest.iter().flatten().next().map(|newest| newest.unix_seconds);
            backups
                .failed_drill
                .as_ref()
                .is_some_and(|(time, _)| newest <= Some(*time))
        });
        let without_members = observation.extended.loss_without_members.clone();
        match without_members {
            Some(loss) if loss.has_copy() && has_failed_drill => {
                DiskLoss::unknown("a restore drill has failed since the newest backup")
            }
            Some(loss) => loss,
            None => DiskLoss::unknown("the host does not report its backups"),
        }
    }

    /// For the disk of any one of the members that have data.
    pub(crate) fn of_cluster(situation: &Situation) -> DiskLoss {
        let with_data = situation.observations().filter(|own| own.condition.has_usable_data());
        let worst = with_data.map(DiskLoss::of_host).max_by_key(DiskLoss::rank);
        worst.unwrap_or_else(|| DiskLoss::unknown("no host reports data"))
    }

    /// The sentence for `status`. It also names the CA's key if the loss of the `observed` hosts would cost that.
    pub(crate) fn describe<'a>(&self, mut observed: impl Iterator<Item = &'a Observation>) -> String {
        let at_risk = observed.find_map(|host| Some((host.extended.ca_to_keep.as_ref()?, host.voters.len())));
        match at_risk {
            None => self.to_string(),
            Some((key, 0 | 1)) => format!("{self}; a lost host would cost the CA, so keep a copy of {key}"),
            Some((key, _)) => format!("{self}; the loss of all hosts would cost the CA, so keep a copy of {key}"),
        }
    }

    fn rank(&self) -> u8 {
        match self {
            DiskLoss::Nothing => 0,
            DiskLoss::LastSeconds { .. } => 1,
            DiskLoss::SinceArchive { .. } | DiskLoss::SinceBackup { .. } => 2,
            DiskLoss::Unknown { .. } => 3,
            DiskLoss::Everything { .. } => 4,
        }
    }

    /// Whether a copy of the data is known to survive.
    pub(crate) fn has_copy(&self) -> bool {
        !matches!(self, DiskLoss::Everything { .. } | DiskLoss::Unknown { .. })
    }
}

impl fmt::Display for DiskLoss {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |unix_seconds: &u64| timespec::format_utc(*unix_seconds);
        let cost = match self {
            DiskLoss::Nothing => "nothing, because other members have the data".to_owned(),
            DiskLoss::LastSeconds { seconds } => format!("the writes of the last {seconds} s"),
            DiskLoss::SinceArchive { unix_seconds } => {
                format!("the writes since {}, where the log archive ends", time(unix_seconds))
            }
            DiskLoss::SinceBackup { unix_seconds } => format!("the writes since the backup of {}", time(unix_seconds)),
            DiskLoss::Everything { reason } => format!("everything, because {reason}"),
            DiskLoss::Unknown { reason } => {
                return write!(formatter, "it is unknown what a lost data disk would cost: {reason}");
            }
        };
        write!(formatter, "a lost data disk would cost {cost}")
    }
}
