//! The state of the whole cluster at one moment, as reported by each member.

use std::collections::BTreeSet;

use crate::client::{
    Alarm, MemberAddress, MemberClient, MemberError, MemberStatus, PeerMember, SlowDisk, parallel_map, slow_disk,
};
use crate::config::Spec;

#[derive(Clone, Debug)]
pub(crate) struct ClusterView {
    /// The member that was queried first: this host's member, or the member given on the command line.
    pub(crate) local_id: u64,
    pub(crate) members: Vec<MemberView>,
    pub(crate) alarms: Vec<(u64, Alarm)>,
}

/// A member with its status.
#[derive(Clone, Debug)]
pub(crate) struct MemberView {
    pub(crate) listed: PeerMember,
    /// The address at which the member was queried; absent if none of its URLs is valid.
    pub(crate) address: Option<MemberAddress>,
    /// The status, or why it could not be read.
    pub(crate) status: Result<MemberStatus, String>,
    pub(crate) slow_disk: Option<SlowDisk>,
}

impl MemberView {
    /// The name, or the id if the member has no name yet.
    pub(crate) fn name(&self) -> String {
        if self.listed.name.is_empty() {
            format!("{:x}", self.listed.id)
        } else {
            self.listed.name.clone()
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        let leader = self.status.as_ref().ok().and_then(|it| it.leader_id);
        leader == Some(self.listed.id)
    }
}

impl ClusterView {
    pub(crate) fn member(&self, id: u64) -> Option<&MemberView> {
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

    /// The names of the members for which the alarm is raised.
    pub(crate) fn raised_for(&self, alarm: Alarm) -> Vec<String> {
        let raised = self.alarms.iter().filter(|(_, other)| *other == alarm);
        let name = |id: &u64| self.member(*id).map(MemberView::name);
        raised
            .map(|(id, _)| name(id).unwrap_or_else(|| format!("{id:x}")))
            .collect()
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

    /// The ids of all reported clusters; more than one if members of different clusters respond.
    pub(crate) fn clusters(&self) -> BTreeSet<u64> {
        self.members
            .iter()
            .flat_map(|member| &member.status)
            .map(|status| status.cluster_id)
            .collect()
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

/// Gathers the state of all members, using the member list from the member at `endpoint`.
///
/// # Errors
/// When that member does not respond, or there is no quorum.
pub(crate) fn inspect_cluster(spec: &Spec, endpoint: &MemberAddress) -> Result<ClusterView, MemberError> {
    let mut client = MemberClient::connect(endpoint)?;
    let own = client.status()?;
    let listed = client.members_linearizable()?;
    let alarms = match client.raised_alarms() {
        // A server that does not implement the alarm call is treated as having no alarms.
        Err(MemberError::Refused {
            code: tonic::Code::Unimplemented,
            ..
        }) => Vec::new(),
        other => other?,
    };
    let query = |listed: PeerMember| {
        let address = if listed.id == own.member_id {
            Some(endpoint.clone())
        } else {
            listed.client_address(spec)
        };
        let status = status(address.as_ref(), &listed);
        let responding = address.as_ref().filter(|_| status.is_ok());
        MemberView {
            slow_disk: responding.and_then(slow_disk),
            listed,
            address,
            status,
        }
    };
    Ok(ClusterView {
        local_id: own.member_id,
        members: parallel_map(listed, query),
        alarms,
    })
}

fn status(address: Option<&MemberAddress>, listed: &PeerMember) -> Result<MemberStatus, String> {
    let Some(address) = address else {
        return Err(match listed.client_urls.first() {
            None => "it has not started yet".to_owned(),
            Some(url) => format!("its client URL {url} is invalid"),
        });
    };
    let status = MemberClient::status_at(address).map_err(|error| error.to_string())?;
    if status.member_id == listed.id {
        Ok(status)
    } else {
        Err(format!("another member responds at {address}: {:x}", status.member_id))
    }
}
