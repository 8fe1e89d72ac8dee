//! Posts messages to another member while no stream is open (etcd's pipeline).

use std::sync::Arc;
use std::time::Duration;

use consensus::Envelope;
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use hyper::client::conn::http1::SendRequest;
use tokio::sync::{Mutex, mpsc};

use super::connect::{DialError, DialFailure};
use super::streams::{describe_error, next_backoff, with_raft_headers};
use super::transport::{Peer, TransportState};
use super::{BoxBody, full_body};
use crate::sys::clock;

/// Timeout for a POST request; etcd's value for connections.
pub(super) const POST_TIMEOUT: Duration = Duration::from_secs(5);

/// Posts messages one at a time.
pub(super) async fn run_pipeline(
    shared: Arc<TransportState>,
    peer: Arc<Peer>,
    queue: Arc<Mutex<mpsc::Receiver<Envelope>>>,
) {
    let mut connection = None;
    // The URL of `connection`, and when it was last used.
    let mut last_use = (String::new(), clock::monotonic());
    let mut pause = next_backoff(None, Duration::ZERO);
    loop {
        let envelope = queue.lock().await.recv().await;
        let Some(envelope) = envelope else {
            return;
        };
        let Some(url) = peer.url() else {
            continue;
        };
        if last_use.0 != url || !peer.url_health.allows_reuse(&url, last_use.1) {
            connection = None;
        }
        last_use = (url.clone(), clock::monotonic());
        let sent = post_one(&shared, &mut connection, &url, &envelope);
        let sent = tokio::time::timeout(POST_TIMEOUT, sent)
            .await
            .unwrap_or_else(|_| Err("no answer".to_owned().into()));
        let reason = sent.as_ref().err().map(|error| error.reason);
        if let Err(error) = sent {
            let why = error.to_string();
            connection = None;
            tracing::debug!(peer = %peer.id, url, why, "cannot post a message");
            shared.metrics().record_send_failure(peer.id);
            peer.url_health.record_failure(&url);
            shared.handler.report_unreachable(peer.id);
        }
        pause = next_backoff(reason, pause);
        if reason == Some(DialFailure::Rejected) {
            tokio::time::sleep(pause).await;
        }
    }
}

async fn post_one(
    shared: &TransportState,
    connection: &mut Option<SendRequest<BoxBody>>,
    url: &str,
    envelope: &Envelope,
) -> Result<(), DialError> {
    let mut open = match connection.take() {
        Some(open) if !open.is_closed() => open,
        _ => shared.dialer.connect(url).await?,
    };
    let body = envelope.encode();
    shared.metrics().sent_bytes(envelope.to()).inc_by(body.len() as u64);
    let request = with_raft_headers(shared, Request::post("/raft"), url)
        .header(CONTENT_TYPE, "application/protobuf")
        .body(full_body(body))
        .map_err(|error| error.to_string())?;
    let response = open.send_request(request).await?;
    match response.status() {
        StatusCode::NO_CONTENT => {
            *connection = Some(open);
            Ok(())
        }
        status => {
            check_removed(shared, status);
            Err(describe_error(status, response).await.into())
        }
    }
}

/// Reports this member's removal if `status` is 403. In etcd's protocol, 403 means that the sender was removed from the
/// cluster.
pub(super) fn check_removed(shared: &TransportState, status: StatusCode) {
    if status == StatusCode::FORBIDDEN {
        shared.handler.report_removed();
    }
}
