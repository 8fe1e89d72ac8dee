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

use crate::bootstrap::{Listed, Registered, Registry};
use crate::client::{self, Target, Timeouts};
use crate::config::Discovery;

/// A discovery service. Its methods block, so they must not be called on a runtime's thread.
pub(crate) struct EtcdRegistry<'r> {
    discovery: Discovery,
    runtime: &'r Runtime,
}

impl EtcdRegistry<'_> {
    /// The service with these settings. Each request uses a new connection: there are only a few.
    pub(crate) fn new(discovery: Discovery, runtime: &Runtime) -> EtcdRegistry<'_> {
        EtcdRegistry { discovery, runtime }
    }

    /// Tries the endpoints in order until one responds.
    fn ask<T>(&self, ask: impl AsyncFn(Connected) -> Result<T, Status>) -> Result<T, String> {
        let mut failures = Vec::new();
        for endpoint in &self.discovery.endpoints {
            let asked = self.runtime.block_on(async {
                let connected = self.connect(endpoint).await?;
                ask(connected).await.map_err(|status| said(&status))
            });
            match asked {
                Ok(answer) => return Ok(answer),
                Err(error) => failures.push(format!("{endpoint}: {error}")),
            }
        }
        Err(failures.join("; "))
    }

    async fn connect(&self, endpoint: &str) -> Result<Connected, String> {
        let discovery = &self.discovery;
        let patience = Timeouts {
            connect: discovery.dial_timeout,
            keepalive: discovery.keepalive_time,
            keepalive_answer: discovery.keepalive_timeout,
        };
        let target = Target::new(endpoint, discovery.tls.as_ref())?;
        let channel = target.connect(patience).await?;
        let mut connected = Connected {
            channel,
            token: None,
            patience: discovery.request_timeout,
        };
        if let Some(user) = &discovery.user {
            let request = connected.request(AuthenticateRequest {
                name: user.name.clone(),
                password: user.password.clone(),
            });
            let mut service = AuthClient::new(connected.channel.clone());
            let answer = service.authenticate(request).await;
            let token = answer.map_err(|status| said(&status))?.into_inner().token;
            connected.token = token.parse().ok();
        }
        Ok(connected)
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, String> {
        self.ask(async |connected| {
            let request = connected.request(request.clone());
            let answer = KvClient::new(connected.channel).range(request).await;
            answer.map(tonic::Response::into_inner)
        })
    }
}

/// A connection with the token and timeout for its requests.
struct Connected {
    channel: Channel,
    token: Option<AsciiMetadataValue>,
    patience: Duration,
}

impl Connected {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = self.endless(message);
        request.set_timeout(self.patience);
        request
    }

    fn endless<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

fn said(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(cause) => client::with_causes(cause),
        None => status.message().to_owned(),
    }
}

impl Registry for EtcdRegistry<'_> {
    fn get(&self, key: &str) -> Result<Option<String>, String> {
        let answer = self.range(&RangeRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..RangeRequest::default()
        })?;
        Ok(answer.kvs.first().map(|found| text(&found.value)))
    }

    fn put(&self, key: &str, value: &str) -> Result<(), String> {
        self.ask(async |connected| {
            let request = connected.request(PutRequest {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::copy_from_slice(value.as_bytes()),
                ..PutRequest::default()
            });
            KvClient::new(connected.channel)
                .put(request)
                .await
                .map(drop)
        })
    }

    fn list(&self, prefix: &str) -> Result<Listed, String> {
        let answer = self.range(&RangeRequest {
            key: Bytes::copy_from_slice(prefix.as_bytes()),
            range_end: end_of(prefix),
            ..RangeRequest::default()
        })?;
        let entries = answer.kvs.iter().map(|found| Registered {
            created: found.create_revision,
            key: text(&found.key),
            value: text(&found.value),
        });
        Ok(Listed {
            revision: answer.header.map_or(0, |header| header.revision),
            entries: entries.collect(),
        })
    }

    fn wait(&self, prefix: &str, revision: i64) -> Result<(), String> {
        self.ask(async |connected| {
            let create = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                    key: Bytes::copy_from_slice(prefix.as_bytes()),
                    range_end: end_of(prefix),
                    start_revision: revision + 1,
                    ..WatchCreateRequest::default()
                })),
            };
            // The watch runs only while the request stream is open.
            let requests = tokio_stream::once(create).chain(tokio_stream::pending());
            let request = connected.endless(requests);
            let answer = WatchClient::new(connected.channel).watch(request).await;
            let mut answers = answer?.into_inner();
            while let Some(answer) = answers.message().await? {
                if !answer.events.is_empty() || answer.canceled {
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
fn end_of(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("a prefix is not empty") += 1;
    end.into()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
