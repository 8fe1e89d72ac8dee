//! The state of a cluster as seen from one host, gathered repeatedly by `status --watch`.

pub(crate) mod gather;
mod members;
mod show;

pub(crate) use gather::gather;
pub(crate) use members::{ClusterOverview, ClusterQuery};
pub(crate) use show::{leader_name, render_json, render_line, render_table, responding_summary};

use std::sync::Arc;
use std::time::Duration;

use crate::client::{Alarm, MemberStatus};
use crate::config::ByteSize;
use crate::pki::CertificateError;

/// The state at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Overview {
    pub(crate) unix_seconds: u64,
    /// The members, ordered by name.
    pub(crate) members: Vec<MemberOverview>,
    /// The raised alarms, or why they are unknown.
    pub(crate) alarms: Result<Vec<Alarm>, NoResponse>,
    pub(crate) units: Vec<UnitOverview>,
    pub(crate) backup: BackupOverview,
    pub(crate) certificates: Vec<CertificateOverview>,
    /// The storage quota in this host's configuration. It is assumed for members that do not report their own quota.
    pub(crate) quota: ByteSize,
}

/// One member, as reported by itself.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MemberOverview {
    pub(crate) name: String,
    /// The status and the latency, or why there was no response.
    pub(crate) response: Result<(MemberStatus, Duration), NoResponse>,
}

/// One unit of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnitOverview {
    pub(crate) name: String,
    pub(crate) is_active: bool,
    pub(crate) should_be_active: bool,
    /// Why the unit failed, and the last line of the unit's log.
    pub(crate) failure: Option<String>,
    /// When a timer elapses next, as systemd prints it.
    pub(crate) next: Option<String>,
}

/// The backups on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BackupOverview {
    Off,
    None,
    Newest { count: usize, unix_seconds: u64 },
    Unreadable(String),
}

/// A file with certificates.
#[derive(Clone, Debug)]
pub(crate) struct CertificateOverview {
    pub(crate) role: String,
    /// The expiry time in Unix seconds, or why it is unknown.
    pub(crate) expires_at: Result<i64, Arc<CertificateError>>,
}

impl Overview {
    /// Whether the cluster is healthy: every member responds and follows the same leader, no alarm is raised, and the
    /// units are in the expected state.
    pub(crate) fn is_healthy(&self) -> bool {
        let mut leaders = self.members.iter().map(|member| {
            let (status, _) = member.response.as_ref().ok()?;
            status.leader_id.filter(|_| status.errors.is_empty())
        });
        let first = leaders.next().flatten();
        first.is_some()
            && leaders.all(|leader| leader == first)
            && self.alarms.as_ref().is_ok_and(Vec::is_empty)
            && self.units.iter().all(UnitOverview::is_healthy)
    }
}

impl UnitOverview {
    pub(crate) fn is_healthy(&self) -> bool {
        self.is_active == self.should_be_active && self.failure.is_none()
    }
}

/// Why a member has not reported its status. The text omits the address, which is shown beside it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoResponse {
    #[error("{cause}")]
    Unreachable { cause: String },
    #[error("no response within {:.1} s", .0.as_secs_f64())]
    TimedOut(Duration),
    #[error("{0}")]
    Unusable(String),
    #[error("no member is known")]
    NoMember,
}
