//! The state of the whole cluster at one moment, as reported by each member.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::ReachError;
use crate::client::{Alarm, MemberAddress, MemberStatus, PeerMember, SlowDisk};
use crate::config::{ClusterId, MemberId};

#[derive(Clone, Debug)]
pub(crate) struct ClusterView {
    pub(crate) cluster_id: ClusterId,
    /// The member that was queried first: this host's member, or the member given on the command line.
    pub(crate) local_id: MemberId,
    pub(crate) members: Vec<MemberView>,
    pub(crate) alarms: Vec<(MemberId, Alarm)>,
}

/// A member with its status.
#[derive(Clone, Debug)]
pub(crate) struct MemberView {
    pub(crate) listed: PeerMember,
    /// The address at which the member has responded.
    pub(crate) address: Option<MemberAddress>,
    /// The status, or why it could not be read.
    pub(crate) status: Result<MemberStatus, Arc<ReachError>>,
    /// Why a linearizable read through the member has failed.
    pub(crate) read_error: Option<String>,
    pub(crate) slow_disk: Option<SlowDisk>,
}

/// The health of a member, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemberHealth {
    Healthy,
    /// The member serves reads and counts towards the quorum, but the NOSPACE alarm blocks writes.
    OutOfSpace,
    /// The member responds but does not serve, for the given reason.
    Unhealthy(String),
    /// The member does not respond, for the given reason.
    Unreachable(String),
}

impl MemberHealth {
    /// The verdict that the member's `/health` would give, with the same reasons for an alarm or a missing leader.
    pub(crate) fn of(status: &MemberStatus, read_error: Option<&str>) -> MemberHealth {
        if status.alarms().contains(&Alarm::Corrupt) {
            MemberHealth::Unhealthy("ALARM CORRUPT".to_owned())
        } else if status.leader_id.is_none() {
            MemberHealth::Unhealthy("RAFT NO LEADER".to_owned())
        } else if let Some(error) = read_error {
            MemberHealth::Unhealthy(error.to_owned())
        } else if status.alarms().contains(&Alarm::NoSpace) {
            MemberHealth::OutOfSpace
        } else {
            MemberHealth::Healthy
        }
    }

    /// Whether the member counts towards a quorum.
    pub(crate) fn is_serving(&self) -> bool {
        matches!(self, MemberHealth::Healthy | MemberHealth::OutOfSpace)
    }
}

impl MemberView {
    pub(super) fn unreachable(listed: PeerMember, why: ReachError) -> MemberView {
        MemberView {
            listed,
            address: None,
            status: Err(Arc::new(why)),
            read_error: None,
            slow_disk: None,
        }
    }

    pub(crate) fn health(&self) -> MemberHealth {
        match &self.status {
            Ok(status) => MemberHealth::of(status, self.read_error.as_deref()),
            Err(why) => MemberHealth::Unreachable(why.to_string()),
        }
    }

    pub(crate) fn name(&self) -> String {
        self.listed.label()
    }

    pub(crate) fn is_leader(&self) -> bool {
        let leader = self.status.as_ref().ok().and_then(|it| it.leader_id);
        leader == Some(self.listed.id)
    }
}

impl ClusterView {
    /// The members as the cluster lists them.
    pub(crate) fn listed(&self) -> Vec<PeerMember> {
        self.members.iter().map(|member| member.listed.clone()).collect()
    }

    /// The members that now count towards the quorum.
    pub(crate) fn serving(&self) -> BTreeSet<MemberId> {
        self.members
            .iter()
            .filter(|member| member.health().is_serving())
            .map(|member| member.listed.id)
            .collect()
    }

    /// The other members that have a leader, if the alarm CORRUPT is raised for the member `name` alone. That alarm makes
    /// all members unhealthy, but they can still agree on its removal.
    pub(crate) fn voting_beside_corrupt(&self, name: &str) -> Option<BTreeSet<MemberId>> {
        let id = self.members.iter().find(|member| member.listed.name == name)?.listed.id;
        let raised = self.alarms.iter().filter(|(_, alarm)| *alarm == Alarm::Corrupt);
        let has_leader = |member: &&MemberView| member.status.as_ref().is_ok_and(|status| status.leader_id.is_some());
        let voting = self.members.iter().filter(has_leader).map(|member| member.listed.id);
        raised
            .map(|(member, _)| *member)
            .eq([id])
            .then(|| voting.filter(|other| *other != id).collect())
    }

    /// The members that count as healthy when the member `name` is replaced.
    pub(crate) fn healthy_for_replacing(&self, name: &str) -> BTreeSet<MemberId> {
        self.voting_beside_corrupt(name).unwrap_or_else(|| self.serving())
    }

    pub(crate) fn member(&self, id: MemberId) -> Option<&MemberView> {
        self.members.iter().find(|member| member.listed.id == id)
    }

    pub(crate) fn leader(&self) -> Option<&MemberView> {
        self.members.iter().find(|member| member.is_leader())
    }

    pub(crate) fn is_local_leader(&self) -> bool {
        self.leader().is_some_and(|it| it.listed.id == self.local_id)
    }

    pub(crate) fn voters(&self) -> usize {
        let votes = |member: &&MemberView| !member.listed.is_learner;
        self.members.iter().filter(votes).count()
    }

    pub(crate) fn has_alarm(&self, alarm: Alarm) -> bool {
        self.alarms.iter().any(|(_, raised)| *raised == alarm)
    }

    /// The raised alarms, without their members.
    pub(crate) fn alarm_kinds(&self) -> Vec<Alarm> {
        self.alarms.iter().map(|(_, alarm)| *alarm).collect()
    }

    /// The highest index that any member has applied.
    pub(crate) fn applied_max(&self) -> u64 {
        self.members
            .iter()
            .flat_map(|member| &member.status)
            .map(|status| status.applied_index)
            .max()
            .unwrap_or(0)
    }
}

/// How to clear the NOSPACE alarm, and on which host. A cluster that is out of space cannot grant a lock, so only the
/// leader's host may do it.
pub(crate) fn no_space_advice(view: &ClusterView) -> String {
    const COMMAND: &str = "provision defrag --recover-space";
    match view.leader() {
        Some(leader) if view.members.len() > 1 => {
            let at = leader.address.as_ref().map(|address| format!(", {address}"));
            format!(
                "on the host of {}, the leader{}: {COMMAND}",
                leader.name(),
                at.unwrap_or_default()
            )
        }
        _ => COMMAND.to_owned(),
    }
}
