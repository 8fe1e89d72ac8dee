//! Plans the steps that need a serving member.

use super::{FinalStep, Plan};
use crate::applications::single_host;
use crate::client::MemberStatus;
use crate::config::{Cluster, Spec, Stage, TlsMode};
use crate::desired::PKI_UNIT;
use crate::host::facts::Facts;
use crate::paths::SERVER_UNIT;
use crate::setup::Request;

pub(crate) struct MemberFacts {
    /// `None` unless the member has a leader.
    pub(crate) status: Option<MemberStatus>,
    /// The URLs at which the other members look for it, if it reports them.
    pub(crate) listed_peer_urls: Option<Vec<String>>,
    pub(crate) wanted_peer_urls: Vec<String>,
    pub(crate) has_data: bool,
    /// Whether the installer of the etcd that it has replaced could harm it, or it lacks that etcd's dependencies.
    pub(crate) is_unprotected: bool,
    pub(crate) is_first_boot_pending: bool,
    pub(crate) clients: single_host::Difference,
    /// Whether this host has to enable authentication, and no change of its applications does so.
    pub(crate) may_lack_authentication: bool,
}

/// The steps that follow those of `plan`.
pub(crate) fn final_steps(
    spec: &Spec,
    facts: &Facts,
    member: &MemberFacts,
    plan: &Plan,
    request: &Request,
) -> Vec<FinalStep> {
    let (is_bootstrap, starts) = (request.starts_member(), plan.starts_server() || plan.restarts_server());
    let mut steps = Vec::new();

    // A running member cannot be queried until the plan has replaced the host's certificates.
    let regains_access = facts.unit(SERVER_UNIT).ready && plan.issues_certificates();
    if !is_bootstrap && !starts && !regains_access && member.status.is_none() {
        return steps;
    }
    if !member.clients.changes.is_empty() {
        steps.push(FinalStep::SetClients(member.clients.changes.clone()));
    }
    if member.may_lack_authentication {
        steps.push(FinalStep::EnableAuthentication);
    }
    if request.is_reload() {
        return steps;
    }

    // A teardown has stopped it.
    if is_bootstrap && !plan.is_empty() && spec.tls.mode == TlsMode::ClusterCa && !facts.unit(PKI_UNIT).active {
        steps.push(FinalStep::StartSigner);
    }

    // `apply` only completes the record of an interrupted bootstrap, because it does not verify the cluster.
    let is_founding = facts
        .state
        .cluster
        .as_ref()
        .is_some_and(|record| record.stage == Stage::Founding);
    if (is_bootstrap || is_founding) && !is_recorded(spec, facts, member.status.as_ref()) {
        steps.push(FinalStep::RecordMember);
    }

    // A member that cannot be queried now may have other URLs, unless it is new.
    let may_differ = match &member.listed_peer_urls {
        Some(listed) => member.wanted_peer_urls.iter().any(|url| !listed.contains(url)),
        None => starts && (member.has_data || !plan.disk.is_empty()),
    };
    if may_differ {
        steps.push(FinalStep::UpdatePeerUrls(member.wanted_peer_urls.clone()));
    }

    if member.is_unprotected {
        steps.push(FinalStep::ProtectAdoptedMember);
    }
    if request.ends_first_boot && member.is_first_boot_pending {
        steps.push(FinalStep::FinishFirstBoot);
    }
    steps
}

/// A learner needs no record.
fn is_recorded(spec: &Spec, facts: &Facts, status: Option<&MemberStatus>) -> bool {
    match (&facts.state.cluster, status) {
        (_, Some(status)) if status.is_learner => true,
        (Some(record), Some(status)) => {
            record.stage == Stage::Member
                && (spec.cluster == Cluster::Single || !record.is_single)
                && record.cluster_id == Some(status.cluster_id)
                && record.member_id == Some(status.member_id)
        }
        _ => false,
    }
}
