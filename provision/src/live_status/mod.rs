//! The state of a cluster as seen from one host, gathered repeatedly by `status --watch`.

mod gather;
mod members;
mod show;

pub(crate) use gather::gather;
pub(crate) use members::{Asking, ClusterGlance};
pub(crate) use show::{answering, block, event, leader_name, line};

use std::time::Duration;

use crate::member::{Alarm, MemberStatus};
use crate::spec::ByteSize;

/// The state at one moment.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Glance {
    pub(crate) unix_seconds: u64,
    /// Ordered by name.
    pub(crate) members: Vec<MemberGlance>,
    /// The raised alarms, or why they are unknown.
    pub(crate) alarms: Result<Vec<Alarm>, String>,
    pub(crate) units: Vec<UnitGlance>,
    pub(crate) backup: BackupGlance,
    pub(crate) certificates: Vec<CertificateGlance>,
    /// The quota in this host's configuration, for members that do not report theirs.
    pub(crate) quota: ByteSize,
}

/// One member, as reported by itself.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MemberGlance {
    pub(crate) name: String,
    /// The status and the latency, or why there was no response.
    pub(crate) answer: Result<(MemberStatus, Duration), String>,
}

/// One unit of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnitGlance {
    pub(crate) name: String,
    pub(crate) is_active: bool,
    pub(crate) should_be: bool,
    /// The reason of a failure, and the last line of its log.
    pub(crate) trouble: Option<String>,
    /// When a timer elapses next, as systemd prints it.
    pub(crate) next: Option<String>,
}

/// The backups on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BackupGlance {
    Off,
    None,
    Newest { count: usize, unix_seconds: u64 },
    Unreadable(String),
}

/// A file with certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateGlance {
    pub(crate) role: String,
    /// The expiry time in Unix seconds, or why it is unknown.
    pub(crate) ends: Result<i64, String>,
}

impl Glance {
    /// Every member responds and follows the same leader, no alarm is raised, and the units are in the expected
    /// state.
    pub(crate) fn is_well(&self) -> bool {
        let mut leaders = self.members.iter().map(|member| {
            let (status, _) = member.answer.as_ref().ok()?;
            status.leader_id.filter(|_| status.errors.is_empty())
        });
        let first = leaders.next().flatten();
        first.is_some()
            && leaders.all(|leader| leader == first)
            && self.alarms.as_ref().is_ok_and(Vec::is_empty)
            && self.units.iter().all(UnitGlance::is_well)
    }
}

impl UnitGlance {
    pub(crate) fn is_well(&self) -> bool {
        self.is_active == self.should_be && self.trouble.is_none()
    }
}
