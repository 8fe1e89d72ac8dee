//! Requests to other members, over pooled HTTP/1.1 connections.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::request::Builder;
use http::{Request, Response};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::client::conn::http1::SendRequest;
use tokio::sync::Semaphore;

use super::connect::{DialError, Dialer, authority};
use super::url_health::UrlHealth;
use super::{BoxBody, CLUSTER_ID, full_body};
use crate::config::ListenTls;
use crate::config::identity::ClusterId;
use crate::sys::clock;

/// Maximum size of a response. The largest response is the list of members, because this client never requests the keys
/// of a lease.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Maximum connections for unbatched lease renewals. The leader accepts a limited number of connections from all
/// members together, and raft connections must always find a slot.
const RENEWAL_CONNECTIONS_MAX: usize = 16;
/// Maximum connections for forwarded calls other than unbatched lease renewals.
const CALL_CONNECTIONS_MAX: usize = 4;
/// Connections for this member's own queries: one or two to each member.
const QUERY_CONNECTIONS_MAX: usize = 16;
/// A request that its caller cancels after this long counts as a timeout of its URL.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(500);

/// A client for requests to other members. Each kind of request has its own connection pool, so that lease renewals
/// never queue behind slow calls.
pub(crate) struct PeerClient {
    dialer: Dialer,
    renewal_batches: Pool,
    renewals: Pool,
    calls: Pool,
    queries: Pool,
}

/// A connection pool with at most `size` requests in flight, and at most `size` connections per URL.
struct Pool {
    size: usize,
    permits: Semaphore,
    /// The idle connections, least recently used first.
    idle: Mutex<Vec<IdleConnection>>,
}

struct IdleConnection {
    url: String,
    since: Instant,
    sender: SendRequest<BoxBody>,
}

/// Records the outcome of a request when it is dropped. Callers apply their timeouts by cancelling the request.
struct Outcome<'a> {
    health: &'a UrlHealth,
    url: &'a str,
    started: Instant,
    has_response: Option<bool>,
}

impl Outcome<'_> {
    fn finish(mut self, has_response: bool) {
        self.has_response = Some(has_response);
    }
}

impl Drop for Outcome<'_> {
    fn drop(&mut self) {
        match self.has_response {
            Some(true) => self.health.record_success(self.url),
            None if clock::monotonic() - self.started < UNRESPONSIVE_AFTER => {}
            Some(false) | None => self.health.record_failure(self.url),
        }
    }
}

impl Pool {
    fn new(size: usize) -> Pool {
        Pool {
            size,
            permits: Semaphore::new(size),
            idle: Mutex::default(),
        }
    }

    fn take(&self, url: &str, health: &UrlHealth) -> Option<SendRequest<BoxBody>> {
        let mut idle = self.idle();
        idle.retain(|it| health.allows_reuse(&it.url, it.since));
        let index = idle.iter().rposition(|it| it.url == url)?;
        Some(idle.remove(index).sender)
    }

    fn put(&self, url: &str, connection: SendRequest<BoxBody>) {
        let mut idle = self.idle();
        if idle.len() == self.size {
            idle.remove(0);
        }
        idle.push(IdleConnection {
            url: url.to_owned(),
            since: clock::monotonic(),
            sender: connection,
        });
    }

    fn idle(&self) -> MutexGuard<'_, Vec<IdleConnection>> {
        // A panic cannot leave the list inconsistent, so a poisoned lock can be used.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A POST request.
#[derive(Debug, Clone)]
pub(crate) struct PeerRequest {
    /// The path of the URL.
    pub path: String,
    /// The content type of the body; empty for none.
    pub content_type: &'static str,
    /// The authorization header of the user on whose behalf the request is sent.
    pub authorization: Option<String>,
    pub body: Bytes,
}

impl PeerRequest {
    /// The path of lease renewals.
    pub(crate) const RENEWAL: &str = "/leases";
    /// The path of batched lease renewals. etcd does not serve this path.
    pub(crate) const RENEWAL_BATCH: &str = "/leases/batch";
}

impl PeerClient {
    /// Creates a client that uses the settings `tls` for https URLs.
    pub(crate) fn new(tls: Option<ListenTls>, dial_timeout: Duration) -> PeerClient {
        PeerClient::with_dialer(Dialer::new(tls, dial_timeout))
    }

    pub(super) fn with_dialer(dialer: Dialer) -> PeerClient {
        PeerClient {
            dialer: dialer.for_small_requests(),
            renewal_batches: Pool::new(1),
            renewals: Pool::new(RENEWAL_CONNECTIONS_MAX),
            calls: Pool::new(CALL_CONNECTIONS_MAX),
            queries: Pool::new(QUERY_CONNECTIONS_MAX),
        }
    }

    /// The URLs of a member, starting with the one that last worked.
    pub(crate) fn ordered(&self, urls: &[String]) -> Vec<String> {
        self.dialer.urls.ordered(urls)
    }

    /// Sends a POST request. The peer may receive the request twice, because the request is sent again if a pooled
    /// connection breaks.
    pub(crate) async fn post(&self, url: &str, peer_request: &PeerRequest) -> Result<Response<Bytes>, DialError> {
        let mut request = Request::post(&peer_request.path).header(HOST, authority(url));
        if !peer_request.content_type.is_empty() {
            request = request.header(CONTENT_TYPE, peer_request.content_type);
        }
        if let Some(authorization) = &peer_request.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let pool = match peer_request.path.as_str() {
            path if path.starts_with(PeerRequest::RENEWAL_BATCH) => &self.renewal_batches,
            PeerRequest::RENEWAL => &self.renewals,
            _ => &self.calls,
        };
        self.send(pool, url, request, peer_request.body.clone()).await
    }

    /// Sends a GET request with a timeout.
    pub(crate) async fn get(&self, url: &str, path: &str, timeout: Duration) -> Result<Response<Bytes>, String> {
        let request = Request::get(path).header(HOST, authority(url));
        self.send_with_timeout(url, request, Bytes::new(), timeout).await
    }

    /// Sends a GET request with a JSON body and a timeout. Fails if the peer is in another cluster, which may have
    /// taken over the URL.
    pub(crate) async fn get_from_member(
        &self,
        url: &str,
        path: &str,
        cluster: ClusterId,
        json: Bytes,
        timeout: Duration,
    ) -> Result<Response<Bytes>, String> {
        let own = cluster.to_string();
        let request = Request::get(path)
            .header(HOST, authority(url))
            .header(CLUSTER_ID, &own)
            .header(CONTENT_TYPE, "application/json");
        let response = self.send_with_timeout(url, request, json, timeout).await?;
        match response.headers().get(CLUSTER_ID) {
            Some(theirs) if theirs.as_bytes() != own.as_bytes() => Err(format!(
                "the peer belongs to another cluster, {}",
                String::from_utf8_lossy(theirs.as_bytes())
            )),
            _ => Ok(response),
        }
    }

    async fn send_with_timeout(
        &self,
        url: &str,
        request: Builder,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Response<Bytes>, String> {
        tokio::time::timeout(timeout, self.send(&self.queries, url, request, body))
            .await
            .map_err(|_| format!("no answer within {} s", timeout.as_secs()))?
            .map_err(|error| error.to_string())
    }

    /// Sends a request. The connection returns to the pool only after a complete response; cancelling the request
    /// closes the connection.
    async fn send(&self, pool: &Pool, url: &str, request: Builder, body: Bytes) -> Result<Response<Bytes>, DialError> {
        let request = request
            .body(body)
            .map_err(|error| DialError::permanent(error.to_string()))?;
        let _permit = pool.permits.acquire().await.expect("never closed");
        let outcome = Outcome {
            health: &self.dialer.urls,
            url,
            started: clock::monotonic(),
            has_response: None,
        };
        let response = self.send_on_any_connection(pool, url, request).await;
        outcome.finish(response.is_ok());
        response
    }

    async fn send_on_any_connection(
        &self,
        pool: &Pool,
        url: &str,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, DialError> {
        if let Some(mut connection) = pool.take(url, &self.dialer.urls) {
            if let Ok(response) = exchange(&mut connection, request.clone()).await {
                pool.put(url, connection);
                return Ok(response);
            }
            // The peer may have closed the idle connection or restarted, so the request is repeated on a new one.
            self.dialer.urls.record_failure(url);
        }
        let mut connection = self.dialer.connect(url).await?;
        let response = exchange(&mut connection, request).await?;
        pool.put(url, connection);
        Ok(response)
    }
}

async fn exchange(
    connection: &mut SendRequest<BoxBody>,
    request: Request<Bytes>,
) -> Result<Response<Bytes>, DialError> {
    connection.ready().await?;
    let response = connection.send_request(request.map(full_body)).await?;
    let (head, body) = response.into_parts();
    match Limited::new(body, RESPONSE_BYTES_MAX).collect().await {
        Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
        Err(error) if error.is::<LengthLimitError>() => Err(DialError::permanent(format!(
            "the response is larger than {RESPONSE_BYTES_MAX} bytes"
        ))),
        Err(error) => Err(error.to_string().into()),
    }
}
