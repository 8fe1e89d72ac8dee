//! Describes what an entry did, in the terms of etcd's metrics. Nothing here has an effect on the state.

use crate::command::{AuthRequest, Request};

/// The kind of an applied request. The variants have the names that etcd uses in its label `op`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppliedOperation {
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Alarm,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthRoleAdd,
    AuthRoleDelete,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
    ClusterVersionSet,
    ClusterMemberAttrSet,
    DowngradeInfoSet,
}

impl AppliedOperation {
    /// The number of variants. `DowngradeInfoSet` must stay the last one.
    pub const COUNT: usize = AppliedOperation::DowngradeInfoSet as usize + 1;

    /// The kind of a request; `None` if etcd has no such request.
    pub(crate) fn from_request(request: &Request) -> Option<AppliedOperation> {
        Some(match request {
            Request::Noop | Request::SetQuotaRecord(_) => return None,
            Request::Put(_) => Self::Put,
            Request::DeleteRange(_) => Self::DeleteRange,
            Request::Txn(_) => Self::Txn,
            Request::Compact(_) => Self::Compaction,
            Request::LeaseGrant { .. } => Self::LeaseGrant,
            Request::LeaseRevoke(_) => Self::LeaseRevoke,
            Request::LeaseCheckpoint(_) => Self::LeaseCheckpoint,
            Request::Alarm(_) => Self::Alarm,
            Request::Auth(AuthRequest::Authenticate { .. }) => Self::Authenticate,
            Request::Auth(AuthRequest::Enable) => Self::AuthEnable,
            Request::Auth(AuthRequest::Disable) => Self::AuthDisable,
            Request::Auth(AuthRequest::UserAdd { .. }) => Self::AuthUserAdd,
            Request::Auth(AuthRequest::UserDelete(_)) => Self::AuthUserDelete,
            Request::Auth(AuthRequest::UserChangePassword { .. }) => Self::AuthUserChangePassword,
            Request::Auth(AuthRequest::UserGrantRole { .. }) => Self::AuthUserGrantRole,
            Request::Auth(AuthRequest::UserRevokeRole { .. }) => Self::AuthUserRevokeRole,
            Request::Auth(AuthRequest::RoleAdd(_)) => Self::AuthRoleAdd,
            Request::Auth(AuthRequest::RoleDelete(_)) => Self::AuthRoleDelete,
            Request::Auth(AuthRequest::RoleGrantPermission { .. }) => Self::AuthRoleGrantPermission,
            Request::Auth(AuthRequest::RoleRevokePermission { .. }) => Self::AuthRoleRevokePermission,
            Request::SetClusterVersion(_) => Self::ClusterVersionSet,
            Request::SetMemberAttributes { .. } => Self::ClusterMemberAttrSet,
            Request::SetDowngrade { .. } => Self::DowngradeInfoSet,
        })
    }
}

/// The operations on the key space that one request caused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyOperations {
    /// Reads before a transaction changes anything: its evaluated compares, and the checks of its puts.
    pub checks: u32,
    /// Executed ranges of a transaction.
    pub ranges: u32,
    /// Puts and deletions that also read the previous pairs.
    pub previous_reads: u32,
    /// Puts.
    pub puts: u32,
    /// Deletions of a key or range, whether or not it contained keys.
    pub deletes: u32,
}
