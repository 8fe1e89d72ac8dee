//! Selects a member that responds, and decides which failed calls may be repeated.

use std::cell::RefCell;
use std::convert::Infallible;
use std::error::Error as _;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_server::config::UrlTarget;
use holdfast_server::for_tools::{DialTarget, clock};
use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::CommandError;
use super::client::{ClientArguments, Connection};

/// The head start of each endpoint over the next one (RFC 8305 uses the same for addresses).
const STAGGER: Duration = Duration::from_millis(250);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The key to probe with if a tool has none of its own.
pub(super) static ANY_KEY: Bytes = Bytes::from_static(b"\0");

/// Whether a call needs a quorum, or only the member.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Consistency {
    /// Linearizable: sees every acknowledged write.
    #[value(name = "l")]
    Linearizable,
    /// Serializable: works without a quorum, but may be out of date.
    #[value(name = "s")]
    Serializable,
}

/// What a member must do to be selected.
#[derive(Clone, Copy)]
enum Requirement<'a> {
    /// Serve a read of this key.
    Read(&'a Bytes, Consistency),
    /// Respond at all, even with an error.
    Response,
}

/// Why no member was selected.
pub(super) enum SelectError {
    /// Wrong flags or credentials: a retry does not help.
    Rejected(CommandError),
    Unavailable(CommandError),
}

impl From<SelectError> for CommandError {
    fn from(error: SelectError) -> CommandError {
        let (SelectError::Rejected(error) | SelectError::Unavailable(error)) = error;
        error
    }
}

impl ClientArguments {
    /// Starts the timeout of a command. The password is prompted for first, so that typing it does not count.
    pub(super) fn deadline(&self) -> Result<Instant, CommandError> {
        self.prepare()?;
        Ok(Instant::from(clock::monotonic()) + self.command_timeout)
    }

    pub(super) fn timed_out(&self, endpoint: &str) -> String {
        let timeout = self.command_timeout;
        format!("{endpoint} did not respond within {timeout:?} (--command-timeout)")
    }

    /// Connects to the first member that answers a read of `key`. A successful connect proves nothing: the kernel also
    /// accepts connections for a paused process.
    pub(super) async fn select(
        &self,
        key: &Bytes,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<Connection, SelectError> {
        self.select_among(&self.endpoints(), Requirement::Read(key, consistency), deadline)
            .await
    }

    /// Connects to the first of `endpoints` that serves linearizable reads.
    pub(super) async fn connect_with_quorum(&self, endpoints: &[&str]) -> Result<Connection, CommandError> {
        let quorum = Requirement::Read(&ANY_KEY, Consistency::Linearizable);
        Ok(self.select_among(endpoints, quorum, self.deadline()?).await?)
    }

    /// Connects to one of `endpoints` that responds. Members with a quorum are preferred, but a learner, or a member
    /// without a quorum or with an alarm, is accepted.
    pub(super) async fn connect_responding(&self, endpoints: &[&str]) -> Result<Connection, CommandError> {
        let deadline = self.deadline()?;
        if endpoints.len() > 1 {
            let quorum = Requirement::Read(&ANY_KEY, Consistency::Linearizable);
            let early = deadline - self.command_timeout / 4 * 3;
            match self.select_among(endpoints, quorum, early).await {
                Err(SelectError::Unavailable(_)) => {}
                selected => return Ok(selected?),
            }
        }
        Ok(self.select_among(endpoints, Requirement::Response, deadline).await?)
    }

    async fn select_among(
        &self,
        endpoints: &[&str],
        requirement: Requirement<'_>,
        deadline: Instant,
    ) -> Result<Connection, SelectError> {
        let causes: Vec<_> = endpoints.iter().map(|it| RefCell::new(self.timed_out(it))).collect();
        let mut attempts: FuturesUnordered<_> = (0..)
            .zip(endpoints)
            .zip(&causes)
            .map(|((number, endpoint), cause)| async move {
                sleep(STAGGER.min(self.command_timeout / 20) * number).await;
                self.try_member(endpoint, requirement, cause).await
            })
            .collect();
        while let Ok(Some(attempt)) = timeout_at(deadline, attempts.next()).await {
            if let Some(connection) = attempt.map_err(SelectError::Rejected)? {
                return Ok(connection);
            }
        }
        let causes: Vec<String> = causes.iter().map(RefCell::take).collect();
        let error = CommandError::environment(causes.join("\n  "));
        Err(SelectError::Unavailable(error))
    }

    /// Waits until a member can serve requests; `None` if it cannot be reached. Its latest error is kept in `cause`.
    async fn try_member(
        &self,
        endpoint: &str,
        requirement: Requirement<'_>,
        cause: &RefCell<String>,
    ) -> Result<Option<Connection>, CommandError> {
        let (key, consistency, accepts_error) = match requirement {
            Requirement::Read(key, consistency) => (key, consistency, false),
            Requirement::Response => (&ANY_KEY, Consistency::Serializable, true),
        };
        let dialed = tokio::select! {
            dialed = self.dial(endpoint) => dialed,
            never = self.report_pending_lookup(endpoint, cause) => match never {},
        };
        cause.replace(self.timed_out(endpoint));
        let mut connection = match dialed {
            Ok(connection) => connection,
            Err(error) => {
                cause.replace(error.to_string());
                return Ok(None);
            }
        };
        loop {
            let (action, status) = match self.log_in(&mut connection).await {
                Err(status) if is_rejection(&status) => {
                    return Err(connection.call_error("authenticate", &status));
                }
                Err(status) => ("authenticate", status),
                Ok(()) => match probe(&connection, key, consistency).await {
                    Err(status) if !accepts_error || status.source().is_some() => ("serve requests", status),
                    _ => {
                        connection.has_responded = true;
                        return Ok(Some(connection));
                    }
                },
            };
            // The deadline may pass while the member is asked for a better cause.
            cause.replace(connection.call_error(action, &status).to_string());
            if status.source().is_some() || is_from_learner(&status) {
                cause.replace(self.first_call_error(&connection, action, &status).await.to_string());
                return Ok(None);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Names DNS as the `cause` while the dialer's lookup is in progress, because the command may time out first.
    async fn report_pending_lookup(&self, endpoint: &str, cause: &RefCell<String>) -> Infallible {
        if let Ok(address) = DialTarget::address(endpoint, false)
            && let UrlTarget::Port(host, port) = address.target()
        {
            let timeout = self.command_timeout;
            let afterwards = cause.replace(format!(
                "DNS lookup of {host} did not end within {timeout:?} (--command-timeout)"
            ));
            // The dialer reports a failure of this shared lookup.
            let _ = dialer::lookup(host, *port).await;
            cause.replace(afterwards);
        }
        std::future::pending().await
    }

    /// Makes a call that is safe to repeat, and repeats it after a transient error.
    pub(super) async fn read<T>(
        &self,
        action: &str,
        key: &Bytes,
        consistency: Consistency,
        call: impl AsyncFn(&Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, CommandError> {
        let deadline = self.deadline()?;
        loop {
            let connection = self.select(key, consistency, deadline).await?;
            let status = match timeout_at(deadline, call(&connection)).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => {
                    return Err(CommandError::environment(self.timed_out(&connection.endpoint)));
                }
            };
            let is_transient = status.source().is_some()
                || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
                || self.has_stale_token(status.message());
            if !is_transient || timeout_at(deadline, sleep(RETRY_INTERVAL)).await.is_err() {
                return Err(connection.call_error(action, &status));
            }
        }
    }

    /// Sends a write exactly once: a repeated write could undo a later one of another client.
    pub(super) async fn write<T>(
        &self,
        action: &str,
        key: &Bytes,
        call: impl AsyncFnOnce(&Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, CommandError> {
        let deadline = self.deadline()?;
        let selected = self.select(key, Consistency::Linearizable, deadline).await;
        let connection = selected.map_err(|error| CommandError::from(error).with_advice("nothing was written"))?;
        let cause = match timeout_at(deadline, call(&connection)).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) if is_rejection(&status) => {
                return Err(connection.call_error(action, &status));
            }
            Ok(Err(status)) if status.source().is_some() => {
                format!("the connection to {} was lost", connection.endpoint)
            }
            Ok(Err(status)) => connection.call_error(action, &status).to_string(),
            Err(_) => self.timed_out(&connection.endpoint),
        };
        Err(CommandError::environment(format!(
            "{cause}; the outcome is unknown: the write was not repeated, and may still be applied; check with \
             `holdfast get`"
        )))
    }
}

/// A client for keys that accepts responses of any size.
pub(super) fn kv_client(connection: &Connection) -> KvClient<Channel> {
    KvClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX)
}

/// Checks that a member responds. A rejection is a response too: the user may be allowed to write but not to read.
pub(super) async fn probe(connection: &Connection, key: &Bytes, consistency: Consistency) -> Result<(), Status> {
    let mut request = connection.request(RangeRequest {
        key: key.clone(),
        count_only: true,
        serializable: consistency == Consistency::Serializable,
        ..RangeRequest::default()
    });
    if consistency == Consistency::Linearizable {
        require_leader(&mut request);
    }
    match kv_client(connection).range(request).await {
        Err(status) if !is_rejection(&status) => Err(status),
        _ => Ok(()),
    }
}

/// Makes a call fail, instead of wait, on a member without a leader.
pub(super) fn require_leader<T>(request: &mut tonic::Request<T>) {
    let value = tonic::metadata::MetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", value);
}

/// Whether the cluster refused a request, so that it had no effect and other members would refuse it too.
pub(super) fn is_rejection(status: &Status) -> bool {
    match status.code() {
        _ if status.source().is_some() || is_from_learner(status) => false,
        Code::InvalidArgument
        | Code::NotFound
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented => true,
        // A write has been applied if only its response exceeds a limit.
        Code::ResourceExhausted => ["database space exceeded", "received message larger"]
            .iter()
            .any(|text| status.message().contains(text)),
        _ => false,
    }
}

pub(super) fn is_from_learner(status: &Status) -> bool {
    status.message().contains("not supported for learner")
}
