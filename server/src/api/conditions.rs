//! The `Conditions` service.

use std::sync::Arc;

use proto::holdfastpb::{
    BudgetUsage, ClientCertificate, ClientIssuer, ConditionsRequest, ConditionsResponse, FillingPrefix, ScrubRequest,
    ScrubResponse, conditions_server,
};
use tonic::{Request, Response, Status, async_trait};

use crate::handle::local_member::LocalMember;
use crate::space::{Cause, used_bytes};
use crate::sys::clock;

pub(super) struct ConditionsService {
    pub(super) member: Arc<LocalMember>,
}

#[async_trait]
impl conditions_server::Conditions for ConditionsService {
    async fn get(&self, request: Request<ConditionsRequest>) -> Result<Response<ConditionsResponse>, Status> {
        let member = &self.member;
        let state = member.state();
        member.caller(&request)?.require_root(&state)?;
        let used = used_bytes(&state.view);
        let quota = member.space.quota.unwrap_or_default();
        let filling = member.space.filling_prefixes(used).into_iter().map(|it| FillingPrefix {
            is_history: it.cause == Cause::History,
            bytes: it.bytes,
            bytes_per_hour: (it.bytes_per_second * 3600.0) as u64,
            is_refused: it.is_refused(used, quota),
            seconds_left: it
                .time_left(used, quota)
                .map_or(-1, |left| left.as_secs().cast_signed()),
            prefix: it.prefix.into(),
        });
        let budgets = member.space.budgets.iter().map(|(budget, bytes)| BudgetUsage {
            prefix: budget.prefix.clone().into(),
            bytes,
            budget: budget.bytes,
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
        Ok(Response::new(ConditionsResponse {
            header: member.header(state.view.revision()),
            damage: member.scrub.damage.load().as_deref().cloned().unwrap_or_default(),
            scrubbed: member.metrics.scrub.last_success.get(),
            filling: filling.collect(),
            budgets: budgets.collect(),
            certificates: certificates.collect(),
            clients: clients.collect(),
        }))
    }

    async fn scrub(&self, request: Request<ScrubRequest>) -> Result<Response<ScrubResponse>, Status> {
        let state = self.member.state();
        self.member.caller(&request)?.require_root(&state)?;
        self.member.scrub.request.notify_one();
        Ok(Response::new(ScrubResponse {
            header: self.member.header(state.view.revision()),
        }))
    }
}
