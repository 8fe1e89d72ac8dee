//! Maps request errors to gRPC codes and etcd's error texts, which clients match on.

use state_machine::Refusal;
use tokio::task::JoinError;
use tonic::{Code, Status};

use crate::requests::NoAnswer;
use crate::response_memory::TooLarge;

/// A request rejected for its content, before it is processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadRequest {
    /// A key needs at least one byte.
    EmptyKey,
    /// `ignore_value` excludes a value.
    ValueProvided,
    /// `ignore_lease` excludes a lease.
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
    MemberUrls,
    /// A learner must have nearly the whole log before it is promoted.
    LearnerNotReady,
    /// After the change, the members that have started would not be a quorum.
    NotEnoughStarted,
    /// This member has lost its connection to too many others.
    Unhealthy,
    /// Learners do not support this request.
    Learner,
    /// Leadership can only be transferred to a voting member.
    Transferee,
    /// Only the leader can transfer leadership.
    NotLeader,
    /// A version must read `X.Y` or `X.Y.Z`.
    DowngradeFormat,
    /// A cluster can only be downgraded by one minor version.
    DowngradeTarget,
    /// Members of etcd 3.4 do not read password hashes in the form that the log carries.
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
        use Code::{FailedPrecondition, InvalidArgument, Unavailable, Unknown};
        let (code, text) = match bad {
            BadRequest::EmptyKey => (InvalidArgument, "etcdserver: key is not provided"),
            BadRequest::ValueProvided => (InvalidArgument, "etcdserver: value is provided"),
            BadRequest::LeaseProvided => (InvalidArgument, "etcdserver: lease is provided"),
            BadRequest::TooManyOperations => (
                InvalidArgument,
                "etcdserver: too many operations in txn request",
            ),
            BadRequest::DuplicateKey => (
                InvalidArgument,
                "etcdserver: duplicate key given in txn request",
            ),
            BadRequest::InvalidSortOption => (InvalidArgument, "etcdserver: invalid sort option"),
            BadRequest::EmptyOperation => (InvalidArgument, "etcdserver: key not found"),
            BadRequest::MemberUrls => {
                (InvalidArgument, "etcdserver: given member URLs are invalid")
            }
            BadRequest::LearnerNotReady => (
                FailedPrecondition,
                "etcdserver: can only promote a learner member which is in sync with leader",
            ),
            // etcd's own table lists another code for this text, but this one is on the wire.
            BadRequest::NotEnoughStarted => (
                Unknown,
                "etcdserver: re-configuration failed due to not enough started members",
            ),
            BadRequest::Learner => (
                FailedPrecondition,
                "etcdserver: rpc not supported for learner",
            ),
            BadRequest::Unhealthy => (Unavailable, "etcdserver: unhealthy cluster"),
            BadRequest::Transferee => (FailedPrecondition, "etcdserver: bad leader transferee"),
            BadRequest::NotLeader => (FailedPrecondition, "etcdserver: not leader"),
            BadRequest::DowngradeFormat => (
                InvalidArgument,
                "etcdserver: wrong downgrade target version format",
            ),
            BadRequest::DowngradeTarget => (
                InvalidArgument,
                "etcdserver: invalid downgrade target version",
            ),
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
pub(crate) fn of_lost_task(lost: &JoinError) -> Status {
    match lost.is_panic() {
        true => Status::internal("the call has failed; the log of this member says where"),
        false => NoAnswer::Stopped.into(),
    }
}

/// The error for a response that gets no memory.
pub(crate) fn of_too_large(error: TooLarge) -> Status {
    Status::new(Code::ResourceExhausted, error.to_string())
}

/// Maps a request error of the state machine to the status that the client receives.
pub fn of_refusal(refusal: Refusal) -> Status {
    let (code, text) = match refusal {
        Refusal::Compacted => (
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        ),
        Refusal::FutureRevision => (
            Code::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        Refusal::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        Refusal::LeaseNotFound => (Code::NotFound, "etcdserver: requested lease not found"),
        Refusal::UserEmpty => (Code::InvalidArgument, "etcdserver: user name is empty"),
        Refusal::UserNotFound => (Code::FailedPrecondition, "etcdserver: user name not found"),
        Refusal::UserExists => (
            Code::FailedPrecondition,
            "etcdserver: user name already exists",
        ),
        Refusal::RoleEmpty => (Code::InvalidArgument, "etcdserver: role name is empty"),
        Refusal::RoleNotFound => (Code::FailedPrecondition, "etcdserver: role name not found"),
        Refusal::RoleExists => (
            Code::FailedPrecondition,
            "etcdserver: role name already exists",
        ),
        Refusal::RoleNotGranted => (
            Code::FailedPrecondition,
            "etcdserver: role is not granted to the user",
        ),
        Refusal::PermissionNotGiven => (Code::InvalidArgument, "etcdserver: permission not given"),
        Refusal::PermissionNotGranted => (
            Code::FailedPrecondition,
            "etcdserver: permission is not granted to the role",
        ),
        Refusal::PermissionDenied => (Code::PermissionDenied, "etcdserver: permission denied"),
        Refusal::AuthOldRevision => (
            Code::InvalidArgument,
            "etcdserver: revision of auth store is old",
        ),
        Refusal::AuthFailed => (
            Code::InvalidArgument,
            "etcdserver: authentication failed, invalid user ID or password",
        ),
        Refusal::AuthNotEnabled => (
            Code::FailedPrecondition,
            "etcdserver: authentication is not enabled",
        ),
        Refusal::NoPasswordUser => (
            Code::InvalidArgument,
            "etcdserver: authentication failed, password was given for no password user",
        ),
        Refusal::InvalidAuthMgmt => (Code::InvalidArgument, "etcdserver: invalid auth management"),
        Refusal::NoRootUser => (
            Code::FailedPrecondition,
            "etcdserver: root user does not exist",
        ),
        Refusal::NoRootRole => (
            Code::FailedPrecondition,
            "etcdserver: root user does not have root role",
        ),
        Refusal::LeaseExists => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        Refusal::LeaseTtlTooLarge => (Code::OutOfRange, "etcdserver: too large lease TTL"),
        Refusal::NoSpace => (
            Code::ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
        ),
        Refusal::Corrupt => (Code::DataLoss, "etcdserver: corrupt cluster"),
        Refusal::MemberExists => (
            Code::FailedPrecondition,
            "etcdserver: member ID already exist",
        ),
        Refusal::MemberNotFound => (Code::NotFound, "etcdserver: member not found"),
        Refusal::LastVoter => (
            Code::Unknown,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        Refusal::MemberNotLearner => (
            Code::FailedPrecondition,
            "etcdserver: can only promote a learner member",
        ),
        Refusal::TooManyLearners => (
            Code::FailedPrecondition,
            "etcdserver: too many learner members in cluster",
        ),
        Refusal::PeerUrlExists => (
            Code::FailedPrecondition,
            "etcdserver: Peer URLs already exists",
        ),
    };
    Status::new(code, text)
}

impl From<NoAnswer> for Status {
    fn from(reason: NoAnswer) -> Status {
        let (code, text) = match reason {
            NoAnswer::TooLarge => (Code::InvalidArgument, "etcdserver: request is too large"),
            // etcd's own table lists another code for this text, but this one is on the wire.
            NoAnswer::TooManyRequests => (Code::Unknown, "etcdserver: too many requests"),
            // etcd silently drops such a change and leaves the caller waiting for it.
            NoAnswer::MembersChanging => (
                Code::Unavailable,
                "etcdserver: another membership change is not applied yet",
            ),
            NoAnswer::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
            NoAnswer::TimedOut => (Code::Unavailable, "etcdserver: request timed out"),
            NoAnswer::LeaderFailed => (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            NoAnswer::TransferTooLong => (
                Code::Unknown,
                "etcdserver: request timed out, leader transfer took too long",
            ),
            NoAnswer::Stopped => (Code::Unavailable, "etcdserver: server stopped"),
            NoAnswer::NotAppliedInTime => (
                Code::Unavailable,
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
    async fn a_client_learns_whether_the_member_stops_or_has_failed() {
        let stopped = tokio::spawn(std::future::pending::<()>());
        stopped.abort();
        let stopped = of_lost_task(&stopped.await.expect_err("aborted"));
        assert_eq!(stopped.code(), Code::Unavailable);
        let failed = tokio::spawn(async { panic!("of interest to nobody else") });
        let failed = of_lost_task(&failed.await.expect_err("a panic"));
        assert_eq!(failed.code(), Code::Internal);
        assert!(!failed.message().contains("of interest"), "{failed}");
    }
}
