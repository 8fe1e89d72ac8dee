//! A lease that is kept alive, and calls that continue on any member.

use std::cell::RefCell;
use std::error::Error as _;
use std::time::Duration;

use holdfast_server::for_tools::clock;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::{Code, Response, Status};

use crate::CommandError;
use crate::admin::lease::renew_once;
use crate::client::{ClientArguments, Connection};
use crate::failover::{ANY_KEY, Consistency, RETRY_INTERVAL, SelectError, is_rejection};

/// A lease with the connection on which it is used.
pub(super) struct LeaseSession<'a> {
    client: &'a ClientArguments,
    /// `None` after a failure, so that the next call selects a member and logs in again.
    connection: RefCell<Option<Connection>>,
    /// The reason for the latest retry.
    last_failure: RefCell<String>,
    pub(super) lease: i64,
    ttl: Duration,
    /// When the request for the lease was sent.
    granted: Instant,
}

fn now() -> Instant {
    clock::monotonic().into()
}

impl<'a> LeaseSession<'a> {
    /// Grants a lease. Like other commands, it fails if no member is available within `--command-timeout`.
    pub(super) async fn open(client: &'a ClientArguments, ttl: i64) -> Result<LeaseSession<'a>, CommandError> {
        // A repeated grant is harmless: the surplus lease has no keys, and expires.
        let grant = client.read(
            "grant a lease",
            &ANY_KEY,
            Consistency::Linearizable,
            async |connection| {
                let sent = now();
                let request = connection.request(LeaseGrantRequest { ttl, id: 0 });
                let response = LeaseClient::new(connection.channel.clone())
                    .lease_grant(request)
                    .await?;
                Ok(response.map(|lease| (lease, sent, connection.clone())))
            },
        );
        let (lease, granted, connection) = grant.await?;
        Ok(LeaseSession {
            client,
            connection: RefCell::new(Some(connection)),
            last_failure: RefCell::default(),
            lease: lease.id,
            // Members raise a time to live that is below their minimum.
            ttl: Duration::from_secs(lease.ttl.unsigned_abs()),
            granted,
        })
    }

    /// Renews the lease after each third of its time to live, and returns the cause when it may have ended. The time
    /// counts from the sending of the last successful renewal, so the cluster cannot have expired the lease earlier.
    pub(super) async fn keep_alive(&self) -> CommandError {
        let (lease, ttl) = (self.lease, self.ttl);
        let mut renewed = self.granted;
        loop {
            sleep_until(renewed + ttl / 3).await;
            let renewal = self.call("renew the lease", async |connection| {
                let sent = now();
                Ok(renew_once(connection, lease)
                    .await?
                    .map(|response| (response.ttl, sent)))
            });
            renewed = match timeout_at(renewed + ttl, renewal).await {
                Ok(Ok((1.., sent))) => sent,
                Ok(Ok(_)) => {
                    return CommandError::environment(format!("lease {lease:016x} has expired or was revoked"));
                }
                Ok(Err(error)) => return error,
                Err(_) => return self.with_last_failure(&format!("lease {lease:016x} was not renewed within {ttl:?}")),
            };
        }
    }

    /// Revokes the lease, unless it has ended already.
    pub(super) async fn close(&self) -> Result<(), CommandError> {
        let revoke = self.call("revoke the lease", async |connection| {
            let request = connection.request(LeaseRevokeRequest { id: self.lease });
            match LeaseClient::new(connection.channel.clone()).lease_revoke(request).await {
                Err(status) if status.code() != Code::NotFound => Err(status),
                _ => Ok(Response::new(())),
            }
        });
        let revoked = timeout(self.client.command_timeout, revoke).await;
        revoked.unwrap_or_else(|_| Err(self.with_last_failure("the lease was not revoked in time")))
    }

    /// Makes a call that is safe to repeat, until it succeeds or is rejected. The caller limits the time.
    pub(super) async fn call<T>(
        &self,
        action: &str,
        call: impl AsyncFn(&Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, CommandError> {
        // A member that does not respond must leave time to renew the lease through another one.
        let attempt_timeout = self.client.command_timeout.min(self.ttl / 3);
        loop {
            let failure = match self.connect().await {
                Err(SelectError::Rejected(error)) => return Err(error),
                Err(SelectError::Unavailable(error)) => error.to_string(),
                Ok(connection) => match timeout(attempt_timeout, call(&connection)).await {
                    Ok(Ok(response)) => {
                        self.last_failure.take();
                        return Ok(response.into_inner());
                    }
                    Ok(Err(status)) if self.is_final(&status) => return Err(connection.call_error(action, &status)),
                    Ok(Err(status)) if status.source().is_some() => {
                        format!("the connection to {} was lost", connection.endpoint)
                    }
                    Ok(Err(status)) => connection.call_error(action, &status).to_string(),
                    Err(_) => format!("{} did not respond within {attempt_timeout:?}", connection.endpoint),
                },
            };
            self.last_failure.replace(failure);
            self.connection.take();
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// The current connection, or else a new one.
    pub(super) async fn connect(&self) -> Result<Connection, SelectError> {
        let current = self.connection.borrow().clone();
        if let Some(connection) = current {
            return Ok(connection);
        }
        let deadline = now() + self.client.command_timeout;
        let connection = self
            .client
            .select(&ANY_KEY, Consistency::Linearizable, deadline)
            .await?;
        self.connection.replace(Some(connection.clone()));
        Ok(connection)
    }

    /// Whether neither another member nor a new token would change the error.
    fn is_final(&self, status: &Status) -> bool {
        // A client has no token if authentication was enabled after it connected.
        let needs_login = self.client.can_log_in() && status.message().ends_with("user name is empty");
        is_rejection(status) && !needs_login && !self.client.has_stale_token(status.message())
    }

    fn with_last_failure(&self, text: &str) -> CommandError {
        CommandError::environment(match self.last_failure.borrow().as_str() {
            "" => text.to_owned(),
            failure => format!("{text} ({failure})"),
        })
    }
}
