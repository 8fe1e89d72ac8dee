//! The cluster service: lists and changes the members.
//!
//! A membership change is checked twice. This module checks that the cluster would keep its quorum. When the change is
//! applied, the state machine checks that the change is valid for the membership at that point.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensus::{ConfigurationChange, ConfigurationChangeKind, NodeId};
use proto::etcdserverpb::cluster_server;
use proto::etcdserverpb::{
    Member as MemberMessage, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse, ResponseHeader,
};
use state_machine::{Member, MemberChange, MemberId, Members, RequestError};
use tonic::{Request, Response, Status, async_trait};

use super::audit::Audit;
use crate::config::PeerUrl;
use crate::handle::local_member::LocalMember;
use crate::handle::status::{BadRequest, from_request_error};
use crate::sys::clock;
use crate::threads::requests::SubmitError;

/// A connection counts as healthy after this long; etcd's value.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

pub(super) struct ClusterService {
    member: Arc<LocalMember>,
}

impl ClusterService {
    pub(super) fn new(member: Arc<LocalMember>) -> ClusterService {
        ClusterService { member }
    }

    /// Submits a membership change to the log. Returns the member list once the change is applied.
    async fn change(
        &self,
        kind: ConfigurationChangeKind,
        id: MemberId,
        context: Option<String>,
    ) -> Result<Vec<MemberMessage>, Status> {
        if !NodeId(id.0).is_valid() {
            return Err(from_request_error(RequestError::MemberNotFound));
        }
        let change = ConfigurationChange {
            // The id is assigned when the change is submitted.
            id: 0,
            kind,
            node_id: NodeId(id.0),
            context: context.map(Bytes::from),
        };
        let applied = self.member.requests.submit_change(change).await?;
        applied.result.map_err(from_request_error)?;
        Ok(messages(&self.member.state().members))
    }

    /// The header for responses of the cluster service, which carry no revision.
    fn header(&self) -> Option<ResponseHeader> {
        self.member.header(mvcc::Revision(0))
    }
}

fn messages(members: &Members) -> Vec<MemberMessage> {
    members.iter().map(message).collect()
}

fn message(member: &Member) -> MemberMessage {
    MemberMessage {
        id: member.id.0,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.learner,
    }
}

/// Whether `members` voters form a quorum in a cluster of `voters` voters.
fn is_quorum(members: usize, voters: usize) -> bool {
    members > voters / 2
}

/// The numbers that decide whether a membership change is safe.
struct QuorumHealth {
    voters: usize,
    /// Voters that have started at least once.
    started: usize,
    /// Voters connected to this member for at least [`HEALTHY_AFTER`], and this member itself.
    connected: usize,
}

impl QuorumHealth {
    fn of(member: &LocalMember) -> QuorumHealth {
        let state = member.state();
        let voters = || state.members.iter().filter(|member| !member.learner);
        QuorumHealth {
            voters: voters().count(),
            started: voters().filter(|voter| !voter.name.is_empty()).count(),
            connected: voters()
                .filter_map(|voter| active_for(member, voter.id))
                .filter(|time| *time >= HEALTHY_AFTER)
                .count(),
        }
    }

    /// Checks that adding a member is safe. The new member may never start, so the existing members must keep a quorum
    /// without it. A learner is meant to become a voter, so the connected members must already form a quorum of the
    /// enlarged cluster.
    fn check_add(&self, is_learner: bool) -> Result<(), BadRequest> {
        let is_second = self.started == 1 && self.voters == 1;
        if !is_learner && !is_second && !is_quorum(self.started, self.voters + 1) {
            return Err(BadRequest::NotEnoughStarted);
        }
        if self.voters > 1 && !is_quorum(self.connected, self.voters + 1) {
            return Err(BadRequest::Unhealthy);
        }
        Ok(())
    }

    fn check_promote(&self) -> Result<(), BadRequest> {
        if is_quorum(self.started + 1, self.voters + 1) {
            Ok(())
        } else {
            Err(BadRequest::NotEnoughStarted)
        }
    }

    /// Checks that removing the voter `leaving` is safe; `None` stands for an unknown member. Removing a member that is
    /// down does not reduce the number of connected voters. A member that has only just connected may be needed for the
    /// quorum, so it is not treated as down, and its removal may be refused.
    fn check_remove(&self, leaving: Option<&Member>, is_active: bool) -> Result<(), BadRequest> {
        let is_started = leaving.is_some_and(|member| !member.name.is_empty());
        let others = self.voters - usize::from(leaving.is_some());
        if !is_quorum(self.started - usize::from(is_started), others) {
            return Err(BadRequest::NotEnoughStarted);
        }
        if is_active && self.connected < 2 + (self.voters - 1) / 2 {
            return Err(BadRequest::Unhealthy);
        }
        Ok(())
    }
}

/// How long the member `id` has been connected to the local member; [`Duration::MAX`] for the local member itself.
fn active_for(member: &LocalMember, id: MemberId) -> Option<Duration> {
    if id == member.identity().member {
        Some(Duration::MAX)
    } else {
        member.transport.active_for(NodeId(id.0))
    }
}

#[async_trait]
impl cluster_server::Cluster for ClusterService {
    async fn member_list(&self, request: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let state = if request.into_inner().linearizable {
            self.member.linearizable_state().await?
        } else {
            self.member.state()
        };
        caller.require_user(&state)?;
        Ok(Response::new(MemberListResponse {
            header: self.header(),
            members: messages(&state.members),
        }))
    }

    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let mut peer_urls = peer_urls(&request.get_ref().peer_urls)?;
        let caller = self.member.caller(&request)?;
        caller.require_root(&self.member.state())?;
        peer_urls.sort_unstable();
        let seconds = clock::since_unix_epoch().as_secs();
        let added = Member {
            id: MemberId::from_peer_urls(&peer_urls, &seconds.to_string()),
            peer_urls,
            learner: request.get_ref().is_learner,
            name: String::new(),
            client_urls: Vec::new(),
        };
        let change = MemberChange::Add(added.clone());
        let checked = self.member.state().members.check(&change);
        checked.map_err(from_request_error)?;
        self.check_quorum_health(|health| health.check_add(added.learner))?;
        let kind = if added.learner {
            ConfigurationChangeKind::AddLearnerNode
        } else {
            ConfigurationChangeKind::AddNode
        };
        let context = serde_json::to_string(&added).expect("a member is plain data");
        let audit = Audit::begin(
            &request,
            &caller,
            "add a member",
            &format!("{} at {}", added.id, added.peer_urls.join(",")),
        );
        let members = audit.finish(self.change(kind, added.id, Some(context)).await)?;
        Ok(Response::new(MemberAddResponse {
            header: self.header(),
            member: Some(message(&added)),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let id = MemberId(request.get_ref().id);
        caller.require_root(&self.member.state())?;
        self.check_removal(id).await?;
        let audit = Audit::begin(&request, &caller, "remove a member", &id.to_string());
        let members = audit.finish(self.remove(id).await)?;
        Ok(Response::new(MemberRemoveResponse {
            header: self.header(),
            members,
        }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let state = self.member.state();
        caller.require_root(&state)?;
        let id = MemberId(request.get_ref().id);
        let updated = Member {
            id,
            peer_urls: request.get_ref().peer_urls.clone(),
            // Keep the learner flag. etcd takes the flag from this change, and would never be able to promote a learner
            // that it had recorded as a voter.
            learner: state.members.get(id).is_some_and(|member| member.learner),
            name: String::new(),
            client_urls: Vec::new(),
        };
        let kind = ConfigurationChangeKind::UpdateNode;
        let context = serde_json::to_string(&updated).expect("a member is plain data");
        let audit = Audit::begin(
            &request,
            &caller,
            "update a member",
            &format!("{id} at {}", updated.peer_urls.join(",")),
        );
        let members = audit.finish(self.change(kind, updated.id, Some(context)).await)?;
        Ok(Response::new(MemberUpdateResponse {
            header: self.header(),
            members,
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let id = MemberId(request.get_ref().id);
        caller.require_root(&self.member.state())?;
        let audit = Audit::begin(&request, &caller, "promote a member", &id.to_string());
        let members = if self.member.is_leader() {
            audit.finish(self.promote_as_leader(id).await)?
        } else {
            let token = request.metadata().get("token");
            let token = token.and_then(|token| token.to_str().ok());
            audit.finish(self.member.forward_promotion(id, token).await)?;
            messages(&self.member.state().members)
        };
        Ok(Response::new(MemberPromoteResponse {
            header: self.header(),
            members,
        }))
    }
}

impl ClusterService {
    fn check_quorum_health(&self, check: impl FnOnce(&QuorumHealth) -> Result<(), BadRequest>) -> Result<(), Status> {
        if self.member.limits().strict_reconfiguration {
            Ok(check(&QuorumHealth::of(&self.member))?)
        } else {
            Ok(())
        }
    }

    async fn check_removal(&self, id: MemberId) -> Result<(), Status> {
        let state = self.member.state();
        let leaving = state.members.get(id);
        if !leaving.is_some_and(|member| member.learner) {
            let is_active = leaving.is_some() && active_for(&self.member, id).is_some();
            self.check_quorum_health(|health| health.check_remove(leaving, is_active))?;
        }
        // etcd exits if it finds the removal of the last voter in its log, so that entry must never be written.
        let removal = MemberChange::Remove(id);
        if state.members.check(&removal) == Err(RequestError::LastVoter) {
            let state = self.member.linearizable_state().await?;
            state.members.check(&removal).map_err(from_request_error)?;
        }
        Ok(())
    }

    /// Removes a member that has passed [`ClusterService::check_removal`]. Returns the remaining members.
    async fn remove(&self, id: MemberId) -> Result<Vec<MemberMessage>, Status> {
        // The leader is the first to know that the removal is committed, so it must be a member that stays.
        if self.member.leader() == id.0 {
            self.member.depose(id).await?;
            // A new leader drops a change of the members until it has committed an entry.
            self.member.linearizable_state().await?;
            self.check_removal(id).await?;
        }

        // The others may refuse this member's connections before it has received the commit of its own removal.
        tokio::select! {
            biased;
            members = self.change(ConfigurationChangeKind::RemoveNode, id, None) => members,
            () = self.member.removed.cancelled(), if id == self.member.identity().member => {
                let mut members = messages(&self.member.state().members);
                members.retain(|member| member.id != id.0);
                Ok(members)
            }
        }
    }

    /// Promotes a learner to a voter, if it has at least 90 % of the leader's log.
    async fn promote_as_leader(&self, id: MemberId) -> Result<Vec<MemberMessage>, Status> {
        let promoted = self.promote(id).await;
        let metrics = &self.member.metrics.server;
        match &promoted {
            Ok(_) => {
                metrics.learner_promote_successes.inc();
            }
            Err(status) => metrics.count_promote_failure(status.message()),
        }
        promoted
    }

    async fn promote(&self, id: MemberId) -> Result<Vec<MemberMessage>, Status> {
        if self.member.state().members.get(id).is_none() {
            // Another member may have acknowledged the addition before the local member has applied it, so catch up
            // first.
            self.member.linearizable_state().await?;
        }
        let progress = self.member.progress().await?;
        let matched = |id: u64| {
            let of = progress.iter().find(|progress| progress.id.0 == id);
            of.map(|progress| progress.matched.0)
        };
        let own = matched(self.member.identity().member.0);
        let (Some(learner), Some(own)) = (matched(id.0), own) else {
            return Err(from_request_error(RequestError::MemberNotFound));
        };
        let promotion = MemberChange::Promote(id);
        let checked = self.member.state().members.check(&promotion);
        checked.map_err(from_request_error)?;
        if learner * 10 < own * 9 {
            return Err(BadRequest::LearnerNotReady.into());
        }
        self.check_quorum_health(QuorumHealth::check_promote)?;
        let context = format!(r#"{{"id":{},"peerURLs":null,"isPromote":true}}"#, id.0);
        self.change(ConfigurationChangeKind::AddNode, id, Some(context)).await
    }
}

impl LocalMember {
    /// Promotes a learner on behalf of another member. Returns the resulting member list in the JSON format of the peer
    /// protocol. `token` identifies the client, whose permissions the other member has already checked.
    pub(crate) async fn promote_for_peer(
        self: &Arc<Self>,
        id: MemberId,
        token: Option<&str>,
    ) -> Result<Vec<u8>, Status> {
        let mut request = Request::new(());
        if let Some(token) = token.and_then(|token| token.parse().ok()) {
            request.metadata_mut().insert("token", token);
            self.caller(&request)?.require_root(&self.state())?;
        }
        if !self.is_leader() {
            return Err(SubmitError::NoLeader.into());
        }
        ClusterService::new(self.clone()).promote_as_leader(id).await?;
        Ok(self.members_json())
    }
}

/// Validates peer URLs and returns them trimmed, which is the form in which they are stored.
fn peer_urls(urls: &[String]) -> Result<Vec<String>, Status> {
    let urls = urls
        .iter()
        .map(|url| PeerUrl::to_advertise(url))
        .map(|url| url.map(|url| url.to_string()));
    match urls.collect::<Result<Vec<_>, _>>() {
        Ok(urls) if !urls.is_empty() => Ok(urls),
        _ => Err(BadRequest::InvalidMemberUrls.into()),
    }
}
