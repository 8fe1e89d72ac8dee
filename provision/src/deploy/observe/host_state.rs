//! The state of one host, as it reports it to `provision deploy`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::client::access::AccessState;
use crate::client::{MemberHealth, PeerMember};
use crate::command::guard::Consent;
use crate::config::{ClusterId, ClusterRecord, MemberId, Stage};
use crate::diagnosis::observation::Observed;
use crate::diagnosis::{MemberState, Observation};
use crate::pki::PkiInventory;

/// An etcd that the cluster's file does not describe.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OtherEtcd {
    pub(crate) name: Option<String>,
    /// The configuration that `provision adopt` derives.
    pub(crate) config: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct HostState {
    /// The files of the present configuration; later ones override earlier ones.
    pub(crate) config_files: Vec<ConfigFile>,
    /// The configuration that `provision adopt` derives, if an etcd has the data or the ports of the host's member.
    pub(crate) etcd_config: Option<String>,
    /// The data directory of that etcd.
    pub(crate) etcd_data_dir: Option<String>,
    /// On a host without a member: an etcd with other data and ports, or why it cannot be adopted. It matters only to
    /// `--import` and `--adopt`.
    pub(crate) other_etcd: Option<Observed<OtherEtcd>>,
    /// What the operator should know before that etcd is adopted.
    pub(crate) adoption_notes: Vec<String>,
    /// The consents that its adoption needs, each with the consequence.
    #[serde(default)]
    pub(crate) adoption_losses: Vec<(Consent, String)>,
    /// Whether `provision adopt` was interrupted.
    pub(crate) is_adopting: bool,
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// The member's name in the present configuration, if there is one.
    pub(crate) name: Option<String>,
    /// Whether there is data, or a data disk that cannot be read.
    pub(crate) has_data: bool,
    /// On a host without data: the newest backup of the intended cluster on its own disks, or the copy of a CA.
    pub(crate) earlier_data: Option<String>,
    pub(crate) record: Option<ClusterRecord>,
    /// The version of the server's process, if it runs.
    pub(crate) running_version: Option<String>,
    /// The version that the server would start with, if it is installed and does not run.
    pub(crate) stopped_version: Option<String>,
    /// Whether the process is of another binary than the installed one, or on trial.
    pub(crate) is_binary_stale: bool,
    /// The host's member, if it responds and has a leader.
    pub(crate) member: Option<MemberState>,
    /// The members of its cluster; empty without a quorum.
    pub(crate) members: Vec<ClusterMember>,
    pub(crate) pki: PkiInventory,
    /// Why the server would reject the intended configuration.
    pub(crate) rejection: Option<String>,
    /// The users and roles, or why they are unknown; absent without a quorum.
    pub(crate) access: Option<Observed<AccessState>>,
    /// The common names with which clients have lately connected to the member.
    pub(crate) connecting: Vec<String>,
    /// The certificates with which they have connected.
    pub(crate) clients: Vec<SeenClient>,
    /// The message with which the server has stopped because of damaged data.
    pub(crate) damage: Option<String>,
    /// Why the host runs its previous kernel, if it does.
    pub(crate) kernel_problem: Option<String>,
    /// The input of the diagnosis.
    pub(crate) observation: Observation,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SeenClient {
    pub(crate) name: String,
    pub(crate) address: Option<IpAddr>,
    /// The fingerprint of the certificate's CA; absent if the host no longer trusts it.
    pub(crate) ca: Option<String>,
    /// Whether a connection is open now.
    pub(crate) is_connected: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ConfigFile {
    pub(crate) path: String,
    pub(crate) text: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ClusterMember {
    pub(crate) id: MemberId,
    /// Empty for an added member that has not started.
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    /// Empty before the member's first start.
    pub(crate) client_urls: Vec<String>,
    pub(crate) is_learner: bool,
    /// Whether the member counts towards the quorum.
    pub(crate) is_serving: bool,
    pub(crate) is_out_of_space: bool,
}

impl HostState {
    /// Takes the member and its cluster from the host's report.
    pub(crate) fn set_observation(&mut self, observation: Observation) {
        let with_health = |listed: &PeerMember| {
            let health = observation.health_of(listed);
            ClusterMember {
                id: listed.id,
                name: listed.name.clone(),
                peer_urls: listed.peer_urls.clone(),
                client_urls: listed.client_urls.clone(),
                is_learner: listed.is_learner,
                is_serving: health.is_serving(),
                is_out_of_space: health == MemberHealth::OutOfSpace,
            }
        };

        // The member may have lost its leader after it has listed the members.
        let confirmed = observation.member.iter().flat_map(|_| &observation.local.members);
        self.members = confirmed.map(with_health).collect();
        self.member.clone_from(&observation.member);
        self.observation = observation;
    }

    pub(crate) fn stage(&self) -> Option<Stage> {
        self.record.as_ref().map(|record| record.stage)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.is_leader)
    }

    /// The id of the cluster of the host's data, even if the member does not run.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.member
            .as_ref()
            .map(|member| member.cluster_id)
            .or_else(|| self.record.as_ref()?.cluster_id)
    }

    /// The id of the host's member, even if it does not run.
    pub(crate) fn member_id(&self) -> Option<MemberId> {
        self.member
            .as_ref()
            .map(|member| member.id)
            .or_else(|| self.record.as_ref()?.member_id)
    }
}

impl ClusterMember {
    pub(crate) fn any_out_of_space(members: &[ClusterMember]) -> bool {
        members.iter().any(|member| member.is_out_of_space)
    }

    /// Why the cluster cannot spare a member for a restart. `members` are those that one host reports.
    pub(crate) fn why_none_can_restart(members: &[ClusterMember]) -> Option<String> {
        if members.is_empty() {
            return Some("its member does not serve".to_owned());
        }
        let down = members.iter().find(|member| !member.is_serving)?;
        Some(format!("the member {} is not healthy", down.label()))
    }

    /// The name, or the id of a member without one.
    pub(crate) fn label(&self) -> String {
        if self.name.is_empty() {
            self.id.to_string()
        } else {
            self.name.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::observation::Response;
    use crate::diagnosis::tests::{healthy_host, response_of};
    use crate::diagnosis::{Condition, Peer};

    /// The host has the member 1. Returns whether the member 2 serves, and is out of space, if `change` is applied to the
    /// response at its address.
    fn health_of_peer(change: impl FnOnce(&mut Response)) -> (bool, bool) {
        let mut other = healthy_host();
        response_of(&mut other).status.member_id = MemberId(2);
        change(response_of(&mut other));

        let mut observation = healthy_host();
        observation.peers.push(Peer {
            name: "b".to_owned(),
            url: String::new(),
            condition: Condition::Serving,
            cluster: other.cluster,
            revision: None,
            probe: other.probe,
        });
        let listed = |id| PeerMember {
            id: MemberId(id),
            ..PeerMember::default()
        };
        observation.local.members = vec![listed(1), listed(2)];

        let mut state = HostState::default();
        state.set_observation(observation);
        assert!(state.members[0].is_serving);
        (state.members[1].is_serving, state.members[1].is_out_of_space)
    }

    #[test]
    fn member_serves_only_if_it_responds_itself_with_a_quorum() {
        assert_eq!(health_of_peer(|_| {}), (true, false));
        assert_eq!(
            health_of_peer(|peer| peer.status.errors.push("alarm:NOSPACE".to_owned())),
            (true, true)
        );
        assert_eq!(health_of_peer(|peer| peer.status.leader_id = None), (false, false));
        assert_eq!(
            health_of_peer(|peer| peer.read_error = Some("timeout".to_owned())),
            (false, false)
        );
        assert_eq!(
            health_of_peer(|peer| peer.status.member_id = MemberId(3)),
            (false, false)
        );
        assert_eq!(
            health_of_peer(|peer| peer.status.cluster_id = ClusterId(2)),
            (false, false)
        );
    }

    #[test]
    fn members_that_no_quorum_has_confirmed_are_not_reported() {
        let mut state = HostState::default();
        state.set_observation(healthy_host());
        assert!(state.member.is_some());
        assert_eq!(state.members, []);
    }
}
