//! A connection that survives a leader change, the restart of a member and the expiry of its token.

use std::error::Error as _;
use std::time::Duration;

use holdfast_server::for_tools::clock;
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use tonic::{Code, Status};

use crate::CommandError;
use crate::client::{ClientArguments, Connection};
use crate::keys::pages::fetch_page;

/// How long a call is retried: enough for several elections.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Session<'a> {
    pub(super) client: &'a ClientArguments,
    pub(super) connection: Connection,
}

impl<'a> Session<'a> {
    pub(super) async fn connect(client: &'a ClientArguments) -> Result<Session<'a>, CommandError> {
        Ok(Session {
            client,
            connection: client.connect_with_quorum(&client.endpoints()).await?,
        })
    }

    /// Makes a call, and repeats it at the next endpoint after a transient error. The call must be idempotent, because
    /// a failed attempt may still have been applied.
    pub(super) async fn call<T>(&mut self, call: impl AsyncFn(&Connection) -> Result<T, Status>) -> Result<T, Status> {
        let mut first_failure = None;
        loop {
            let status = match call(&self.connection).await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let since = *first_failure.get_or_insert_with(clock::monotonic);
            if !Self::is_transient(&status) || since.elapsed() > RETRY_TIMEOUT {
                return Err(status);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            self.reconnect().await;
        }
    }

    fn is_transient(status: &Status) -> bool {
        if status.source().is_some() {
            return true;
        }
        let codes = [
            Code::Unavailable,
            Code::DeadlineExceeded,
            Code::Cancelled,
            Code::Unauthenticated,
        ];
        let texts = [
            "too many requests",
            "revision of auth store is old",
            "raft proposal dropped",
        ];
        codes.contains(&status.code()) || texts.iter().any(|text| status.message().contains(text))
    }

    /// Connects to the next endpoint that has a quorum. The current endpoint is tried last.
    async fn reconnect(&mut self) {
        let mut endpoints = self.client.endpoints();
        let current = endpoints
            .iter()
            .position(|endpoint| *endpoint == self.connection.endpoint);
        endpoints.rotate_left(current.map_or(0, |index| index + 1));
        if let Ok(connection) = self.client.connect_with_quorum(&endpoints).await {
            self.connection = connection;
        }
    }

    pub(super) async fn page(&mut self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.call(async |connection| fetch_page(connection, request.clone()).await)
            .await
    }

    pub(super) fn call_failure(&self, action: &str, status: &Status) -> CommandError {
        self.connection.call_error(action, status)
    }
}
