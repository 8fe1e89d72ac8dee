//! A watch stream from a client's point of view.

use std::collections::VecDeque;
use std::time::Duration;

use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use crate::client::Client;
use crate::requests::with_token;

/// If a response takes longer than this, the server is considered hung.
const RESPONSE_SECONDS_MAX: u64 = 30;

/// An open stream.
#[derive(Debug)]
pub struct WatchSession {
    requests: Option<mpsc::UnboundedSender<WatchRequest>>,
    responses: Streaming<WatchResponse>,
    /// Responses that arrived while the client waited for a different one.
    buffered: VecDeque<WatchResponse>,
}

impl WatchSession {
    /// Opens a stream and requests its first watcher at the same time, because etcd sends no headers before its first
    /// response.
    ///
    /// # Panics
    /// If the server rejects the stream.
    pub async fn open(client: &Client, first: WatchCreateRequest) -> WatchSession {
        WatchSession::open_with(client, "", first).await
    }

    /// Like [`WatchSession::open`], but also sends `token` unless the token is empty.
    ///
    /// # Panics
    /// If the server rejects the stream.
    pub async fn open_with(client: &Client, token: &str, first: WatchCreateRequest) -> WatchSession {
        WatchSession::try_open(client, token, first).await.expect("a stream")
    }

    /// Like [`WatchSession::open_with`], for a server that may be down.
    ///
    /// # Errors
    /// The server's or connection's error.
    pub async fn try_open(client: &Client, token: &str, first: WatchCreateRequest) -> Result<WatchSession, Status> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let first = RequestUnion::CreateRequest(first);
        let first = WatchRequest {
            request_union: Some(first),
        };
        requests.send(first).expect("the receiver is here");
        let call = with_token(UnboundedReceiverStream::new(receiver), token);
        let responses = client.watch.clone().watch(call).await?;
        Ok(WatchSession {
            requests: Some(requests),
            responses: responses.into_inner(),
            buffered: VecDeque::new(),
        })
    }

    /// The next response of a server that may be down, without a time limit; `None` at the end of the stream.
    ///
    /// # Errors
    /// The error that ended the stream.
    pub async fn next_or_end(&mut self) -> Result<Option<WatchResponse>, Status> {
        self.responses.message().await
    }

    /// Sends a request.
    ///
    /// # Panics
    /// If called after [`WatchSession::half_close`].
    pub fn send(&self, request: Option<RequestUnion>) {
        let requests = self.requests.as_ref().expect("not closed");
        let request = WatchRequest { request_union: request };
        requests.send(request).expect("the stream is open");
    }

    /// Requests another watcher.
    pub fn create(&self, request: WatchCreateRequest) {
        self.send(Some(RequestUnion::CreateRequest(request)));
    }

    /// Cancels a watcher.
    pub fn cancel(&self, watch_id: i64) {
        self.send(Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })));
    }

    /// Requests the progress of all watchers.
    pub fn request_progress(&self) {
        self.send(Some(RequestUnion::ProgressRequest(WatchProgressRequest {})));
    }

    /// Closes the request side of the stream.
    pub fn half_close(&mut self) {
        self.requests = None;
    }

    /// The next response.
    ///
    /// # Errors
    /// The error that ended the stream.
    ///
    /// # Panics
    /// If no response arrives in time, or the stream ended without an error.
    pub async fn try_next(&mut self) -> Result<WatchResponse, Status> {
        if let Some(buffered) = self.buffered.pop_front() {
            return Ok(buffered);
        }
        let wait = Duration::from_secs(RESPONSE_SECONDS_MAX);
        let response = tokio::time::timeout(wait, self.responses.message())
            .await
            .expect("a response in time")?;
        Ok(response.expect("the stream is open"))
    }

    /// The next response.
    ///
    /// # Panics
    /// If no response arrives in time, or the stream has ended.
    pub async fn next(&mut self) -> WatchResponse {
        self.try_next().await.expect("no error")
    }

    /// The next response that confirms or rejects the creation of a watcher.
    ///
    /// # Panics
    /// If no such response arrives in time.
    pub async fn created(&mut self) -> WatchResponse {
        let mut buffered = VecDeque::new();
        loop {
            let response = self.next().await;
            if response.created {
                buffered.append(&mut self.buffered);
                self.buffered = buffered;
                return response;
            }
            buffered.push_back(response);
        }
    }

    /// The next response, if one arrives within `time`.
    ///
    /// # Panics
    /// If the stream has ended.
    pub async fn next_within(&mut self, time: Duration) -> Option<WatchResponse> {
        if let Some(buffered) = self.buffered.pop_front() {
            return Some(buffered);
        }
        let response = tokio::time::timeout(time, self.responses.message()).await.ok()?;
        Some(response.expect("no error").expect("the stream is open"))
    }

    /// Whether no response arrives within `time`.
    pub async fn is_silent(&mut self, time: Duration) -> bool {
        if !self.buffered.is_empty() {
            return false;
        }
        match tokio::time::timeout(time, self.responses.message()).await {
            Err(_) => true,
            Ok(response) => {
                let response = response.expect("no error").expect("the stream is open");
                self.buffered.push_back(response);
                false
            }
        }
    }
}

/// A watcher of one key, or of a range as in the API.
pub fn watch(key: &str, range_end: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        start_revision,
        ..Default::default()
    }
}
