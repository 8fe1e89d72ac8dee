//! Maps request errors to gRPC codes and etcd's error messages, which clients match on.

use state_machine::RequestError;
use tokio::task::JoinError;
use tonic::Code::{
    DataLoss, DeadlineExceeded, FailedPrecondition, InvalidArgument, NotFound, OutOfRange, PermissionDenied,
    ResourceExhausted, Unavailable, Unknown,
};
use tonic::Status;

use crate::rpc::response_memory::ResponseMemoryError;
use crate::threads::requests::SubmitError;

/// A request rejected for its content, before it is processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadRequest {
    /// A key needs at least one byte.
    EmptyKey,
    /// A put has both `ignore_value` and a value.
    ValueProvided,
    /// A put has both `ignore_lease` and a lease.
    LeaseProvided,
    /// A transaction has more operations than are allowed.
    TooManyOperations,
    /// A transaction sets a key twice, or sets and deletes it.
    DuplicateKey,
    /// An unknown sort order or target.
    InvalidSortOption,
    /// An operation of a transaction is empty.
    EmptyOperation,
    /// Peer URLs that cannot be dialed, or none at all.
    InvalidMemberUrls,
    /// A learner must have nearly the whole log before it is promoted.
    LearnerNotReady,
    /// After the change, the members that have started would not be a quorum.
    NotEnoughStarted,
    /// This member has lost its connections to too many other members.
    Unhealthy,
    /// Learners do not support this request.
    NotSupportedForLearner,
    /// Leadership can only be transferred to a voting member.
    BadTransferee,
    /// Only the leader can transfer leadership.
    NotLeader,
    /// A version must read `X.Y` or `X.Y.Z`.
    InvalidDowngradeFormat,
    /// A cluster can only be downgraded by one minor version.
    InvalidDowngradeTarget,
    /// A password was given, but etcd 3.4 members cannot read password hashes in the form that log entries use.
    PasswordBefore3_5,
    /// A downgrade is already in progress.
    DowngradeInProgress,
    /// The cluster has not agreed on a version yet.
    NoClusterVersion,
    /// An unknown action.
    UnknownAction,
}

impl From<BadRequest> for Status {
    fn from(bad: BadRequest) -> Status {
        let (code, text) = match bad {
            BadRequest::EmptyKey => (InvalidArgument, "etcdserver: key is not provided"),
            BadRequest::ValueProvided => (InvalidArgument, "etcdserver: value is provided"),
            BadRequest::LeaseProvided => (InvalidArgument, "etcdserver: lease is provided"),
            BadRequest::TooManyOperations => (InvalidArgument, "etcdserver: too many operations in txn request"),
            BadRequest::DuplicateKey => (InvalidArgument, "etcdserver: duplicate key given in txn request"),
            BadRequest::InvalidSortOption => (InvalidArgument, "etcdserver: invalid sort option"),
            BadRequest::EmptyOperation => (InvalidArgument, "etcdserver: key not found"),
            BadRequest::InvalidMemberUrls => (InvalidArgument, "etcdserver: given member URLs are invalid"),
            BadRequest::LearnerNotReady => (
                FailedPrecondition,
                "etcdserver: can only promote a learner member which is in sync with leader",
            ),
            // etcd's error table lists a different code for this message, but etcd actually sends this code.
            BadRequest::NotEnoughStarted => (
                Unknown,
                "etcdserver: re-configuration failed due to not enough started members",
            ),
            BadRequest::NotSupportedForLearner => (FailedPrecondition, "etcdserver: rpc not supported for learner"),
            BadRequest::Unhealthy => (Unavailable, "etcdserver: unhealthy cluster"),
            BadRequest::BadTransferee => (FailedPrecondition, "etcdserver: bad leader transferee"),
            BadRequest::NotLeader => (FailedPrecondition, "etcdserver: not leader"),
            BadRequest::InvalidDowngradeFormat => {
                (InvalidArgument, "etcdserver: wrong downgrade target version format")
            }
            BadRequest::InvalidDowngradeTarget => (InvalidArgument, "etcdserver: invalid downgrade target version"),
            BadRequest::DowngradeInProgress => (
                FailedPrecondition,
                "etcdserver: cluster has a downgrade job in progress",
            ),
            BadRequest::NoClusterVersion => (
                FailedPrecondition,
                "etcdserver: cluster version not found during downgrade",
            ),
            BadRequest::PasswordBefore3_5 => (
                FailedPrecondition,
                "etcdserver: passwords cannot be set before cluster version 3.5: upgrade all \
                 members of etcd 3.4 first",
            ),
            BadRequest::UnknownAction => (Unknown, "etcdserver: unknown method"),
        };
        Status::new(code, text)
    }
}

/// The error for a call whose task has ended without a result.
pub(crate) fn from_join_error(error: &JoinError) -> Status {
    if error.is_panic() {
        Status::internal("internal error; see the server log")
    } else {
        SubmitError::Stopped.into()
    }
}

/// Runs `work` on a blocking thread, and maps a panic or cancellation to a status.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| from_join_error(&error))
}

/// The status for a response whose memory cannot be reserved.
pub(crate) fn from_memory_error(error: ResponseMemoryError) -> Status {
    Status::new(ResourceExhausted, error.to_string())
}

/// Maps a request error of the state machine to the status that the client receives.
pub(crate) fn from_request_error(error: RequestError) -> Status {
    let (code, text) = match error {
        RequestError::Compacted => (OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
        RequestError::FutureRevision => (OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
        RequestError::KeyNotFound => (InvalidArgument, "etcdserver: key not found"),
        RequestError::LeaseNotFound => (NotFound, "etcdserver: requested lease not found"),
        RequestError::UserEmpty => (InvalidArgument, "etcdserver: user name is empty"),
        RequestError::UserNotFound => (FailedPrecondition, "etcdserver: user name not found"),
        RequestError::UserExists => (FailedPrecondition, "etcdserver: user name already exists"),
        RequestError::NameTooLong => (InvalidArgument, "etcdserver: a name may have at most 32768 bytes"),
        RequestError::GrantsTooLarge => (InvalidArgument, "etcdserver: the user or role would exceed 2 GB"),
        RequestError::RoleEmpty => (InvalidArgument, "etcdserver: role name is empty"),
        RequestError::RoleNotFound => (FailedPrecondition, "etcdserver: role name not found"),
        RequestError::RoleExists => (FailedPrecondition, "etcdserver: role name already exists"),
        RequestError::RoleNotGranted => (FailedPrecondition, "etcdserver: role is not granted to the user"),
        RequestError::PermissionNotGiven => (InvalidArgument, "etcdserver: permission not given"),
        RequestError::PermissionNotGranted => (FailedPrecondition, "etcdserver: permission is not granted to the role"),
        RequestError::PermissionDenied => (PermissionDenied, "etcdserver: permission denied"),
        RequestError::AuthOldRevision => (InvalidArgument, "etcdserver: revision of auth store is old"),
        RequestError::AuthFailed => (
            InvalidArgument,
            "etcdserver: authentication failed, invalid user ID or password",
        ),
        RequestError::AuthNotEnabled => (FailedPrecondition, "etcdserver: authentication is not enabled"),
        RequestError::NoPasswordUser => (
            InvalidArgument,
            "etcdserver: authentication failed, password was given for no password user",
        ),
        RequestError::InvalidAuthMgmt => (InvalidArgument, "etcdserver: invalid auth management"),
        RequestError::NoRootUser => (FailedPrecondition, "etcdserver: root user does not exist"),
        RequestError::NoRootRole => (FailedPrecondition, "etcdserver: root user does not have root role"),
        RequestError::LeaseExists => (FailedPrecondition, "etcdserver: lease already exists"),
        RequestError::LeaseTtlTooLarge => (OutOfRange, "etcdserver: too large lease TTL"),
        RequestError::NoSpace => (ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        RequestError::Corrupt => (DataLoss, "etcdserver: corrupt cluster"),
        RequestError::MemberExists => (FailedPrecondition, "etcdserver: member ID already exist"),
        RequestError::MemberNotFound => (NotFound, "etcdserver: member not found"),
        RequestError::LastVoter => (
            Unknown,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        RequestError::MemberNotLearner => (FailedPrecondition, "etcdserver: can only promote a learner member"),
        RequestError::TooManyLearners => (FailedPrecondition, "etcdserver: too many learner members in cluster"),
        RequestError::PeerUrlExists => (FailedPrecondition, "etcdserver: Peer URLs already exists"),
    };
    Status::new(code, text)
}

impl From<SubmitError> for Status {
    fn from(reason: SubmitError) -> Status {
        let (code, text) = match reason {
            SubmitError::TooLarge => (InvalidArgument, "etcdserver: request is too large"),
            // etcd's error table lists a different code for this message, but etcd actually sends this code.
            SubmitError::TooManyRequests => (Unknown, "etcdserver: too many requests"),
            // etcd silently drops such a change and leaves the caller waiting. Holdfast returns an error instead.
            SubmitError::MembersChanging => (Unavailable, "etcdserver: another membership change is not applied yet"),
            SubmitError::NoLeader => (Unavailable, "etcdserver: no leader"),
            // etcd's Go client repeats even a write after this code, so it must mean that the request had no effect.
            SubmitError::NotProposedInTime => (DeadlineExceeded, "context deadline exceeded"),
            SubmitError::TimedOut => (Unavailable, "etcdserver: request timed out"),
            SubmitError::LeaderFailed => (
                Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            SubmitError::TransferTimedOut => (Unknown, "etcdserver: request timed out, leader transfer took too long"),
            SubmitError::Stopped => (Unavailable, "etcdserver: server stopped"),
            SubmitError::DiskBehind => (
                Unavailable,
                "etcdserver: this member's disk cannot keep up; use another member",
            ),
            SubmitError::NotAppliedInTime => (
                Unavailable,
                "etcdserver: request timed out, waiting for the applied index took too long",
            ),
        };
        Status::new(code, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn aborted_task_maps_to_unavailable_and_panicked_task_to_internal() {
        let stopped = tokio::spawn(std::future::pending::<()>());
        stopped.abort();
        let stopped = from_join_error(&stopped.await.expect_err("aborted"));
        assert_eq!(stopped.code(), Unavailable);
        let failed = tokio::spawn(async { panic!("private detail") });
        let failed = from_join_error(&failed.await.expect_err("a panic"));
        assert_eq!(failed.code(), tonic::Code::Internal);
        assert!(!failed.message().contains("private detail"), "{failed}");
    }
}
