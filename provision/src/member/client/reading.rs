//! Calls that read the keys and the list of members.

use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{Member, MemberListRequest, RangeRequest};

use super::{Client, LOOK_LIMIT, MemberError};
use crate::member::PeerMember;
use crate::spec::MEMBERS_MAX;

impl Client {
    /// This member's local view of the member list; needs no leader.
    pub(crate) fn members(&mut self) -> Result<Vec<PeerMember>, MemberError> {
        let mut cluster = ClusterClient::new(self.channel.clone());
        let request = MemberListRequest {
            linearizable: false,
        };
        let answer = self.call("Cluster.MemberList", self.look_limit, async move {
            cluster.member_list(request).await
        })?;
        self.known(answer.members)
    }

    /// # Errors
    /// When there are more members than a cluster can have.
    pub(in crate::member) fn known(
        &self,
        members: Vec<Member>,
    ) -> Result<Vec<PeerMember>, MemberError> {
        if members.len() > MEMBERS_MAX {
            return Err(MemberError::Strange {
                url: self.url.clone(),
                what: format!("{} members", members.len()),
            });
        }
        let known = |member: Member| PeerMember {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            is_learner: member.is_learner,
        };
        Ok(members.into_iter().map(known).collect())
    }

    /// The number of keys; `None` if authentication is enabled and this client has no user.
    pub(crate) fn count_keys(&mut self) -> Result<Option<u64>, MemberError> {
        let mut kv = KvClient::new(self.channel.clone());
        let request = RangeRequest {
            // From the first key to the last.
            key: vec![0].into(),
            range_end: vec![0].into(),
            count_only: true,
            ..Default::default()
        };
        let answer = self.call(
            "KV.Range",
            LOOK_LIMIT,
            async move { kv.range(request).await },
        );
        match answer {
            Ok(answer) => Ok(Some(u64::try_from(answer.count).unwrap_or(0))),
            Err(MemberError::Refused { message, .. }) if message.contains("user name") => Ok(None),
            Err(error) => Err(error),
        }
    }
}
