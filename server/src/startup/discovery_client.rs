//! Client of the discovery service, the etcd in which members of a new cluster register.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::client::{self, ClientTimeouts, DialTarget};
use crate::config::Discovery;
use crate::startup::bootstrap::{DiscoveryService, KeyListing, ListedKey};

/// A client of the discovery service. Its methods block, so they must not be called on a runtime's thread.
pub(crate) struct DiscoveryClient<'r> {
    discovery: Discovery,
    runtime: &'r Runtime,
}

impl DiscoveryClient<'_> {
    /// Creates a client with these settings. Each request uses a new connection, because discovery needs only a few
    /// requests.
    pub(crate) fn new(discovery: Discovery, runtime: &Runtime) -> DiscoveryClient<'_> {
        DiscoveryClient { discovery, runtime }
    }

    /// Tries the endpoints in order until one responds.
    fn try_endpoints<T>(&self, send: impl AsyncFn(DiscoveryConnection) -> Result<T, Status>) -> Result<T, String> {
        let mut failures = Vec::new();
        for endpoint in &self.discovery.endpoints {
            let result = self.runtime.block_on(async {
                let connection = self.connect(endpoint).await?;
                let response = send(connection).await;
                response.map_err(|status| status_message(&status))
            });
            match result {
                Ok(response) => return Ok(response),
                Err(error) => failures.push(format!("{endpoint}: {error}")),
            }
        }
        Err(failures.join("; "))
    }

    async fn connect(&self, endpoint: &str) -> Result<DiscoveryConnection, String> {
        let discovery = &self.discovery;
        let timeout = ClientTimeouts {
            connect: discovery.dial_timeout,
            keepalive: discovery.keepalive_time,
            keepalive_timeout: discovery.keepalive_timeout,
        };
        let target = DialTarget::new(endpoint, discovery.tls.as_ref())?;
        let channel = target.connect(timeout).await.map_err(|error| error.to_string())?;
        let mut connection = DiscoveryConnection {
            channel,
            token: None,
            timeout: discovery.request_timeout,
        };
        if let Some(user) = &discovery.user {
            let request = connection.request(AuthenticateRequest {
                name: user.name.clone(),
                password: user.password.clone(),
            });
            let mut service = AuthClient::new(connection.channel.clone());
            let response = service
                .authenticate(request)
                .await
                .map_err(|status| status_message(&status))?;
            connection.token = response.into_inner().token.parse().ok();
        }
        Ok(connection)
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, String> {
        self.try_endpoints(async |connection| {
            let request = connection.request(request.clone());
            let response = KvClient::new(connection.channel).range(request).await;
            response.map(tonic::Response::into_inner)
        })
    }
}

/// A connection with the token and timeout for its requests.
struct DiscoveryConnection {
    channel: Channel,
    token: Option<AsciiMetadataValue>,
    timeout: Duration,
}

impl DiscoveryConnection {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = self.request_without_timeout(message);
        request.set_timeout(self.timeout);
        request
    }

    fn request_without_timeout<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

fn status_message(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(cause) => client::error_chain(cause),
        None => status.message().to_owned(),
    }
}

impl DiscoveryService for DiscoveryClient<'_> {
    fn get(&self, key: &str) -> Result<Option<String>, String> {
        let response = self.range(&RangeRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..RangeRequest::default()
        })?;
        Ok(response.kvs.first().map(|found| text(&found.value)))
    }

    fn put(&self, key: &str, value: &str) -> Result<(), String> {
        self.try_endpoints(async |connection| {
            let request = connection.request(PutRequest {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::copy_from_slice(value.as_bytes()),
                ..PutRequest::default()
            });
            KvClient::new(connection.channel).put(request).await.map(drop)
        })
    }

    fn list(&self, prefix: &str) -> Result<KeyListing, String> {
        let response = self.range(&RangeRequest {
            key: Bytes::copy_from_slice(prefix.as_bytes()),
            range_end: prefix_end(prefix),
            ..RangeRequest::default()
        })?;
        let entries = response.kvs.iter().map(|found| ListedKey {
            create_revision: found.create_revision,
            key: text(&found.key),
            value: text(&found.value),
        });
        Ok(KeyListing {
            revision: response.header.map_or(0, |header| header.revision),
            entries: entries.collect(),
        })
    }

    fn wait(&self, prefix: &str, revision: i64) -> Result<(), String> {
        self.try_endpoints(async |connection| {
            let create = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                    key: Bytes::copy_from_slice(prefix.as_bytes()),
                    range_end: prefix_end(prefix),
                    start_revision: revision + 1,
                    ..WatchCreateRequest::default()
                })),
            };
            // The watch runs only while the request stream is open, so the stream stays pending after its one request.
            let requests = tokio_stream::once(create).chain(tokio_stream::pending());
            let request = connection.request_without_timeout(requests);
            let response = WatchClient::new(connection.channel).watch(request).await;
            let mut responses = response?.into_inner();
            while let Some(response) = responses.message().await? {
                if !response.events.is_empty() || response.canceled {
                    return Ok(());
                }
            }
            Err(Status::unavailable("the watch has ended"))
        })
    }

    fn pause(&self, duration: Duration) {
        std::thread::sleep(duration);
    }
}

/// The first key after all keys with `prefix`.
fn prefix_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("a prefix is not empty") += 1;
    end.into()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
