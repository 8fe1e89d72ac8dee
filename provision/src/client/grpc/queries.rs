//! Calls that read the keys and the list of members.

use std::time::Duration;

use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{
    AuthStatusRequest, AuthenticateRequest, Member, MemberListRequest, RangeRequest, ResponseHeader,
};
use proto::holdfastpb::conditions_client::ConditionsClient;
use proto::holdfastpb::{ConditionsRequest, ConditionsResponse, ScrubRequest};
use tonic::Code;

use super::{MemberClient, MemberError, READ_TIMEOUT};
use crate::client::PeerMember;
use crate::config::{MEMBERS_MAX, MemberId};

impl MemberClient {
    /// This member's local view of the member list. The call works without a leader.
    pub(crate) fn members(&mut self) -> Result<Vec<PeerMember>, MemberError> {
        let mut cluster = ClusterClient::new(self.channel.clone());
        let request = MemberListRequest { linearizable: false };
        let call = cluster.member_list(request);
        let response = self.call("Cluster.MemberList", self.read_timeout, call)?;
        self.convert_members(response.members)
    }

    /// # Errors
    /// When there are more members than a cluster can have.
    pub(in crate::client) fn convert_members(&self, members: Vec<Member>) -> Result<Vec<PeerMember>, MemberError> {
        if members.len() > MEMBERS_MAX {
            return Err(MemberError::Implausible {
                url: self.url.clone(),
                what: format!("{} members", members.len()),
            });
        }
        let convert = |member: Member| PeerMember {
            id: MemberId(member.id),
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            is_learner: member.is_learner,
        };
        Ok(members.into_iter().map(convert).collect())
    }

    pub(crate) fn start_scrub(&mut self) -> Result<(), MemberError> {
        let mut conditions = ConditionsClient::new(self.channel.clone());
        self.call("Conditions.Scrub", self.read_timeout, conditions.scrub(ScrubRequest {}))
            .map(drop)
    }

    /// What needs attention on this member; nothing if it runs etcd or an earlier release.
    pub(crate) fn conditions(&mut self) -> Result<ConditionsResponse, MemberError> {
        let mut conditions = ConditionsClient::new(self.channel.clone());
        match self.call(
            "Conditions.Get",
            self.read_timeout,
            conditions.get(ConditionsRequest {}),
        ) {
            Err(MemberError::Refused {
                code: Code::Unimplemented,
                ..
            }) => Ok(ConditionsResponse::default()),
            result => result,
        }
    }

    /// The header of a linearizable read, and whether authentication is enabled. Unlike `Status`, the call needs no
    /// user.
    pub(crate) fn auth_status(&mut self) -> Result<(ResponseHeader, bool), MemberError> {
        let mut auth = AuthClient::new(self.channel.clone());
        let call = auth.auth_status(AuthStatusRequest {});
        let response = self.call("Auth.AuthStatus", self.read_timeout, call)?;
        Ok((response.header.unwrap_or_default(), response.enabled))
    }

    /// Whether authentication is enabled, also with etcd 3.4, which lacks `AuthStatus`; `None` if the member does not
    /// tell.
    pub(crate) fn has_authentication(&mut self) -> Option<bool> {
        if let Ok((_, is_enabled)) = self.auth_status() {
            return Some(is_enabled);
        }
        // No user has an empty name.
        let mut auth = AuthClient::new(self.channel.clone());
        let call = auth.authenticate(AuthenticateRequest::default());
        let refusal = self
            .call("Auth.Authenticate", self.read_timeout, call)
            .err()?
            .to_string();
        [("authentication failed", true), ("is not enabled", false)]
            .into_iter()
            .find_map(|(words, is_enabled)| refusal.contains(words).then_some(is_enabled))
    }

    /// Checks that this client may do maintenance, which needs the role root if authentication is enabled. The member
    /// checks the role before it rejects the revision, so the call does no work and needs no quorum.
    pub(crate) fn check_root_access(&mut self) -> Result<(), MemberError> {
        match self.hash_kv(i64::MAX, self.read_timeout) {
            Err(MemberError::Refused { message, .. }) if message.contains("future revision") => Ok(()),
            result => result.map(drop),
        }
    }

    /// Reads one key linearizably. As in `etcdctl endpoint health`, a missing user or permission is no failure.
    pub(crate) fn check_linearizable_read(&mut self) -> Result<(), MemberError> {
        self.check_linearizable_read_within(READ_TIMEOUT)
    }

    pub(in crate::client) fn check_linearizable_read_within(&mut self, timeout: Duration) -> Result<(), MemberError> {
        let mut kv = KvClient::new(self.channel.clone());
        let request = RangeRequest {
            key: "health".into(),
            count_only: true,
            ..Default::default()
        };
        match self.call("KV.Range", timeout, kv.range(request)) {
            Err(MemberError::Refused {
                code: Code::PermissionDenied | Code::InvalidArgument | Code::Unauthenticated,
                ..
            }) => Ok(()),
            result => result.map(drop),
        }
    }

    /// The number of keys at `revision`. The call works without a leader.
    pub(crate) fn count_keys_at(&mut self, revision: u64) -> Result<u64, MemberError> {
        let mut kv = KvClient::new(self.channel.clone());
        let request = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            revision: revision.cast_signed(),
            count_only: true,
            serializable: true,
            ..Default::default()
        };
        Ok(self
            .call("KV.Range", READ_TIMEOUT, kv.range(request))?
            .count
            .cast_unsigned())
    }
}
