//! The gRPC calls that list and change the members.

use std::time::Duration;

use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};

use super::{MemberAddress, MemberClient, MemberError, PeerMember};
use crate::config::{ClusterId, MemberId};

/// The connection timeout. It is short because callers can try another member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a membership change, which waits for a quorum and possibly for an election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long to retry a rejected membership change. etcd adds and removes members only after all members have been
/// connected for five seconds.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The error that etcd returns until all members have been connected for five seconds.
const NOT_SETTLED: &str = "etcdserver: unhealthy cluster";

/// A connection to one member.
#[derive(Debug)]
pub(crate) struct MembershipClient {
    client: MemberClient,
}

/// The members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberList {
    pub(crate) cluster_id: ClusterId,
    /// The member that responded.
    pub(crate) member_id: MemberId,
    pub(crate) members: Vec<PeerMember>,
}

impl MembershipClient {
    /// Connects to a member.
    pub(crate) fn connect(address: &MemberAddress) -> Result<MembershipClient, MemberError> {
        Ok(MembershipClient {
            client: MemberClient::connect_with_timeout(address, CONNECT_TIMEOUT)?,
        })
    }

    /// The list of members, confirmed by a quorum at the time of the call.
    ///
    /// # Errors
    /// When the call fails, as it does without a quorum.
    pub(crate) fn list(&mut self) -> Result<MemberList, MemberError> {
        let mut cluster = ClusterClient::new(self.client.channel());
        let request = MemberListRequest { linearizable: true };
        let response = self.call("Cluster.MemberList", cluster.member_list(request))?;
        let header = response.header.unwrap_or_default();
        Ok(MemberList {
            cluster_id: ClusterId(header.cluster_id),
            member_id: MemberId(header.member_id),
            members: self.client.convert_members(response.members)?,
        })
    }

    /// Adds a learner and returns its id.
    pub(crate) fn add_learner(&mut self, peer: &str) -> Result<MemberId, MemberError> {
        let cluster = ClusterClient::new(self.client.channel());
        let request = MemberAddRequest {
            peer_urls: vec![peer.to_owned()],
            is_learner: true,
        };
        let add = async || cluster.clone().member_add(request.clone()).await;
        let response = self.call("Cluster.MemberAdd", retry_until_settled(add))?;
        Ok(MemberId(response.member.map_or(0, |member| member.id)))
    }

    /// Promotes a learner to a voting member.
    ///
    /// # Errors
    /// When the call fails, for example because the learner has not caught up with the leader yet.
    pub(crate) fn promote(&mut self, id: MemberId) -> Result<(), MemberError> {
        let mut cluster = ClusterClient::new(self.client.channel());
        let request = MemberPromoteRequest { id: id.0 };
        self.call("Cluster.MemberPromote", cluster.member_promote(request))?;
        Ok(())
    }

    /// Changes the peer URLs of a member in the cluster.
    pub(crate) fn update(&mut self, id: MemberId, peer_urls: Vec<String>) -> Result<(), MemberError> {
        let mut cluster = ClusterClient::new(self.client.channel());
        let request = MemberUpdateRequest { id: id.0, peer_urls };
        self.call("Cluster.MemberUpdate", cluster.member_update(request))?;
        Ok(())
    }

    /// Removes a member.
    pub(crate) fn remove(&mut self, id: MemberId) -> Result<(), MemberError> {
        let cluster = ClusterClient::new(self.client.channel());
        let request = MemberRemoveRequest { id: id.0 };
        let remove = async || cluster.clone().member_remove(request).await;
        self.call("Cluster.MemberRemove", retry_until_settled(remove))?;
        Ok(())
    }

    fn call<T>(
        &mut self,
        call: &'static str,
        future: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, MemberError> {
        self.client.call(call, CHANGE_TIMEOUT, future)
    }
}

/// Retries `send` while the members are still connecting to each other, for example after a start or a leader change.
async fn retry_until_settled<T>(
    send: impl AsyncFn() -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<tonic::Response<T>, tonic::Status> {
    let end = tokio::time::Instant::now() + SETTLE_TIMEOUT;
    loop {
        match send().await {
            Err(status) if status.message() == NOT_SETTLED && tokio::time::Instant::now() < end => {
                tokio::time::sleep(SETTLE_RETRY_DELAY).await;
            }
            response => return response,
        }
    }
}
