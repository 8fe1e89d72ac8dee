//! Blocking versions of the gRPC calls for maintenance.

use std::time::Duration;

use bytes::Bytes;
use dialer::Connector;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{AlarmRequest, AlarmType, DefragmentRequest, SnapshotRequest, StatusRequest, alarm_request};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};

use super::{MemberAddress, TlsError, health};
use crate::client::net::{NoResponse, Reason, Timeouts, root_cause};
use crate::command::{ErrorKind, Failure, runtime};
use crate::config::{ByteSize, ClusterId, MemberId};

pub(crate) mod access;
mod hash;
mod load;
mod log;
mod queries;
pub(crate) mod socket;
pub(crate) mod usage;

pub(crate) use hash::KeyHash;
pub(crate) use log::LogPosition;

/// The connection timeout. It can be short, because a host on the same network accepts a connection quickly or not at
/// all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for read-only calls; the server responds from memory.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to one member.
#[derive(Debug)]
pub(crate) struct MemberClient {
    runtime: tokio::runtime::Runtime,
    channel: Channel,
    maintenance: MaintenanceClient<Channel>,
    /// `None` for a Unix socket.
    address: Option<MemberAddress>,
    url: String,
    /// Timeout for read-only calls.
    read_timeout: Duration,
    /// The token of [`MemberClient::log_in`].
    token: Option<AsciiMetadataValue>,
    login: Option<load::Login>,
}

/// The status that a member reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct MemberStatus {
    pub(crate) version: String,
    #[schemars(with = "String")]
    pub(crate) cluster_id: ClusterId,
    #[schemars(with = "String")]
    pub(crate) member_id: MemberId,
    pub(crate) revision: i64,
    /// Size of the database file.
    pub(crate) size: ByteSize,
    /// Size of the used part of the file.
    pub(crate) in_use: ByteSize,
    /// The storage quota; absent if the member does not report it (etcd before 3.6).
    pub(crate) quota: Option<ByteSize>,
    /// The leader's ID; absent if there is no leader.
    #[schemars(with = "Option<String>")]
    pub(crate) leader_id: Option<MemberId>,
    pub(crate) is_learner: bool,
    pub(crate) term: u64,
    pub(crate) applied_index: u64,
    pub(crate) errors: Vec<String>,
}

/// An alarm that is raised in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Alarm {
    NoSpace,
    Corrupt,
    Unknown(i32),
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MemberError {
    #[error("cannot start the client: {0}")]
    Runtime(std::io::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("no member responds at {url}: {cause}")]
    Unreachable { url: String, cause: String, reason: Reason },
    #[error("{call} at {url} {}: {message} ({code})", if *.code == tonic::Code::Unknown { "has failed" } else { "was rejected" })]
    Refused {
        call: &'static str,
        url: String,
        code: tonic::Code,
        message: String,
    },
    #[error("{call} at {url} timed out after {} s", .timeout.as_secs())]
    TimedOut {
        call: &'static str,
        url: String,
        timeout: Duration,
    },
    /// The response contains a value that no real member would send.
    #[error("{url} reported {what}, which is implausible")]
    Implausible { url: String, what: String },
    #[error("{0}")]
    Sink(#[from] std::io::Error),
}

impl Failure for MemberError {
    fn kind(&self) -> ErrorKind {
        match self {
            MemberError::Unreachable { .. } => ErrorKind::Unhealthy,
            _ => ErrorKind::Failed,
        }
    }
}

impl MemberError {
    /// Whether the member wants a user, or another one.
    pub(crate) fn is_unauthorized(&self) -> bool {
        use tonic::Code::{InvalidArgument, PermissionDenied, Unauthenticated};

        matches!(
            self,
            MemberError::Refused {
                code: Unauthenticated | PermissionDenied | InvalidArgument,
                ..
            }
        )
    }
}

impl From<MemberError> for NoResponse {
    fn from(error: MemberError) -> NoResponse {
        let reason = match &error {
            MemberError::Unreachable { reason, .. } => *reason,
            MemberError::Tls(_) => Reason::Certificate,
            _ if error.is_unauthorized() => Reason::Unauthorized,
            _ => Reason::Unresponsive,
        };
        reason.with(error)
    }
}

impl MemberStatus {
    pub(crate) fn is_leader(&self) -> bool {
        self.leader_id == Some(self.member_id)
    }

    /// `None` without a leader.
    pub(crate) fn role(&self) -> Option<&'static str> {
        match self.leader_id? {
            leader if leader == self.member_id => Some("leader"),
            _ if self.is_learner => Some("learner"),
            _ => Some("follower"),
        }
    }

    /// The alarms of the cluster, each with the member for which it was raised. A member reports them among the errors
    /// in its status, in the form `memberID:1 alarm:NOSPACE `. An ID of 0 is omitted.
    pub(crate) fn raised_alarms(&self) -> Vec<(MemberId, Alarm)> {
        let parse = |error: &String| {
            let field = |name: &str| error.split_whitespace().find_map(|word| word.strip_prefix(name));
            let alarm = match field("alarm:")? {
                "NOSPACE" => Alarm::NoSpace,
                "CORRUPT" => Alarm::Corrupt,
                number => Alarm::Unknown(number.parse().ok()?),
            };
            // Unlike elsewhere, the ID is decimal.
            let id = field("memberID:").and_then(|id| id.parse::<u64>().ok());
            Some((MemberId(id.unwrap_or(0)), alarm))
        };
        self.errors.iter().filter_map(parse).collect()
    }

    /// The raised alarms, without their members.
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        self.raised_alarms().into_iter().map(|(_, alarm)| alarm).collect()
    }
}

impl Alarm {
    /// Converts the protobuf enum value.
    pub(super) fn from_proto(alarm: i32) -> Alarm {
        match AlarmType::try_from(alarm) {
            Ok(AlarmType::Nospace) => Alarm::NoSpace,
            Ok(AlarmType::Corrupt) => Alarm::Corrupt,
            _ => Alarm::Unknown(alarm),
        }
    }
}

impl MemberClient {
    /// Connects to a member.
    ///
    /// # Errors
    /// When the member does not respond, or a certificate file is invalid.
    pub(crate) fn connect(address: &MemberAddress) -> Result<MemberClient, MemberError> {
        MemberClient::connect_with_timeout(address, CONNECT_TIMEOUT)
    }

    /// Connects to a member that may hang: the total timeout applies to the connection and to each read-only call.
    ///
    /// # Errors
    /// When the member does not respond, or a certificate file is invalid.
    pub(crate) fn connect_for_probe(
        address: &MemberAddress,
        timeouts: impl Into<Timeouts>,
    ) -> Result<MemberClient, MemberError> {
        let timeouts = timeouts.into();
        let client = MemberClient::connect_with_timeout(address, timeouts)?;
        Ok(MemberClient {
            read_timeout: timeouts.total,
            ..client
        })
    }

    /// Connects to a member within `timeouts`.
    ///
    /// # Errors
    /// When the member does not respond, or a certificate file is invalid.
    pub(crate) fn connect_with_timeout(
        address: &MemberAddress,
        timeouts: impl Into<Timeouts>,
    ) -> Result<MemberClient, MemberError> {
        let timeouts = timeouts.into();
        // A member closes the connection when its CA is replaced, and the next one needs the new files.
        let first = address.client_config()?;
        let reloaded = address.clone();
        let connector = Connector::reloading(
            move || reloaded.client_config().unwrap_or_else(|_| first.clone()),
            timeouts.total,
        )
        .with_tcp_timeout(timeouts.accept);
        let connect = async |endpoint: Endpoint| endpoint.connect_with_connector(connector).await;
        MemberClient::open(address.to_string(), Some(address), connect)
    }

    fn open(
        url: String,
        address: Option<&MemberAddress>,
        connect: impl AsyncFnOnce(Endpoint) -> Result<Channel, tonic::transport::Error>,
    ) -> Result<MemberClient, MemberError> {
        let runtime = runtime::current_thread().map_err(MemberError::Runtime)?;
        let unreachable = |error: tonic::transport::Error| MemberError::Unreachable {
            url: url.clone(),
            cause: root_cause(&error),
            reason: Reason::of(&error),
        };
        let endpoint = Endpoint::from_shared(url.clone()).map_err(unreachable)?;
        let channel = runtime.block_on(connect(endpoint)).map_err(unreachable)?;
        Ok(MemberClient {
            runtime,
            maintenance: MaintenanceClient::new(channel.clone()),
            channel,
            address: address.cloned(),
            url,
            read_timeout: READ_TIMEOUT,
            token: None,
            login: None,
        })
    }

    /// Connects to a member and requests its status.
    pub(crate) fn status_at(address: &MemberAddress) -> Result<MemberStatus, MemberError> {
        MemberClient::connect(address)?.status()
    }

    /// Requests the member's status.
    pub(crate) fn status(&mut self) -> Result<MemberStatus, MemberError> {
        let mut maintenance = self.maintenance();
        let call = maintenance.status(self.request(StatusRequest {}));
        let response = self.call("Maintenance.Status", self.read_timeout, call)?;
        let header = response.header.unwrap_or_default();
        Ok(MemberStatus {
            version: response.version,
            cluster_id: ClusterId(header.cluster_id),
            member_id: MemberId(header.member_id),
            revision: header.revision,
            size: size(response.db_size),
            in_use: size(response.db_size_in_use),
            quota: (response.db_size_quota > 0).then(|| size(response.db_size_quota)),
            leader_id: (response.leader != 0).then_some(MemberId(response.leader)),
            is_learner: response.is_learner,
            term: response.raft_term,
            applied_index: response.raft_applied_index,
            errors: response.errors,
        })
    }

    /// Requests the alarms of the cluster.
    ///
    /// # Errors
    /// When the call fails. Not every server implements this call.
    pub(crate) fn alarms(&mut self) -> Result<Vec<Alarm>, MemberError> {
        let mut maintenance = self.maintenance();
        let request = AlarmRequest {
            action: alarm_request::AlarmAction::Get.into(),
            member_id: 0,
            alarm: AlarmType::None.into(),
        };
        let call = maintenance.alarm(request);
        let response = self.call("Maintenance.Alarm", self.read_timeout, call)?;
        let alarms = response.alarms.iter();
        Ok(alarms.map(|it| Alarm::from_proto(it.alarm)).collect())
    }

    /// Defragments the member, and waits until the defragmentation is complete.
    pub(crate) fn defragment(&mut self, timeout: Duration) -> Result<(), MemberError> {
        let mut maintenance = self.maintenance();
        let call = maintenance.defragment(DefragmentRequest {});
        self.call("Maintenance.Defragment", timeout, call)?;
        Ok(())
    }

    /// Streams the database; `sink` gets each chunk and the number of remaining bytes.
    ///
    /// # Errors
    /// When the call or the sink fails, or `timeout` elapses.
    pub(crate) fn snapshot(
        &mut self,
        timeout: Duration,
        mut sink: impl FnMut(&Bytes, u64) -> std::io::Result<()>,
    ) -> Result<(), MemberError> {
        const CALL: &str = "Maintenance.Snapshot";
        let mut maintenance = self.maintenance();
        let streaming = async {
            let mut chunks = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
            while let Some(chunk) = chunks.message().await? {
                if let Err(error) = sink(&chunk.blob, chunk.remaining_bytes) {
                    return Ok(tonic::Response::new(Err(error)));
                }
            }
            Ok(tonic::Response::new(Ok(())))
        };
        Ok(self.call(CALL, timeout, streaming)??)
    }

    /// The request with the token, if this client has logged in.
    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// The connection, for clients of the other gRPC services.
    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub(super) fn maintenance(&self) -> MaintenanceClient<Channel> {
        self.maintenance.clone()
    }

    pub(super) fn call<T>(
        &self,
        call: &'static str,
        timeout: Duration,
        future: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, MemberError> {
        let response = self.block_on(call, timeout, future)?;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| status_error(call, &self.url, &self.explained(status)))
    }

    /// A diverged member closes gRPC connections without a response. Returns a status with its reason instead.
    fn explained(&self, status: tonic::Status) -> tonic::Status {
        let is_closed =
            std::error::Error::source(&status).is_some_and(|cause| Reason::of(cause) == Reason::Unresponsive);
        if is_closed && let Some(reason) = self.address.as_ref().and_then(health::divergence) {
            return tonic::Status::unavailable(reason);
        }
        status
    }

    /// Runs `future` for at most `timeout`. `call` names it in the error.
    fn block_on<T>(
        &self,
        call: &'static str,
        timeout: Duration,
        future: impl Future<Output = T>,
    ) -> Result<T, MemberError> {
        let limited = async { tokio::time::timeout(timeout, future).await };
        self.runtime.block_on(limited).map_err(|_| MemberError::TimedOut {
            call,
            url: self.url.clone(),
            timeout,
        })
    }
}

fn status_error(call: &'static str, url: &str, status: &tonic::Status) -> MemberError {
    MemberError::Refused {
        call,
        url: url.to_owned(),
        code: status.code(),
        message: status.message().to_owned(),
    }
}

/// Converts a size from the protocol, in which sizes have a signed type but are never negative.
fn size(bytes: i64) -> ByteSize {
    ByteSize::from_bytes(u64::try_from(bytes).unwrap_or(0))
}
