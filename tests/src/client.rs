//! Clients generated from our own description of the wire format.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dialer::Connector;
use proto::authpb::UserAddOptions;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::{
    self as wire, AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest,
    CompactionResponse, DefragmentRequest, DeleteRangeResponse, HashKvRequest, HashKvResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, MemberListRequest, PutRequest, PutResponse,
    RangeRequest, RangeResponse, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
};
use proto::holdfastpb::conditions_client::ConditionsClient;
use proto::v3electionpb::election_client::ElectionClient;
use proto::v3lockpb::lock_client::LockClient;
use rustls::ClientConfig;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::pki::{self, Identity};
use crate::requests;

/// If a call takes longer than this, the server is considered hung.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Larger than any response in the tests.
const MESSAGE_BYTES_MAX: usize = 512 * 1024 * 1024;

/// The services of one member over one connection, which is opened on first use and reopened when it breaks.
#[derive(Clone, Debug)]
pub struct Client {
    pub channel: Channel,
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lock: LockClient<Channel>,
    pub election: ElectionClient<Channel>,
    pub auth: AuthClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
    /// The service for conditions, which only Holdfast has.
    pub conditions: ConditionsClient<Channel>,
    pub cluster: ClusterClient<Channel>,
}

impl Client {
    /// A client for the member at `url`. With `https`, it has the fixture's certificate of root.
    ///
    /// # Panics
    /// If `url` is invalid.
    pub fn new(url: &str) -> Client {
        Client::with_timeout(url, CALL_TIMEOUT)
    }

    /// A client for the member at `url`, whose calls time out after `timeout`.
    ///
    /// # Panics
    /// If `url` is invalid.
    pub fn with_timeout(url: &str, timeout: Duration) -> Client {
        Client::with_identity(url, timeout, Identity::Root)
    }

    /// Like [`Client::with_timeout`], with a choice of the certificate.
    ///
    /// # Panics
    /// If `url` is invalid.
    pub fn with_identity(url: &str, timeout: Duration, identity: Identity) -> Client {
        let tls = url.starts_with("https://").then(|| pki::client_config(identity));
        Client::with_tls(url, timeout, tls)
    }

    /// Like [`Client::with_timeout`], for a member whose certificates are not the fixture's.
    ///
    /// # Panics
    /// If `url` is invalid.
    pub fn with_tls(url: &str, timeout: Duration, tls: Option<Arc<ClientConfig>>) -> Client {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("a URL");
        let channel = endpoint
            .timeout(timeout)
            .connect_timeout(timeout)
            .connect_with_connector_lazy(Connector::new(tls, Duration::MAX));
        Client {
            channel: channel.clone(),
            kv: KvClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            conditions: ConditionsClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            cluster: ClusterClient::new(channel),
        }
    }

    /// Whether the member serves linearizable reads, even if only to authenticated users.
    pub async fn is_serving(&self) -> bool {
        match self.range(requests::get("\0")).await {
            Ok(_) => true,
            Err(status) => matches!(
                status.message(),
                "etcdserver: user name is empty" | "etcdserver: permission denied"
            ),
        }
    }

    /// Creates root, without a password, and enables authentication. Can be repeated after a failure.
    pub async fn enable_auth(&self) -> Result<(), Status> {
        let root = || "root".to_owned();

        let mut auth = self.auth.clone();
        let user = AuthUserAddRequest {
            name: root(),
            options: Some(UserAddOptions { no_password: true }),
            ..AuthUserAddRequest::default()
        };
        if let Err(status) = auth.user_add(user).await
            && status.message() != "etcdserver: user name already exists"
        {
            return Err(status);
        }
        let grant = AuthUserGrantRoleRequest {
            user: root(),
            role: root(),
        };
        auth.user_grant_role(grant).await?;
        auth.auth_enable(AuthEnableRequest {}).await.map(drop)
    }

    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        Ok(self.kv.clone().range(request).await?.into_inner())
    }

    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<PutResponse, Status> {
        self.put_with_lease(key, value, 0).await
    }

    pub async fn put_with_lease(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: i64,
    ) -> Result<PutResponse, Status> {
        let request = PutRequest {
            lease,
            ..requests::put(key, value)
        };
        Ok(self.kv.clone().put(request).await?.into_inner())
    }

    /// An empty `range_end` deletes the single key.
    pub async fn delete(
        &self,
        key: impl Into<Bytes>,
        range_end: impl Into<Bytes>,
    ) -> Result<DeleteRangeResponse, Status> {
        let request = requests::delete(key, range_end);
        Ok(self.kv.clone().delete_range(request).await?.into_inner())
    }

    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        Ok(self.kv.clone().txn(request).await?.into_inner())
    }

    /// Compacts physically: the response arrives once the old revisions are removed from the database.
    pub async fn compact(&self, revision: i64) -> Result<CompactionResponse, Status> {
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        Ok(self.kv.clone().compact(request).await?.into_inner())
    }

    pub async fn defragment(&self) -> Result<(), Status> {
        let mut maintenance = self.maintenance.clone();
        maintenance.defragment(DefragmentRequest {}).await.map(drop)
    }

    pub async fn grant_lease(&self, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
        let request = LeaseGrantRequest { id, ttl };
        Ok(self.lease.clone().lease_grant(request).await?.into_inner())
    }

    pub async fn revoke_lease(&self, id: i64) -> Result<LeaseRevokeResponse, Status> {
        let request = LeaseRevokeRequest { id };
        Ok(self.lease.clone().lease_revoke(request).await?.into_inner())
    }

    /// Lists the members, linearizably.
    pub async fn members(&self) -> Result<Vec<wire::Member>, Status> {
        let request = MemberListRequest { linearizable: true };
        let response = self.cluster.clone().member_list(request).await?;
        Ok(response.into_inner().members)
    }

    /// Reads every key at the newest revision.
    pub async fn all_keys(&self) -> RangeResponse {
        let request = requests::range("\0", "\0");
        self.range(request).await.expect("every key can be read")
    }

    /// The hash for comparing members, at `revision` (0 is the newest).
    pub async fn hash_kv(&self, revision: i64) -> HashKvResponse {
        let response = self.maintenance.clone().hash_kv(HashKvRequest { revision }).await;
        response.expect("a hash at a readable revision").into_inner()
    }

    /// Reads the value of a key, linearizably.
    pub async fn value_of(&self, key: &str) -> Option<Bytes> {
        let request = requests::get(key.to_owned());
        let response = self.range(request).await.expect("a range");
        response.kvs.into_iter().next().map(|pair| pair.value)
    }

    /// The member's status.
    pub async fn status(&self) -> StatusResponse {
        let status = self.try_status().await;
        status.expect("a running member returns its status")
    }

    /// The member's status, if it responds.
    pub async fn try_status(&self) -> Result<StatusResponse, Status> {
        let response = self.maintenance.clone().status(StatusRequest {}).await;
        Ok(response?.into_inner())
    }
}
