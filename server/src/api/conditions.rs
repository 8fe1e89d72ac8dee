//! The `Conditions` service.

use std::sync::Arc;

use proto::holdfastpb::{
    BudgetUsage, ClientCertificate, ClientIssuer, ConditionsRequest, ConditionsResponse, DifferingMember,
    FillingPrefix, ScrubRequest, ScrubResponse, conditions_server,
};
use tonic::{Request, Response, Status, async_trait};

use crate::handle::local_member::LocalMember;
use crate::space::rule::Quota;
use crate::sys::clock;
use crate::tasks::traffic_samples::current_sample;

pub(super) struct ConditionsService {
    pub(super) member: Arc<LocalMember>,
}

/// The prefixes that the quota guard reports or refuses at this member.
pub(super) fn filling_prefixes(member: &LocalMember) -> Vec<FillingPrefix> {
    member
        .space
        .report(&member.state().view, member.transport.cluster_time().as_secs())
}

#[async_trait]
impl conditions_server::Conditions for ConditionsService {
    async fn get(&self, request: Request<ConditionsRequest>) -> Result<Response<ConditionsResponse>, Status> {
        let member = &self.member;
        let state = member.state();
        member.caller(&request)?.require_root(&state)?;
        let budgets = member.space.budgets();
        let budgets = budgets.iter().map(|(budget, bytes)| BudgetUsage {
            prefix: budget.prefix.clone().into(),
            bytes,
            budget: budget.bytes,
            is_full: Some(budgets.is_full(budget)),
        });
        let earliest = member.metrics.client_certificates.earliest(clock::monotonic());
        let certificates = earliest.into_iter().map(|(name, (validity, from))| ClientCertificate {
            name,
            address: from.map(|ip| ip.to_string()).unwrap_or_default(),
            not_before: validity.not_before,
            not_after: validity.not_after,
        });
        let issuers = member.metrics.client_certificates.issuers(clock::monotonic());
        let clients = issuers
            .into_iter()
            .map(|((name, from), issuer, is_connected)| ClientIssuer {
                name,
                address: from.map(|ip| ip.to_string()).unwrap_or_default(),
                issuer,
                is_connected,
            });
        let differing = member.scrub.differing_members.load();
        let differing = differing.iter().map(|other| DifferingMember {
            name: other.name.clone(),
            difference: other.difference.clone(),
        });
        Ok(Response::new(ConditionsResponse {
            differing_members: differing.collect(),
            header: member.header_of(&state),
            damage: member.scrub.damage.load().as_deref().cloned().unwrap_or_default(),
            scrubbed: member.metrics.scrub.last_success.get(),
            filling: filling_prefixes(member),
            budgets: budgets.collect(),
            certificates: certificates.collect(),
            clients: clients.collect(),
            copy_of: member.scrub.copy_marker.sender(),
            guard_mark_percent: Some(100),
            reserve: member.space.guarded_quota().map_or(0, Quota::reserve),
            traffic: member.metrics.traffic.report(&current_sample(member)),
            refused: member.metrics.requests.refused.report(clock::monotonic()),
            served: member.metrics.served_users.report(clock::monotonic()),
            notes_gateway: true,
        }))
    }

    async fn scrub(&self, request: Request<ScrubRequest>) -> Result<Response<ScrubResponse>, Status> {
        let state = self.member.state();
        self.member.caller(&request)?.require_root(&state)?;
        self.member.scrub.request.notify_one();
        Ok(Response::new(ScrubResponse {
            header: self.member.header_of(&state),
        }))
    }
}
