//! Clients generated from our own description of the wire format.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::{
    HashKvRequest, HashKvResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    StatusRequest, StatusResponse,
};
use proto::v3electionpb::election_client::ElectionClient;
use proto::v3lockpb::lock_client::LockClient;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// If a call takes longer than this, the server is considered hung.
const CALL_SECONDS_MAX: u64 = 30;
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
    pub cluster: ClusterClient<Channel>,
}

impl Client {
    /// A client for the member at `url`.
    ///
    /// # Panics
    /// If `url` is invalid.
    pub fn new(url: &str) -> Client {
        Client::with_timeout(url, Duration::from_secs(CALL_SECONDS_MAX))
    }

    /// A client for the member at `url`, whose calls time out after `timeout`.
    ///
    /// # Panics
    /// If `url` is invalid.
    pub fn with_timeout(url: &str, timeout: Duration) -> Client {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("a URL");
        let channel = endpoint
            .timeout(timeout)
            .connect_timeout(timeout)
            .connect_lazy();
        Client {
            channel: channel.clone(),
            kv: KvClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            cluster: ClusterClient::new(channel),
        }
    }

    /// Whether the member serves linearizable reads, even if only to authenticated users.
    pub async fn is_serving(&self) -> bool {
        let request = RangeRequest {
            key: Bytes::from_static(b"\0"),
            ..Default::default()
        };
        match self.range(request).await {
            Ok(_) => true,
            Err(status) => status.message() == "etcdserver: user name is empty",
        }
    }

    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        Ok(self.kv.clone().range(request).await?.into_inner())
    }

    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<PutResponse, Status> {
        let (key, value) = (key.into(), value.into());
        let request = PutRequest {
            key,
            value,
            ..Default::default()
        };
        Ok(self.kv.clone().put(request).await?.into_inner())
    }

    /// Reads every key at the newest revision.
    pub async fn all_keys(&self) -> RangeResponse {
        let zero = Bytes::from_static(b"\0");
        let request = RangeRequest {
            key: zero.clone(),
            range_end: zero,
            ..Default::default()
        };
        self.range(request).await.expect("every key can be read")
    }

    /// The hash for comparing members, at `revision` (0 is the newest).
    pub async fn hash_kv(&self, revision: i64) -> HashKvResponse {
        let response = self
            .maintenance
            .clone()
            .hash_kv(HashKvRequest { revision })
            .await;
        response
            .expect("a hash at a readable revision")
            .into_inner()
    }

    /// Reads the value of a key, linearizably.
    pub async fn value_of(&self, key: &str) -> Option<Bytes> {
        let request = RangeRequest {
            key: Bytes::from(key.to_owned()),
            ..Default::default()
        };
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
