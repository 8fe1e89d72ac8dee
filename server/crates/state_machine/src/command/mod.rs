//! The commands in committed log entries.
//!
//! The log contains etcd's own requests, so that etcd and Holdfast members apply the same entries. This module decodes
//! the requests into explicit types, so that other modules never see protobuf's zero values that mean "none".

mod decode;

use bytes::Bytes;
use mvcc::{KeyRange, LeaseId, RangeQuery, Revision};

use crate::alarm::{Alarm, AlarmKind};
use crate::auth::NewPassword;
use crate::members::MemberId;
pub(crate) use decode::decode_operation;
pub use decode::{decode_member_change, key_range, range_query};

/// ID of a proposal. The proposing member uses the ID to find the caller that waits for the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// A user, and the auth revision at which a member accepted the user's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The user's name.
    pub user: String,
    /// The auth revision at the time the request was accepted.
    pub auth_revision: u64,
}

/// A command from the log.
#[derive(Debug, Clone, PartialEq)]
pub struct Command {
    /// ID of the request, for the caller that may be waiting.
    pub id: RequestId,
    /// The authenticated user, if any.
    pub identity: Option<Identity>,
    /// Whether the command is encoded as an etcd v2 request.
    pub is_v2_request: bool,
    pub request: Request,
}

/// The operation that a log entry requests.
#[derive(Debug, Clone, PartialEq)]
pub enum Request {
    /// No operation. The entry is either a new leader's first entry, or a logged read whose result only the proposing
    /// member needs.
    Noop,
    /// Puts a key.
    Put(Put),
    /// Deletes keys.
    DeleteRange(DeleteRange),
    /// A transaction: evaluates compares, then executes one of two lists of operations.
    Txn(Txn),
    /// Compacts the history before a revision.
    Compact(Revision),
    /// Raises, clears or lists alarms.
    Alarm(AlarmRequest),
    /// Grants a lease.
    LeaseGrant {
        /// ID of the lease; 0 is invalid.
        id: LeaseId,
        /// The requested time to live in seconds.
        ttl: i64,
    },
    /// Revokes a lease and deletes its keys.
    LeaseRevoke(LeaseId),
    /// Records the remaining seconds of each listed lease. A value of 0 means the full time to live.
    LeaseCheckpoint(Vec<(LeaseId, i64)>),
    /// An auth request.
    Auth(AuthRequest),
    /// Sets the cluster version.
    SetClusterVersion(String),
    /// Publishes the attributes of a started member.
    SetMemberAttributes {
        /// ID of the member.
        id: MemberId,
        /// The name.
        name: String,
        /// The member's client URLs.
        client_urls: Vec<String>,
    },
    /// Sets the state of a downgrade.
    SetDowngrade {
        /// Whether a downgrade is in progress.
        enabled: bool,
        /// The target version, `X.Y.0`, or empty.
        version: String,
    },
    /// Replaces the record of the quota guard.
    SetQuotaRecord(proto::holdfastpb::QuotaRecord),
}

/// Puts a key.
#[derive(Debug, Clone, PartialEq)]
pub struct Put {
    /// The key, which is not empty.
    pub key: Bytes,
    /// The value; `None` keeps the existing one.
    pub value: Option<Bytes>,
    /// The lease to attach the key to.
    pub lease: PutLease,
    /// Whether to return the previous pair.
    pub prev_kv: bool,
}

/// The lease that a key is attached to after a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutLease {
    /// No lease.
    None,
    /// The key stays attached to its current lease.
    Keep,
    /// The key is attached to the lease with this ID.
    Lease(LeaseId),
}

/// Deletes keys.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteRange {
    /// The keys to delete.
    pub keys: KeyRange,
    /// Whether to return the previous pairs.
    pub prev_kv: bool,
}

/// A transaction: evaluates compares, then executes one of two lists of operations.
#[derive(Debug, Clone, PartialEq)]
pub struct Txn {
    /// `success` is executed if all compares succeed, or if there are none.
    pub compares: Vec<Compare>,
    /// Operations to execute if the compares succeed.
    pub success: Vec<Operation>,
    /// Operations to execute otherwise.
    pub failure: Vec<Operation>,
}

/// An operation of a [`Txn`].
#[derive(Debug, Clone, PartialEq)]
pub enum Operation {
    /// Reads keys.
    Range(TxnRange),
    /// Puts a key.
    Put(Put),
    /// Deletes keys.
    DeleteRange(DeleteRange),
    /// A nested transaction.
    Txn(Txn),
}

/// A read in a [`Txn`].
#[derive(Debug, Clone, PartialEq)]
pub struct TxnRange {
    /// The range query.
    pub query: RangeQuery,
    /// The revision to read at. A negative revision reads the current state, as 0 does, but once the store has been
    /// compacted, a negative revision is refused as compacted.
    pub revision: i64,
}

/// A condition that all keys of a range must meet.
#[derive(Debug, Clone, PartialEq)]
pub struct Compare {
    /// The keys to compare.
    pub keys: KeyRange,
    /// The comparison operator.
    pub operator: CompareOperator,
    /// The field and the value to compare it with.
    pub operand: CompareOperand,
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareOperator {
    /// The field equals the operand.
    Equal,
    /// The field is greater than the operand.
    Greater,
    /// The field is less than the operand.
    Less,
    /// The field does not equal the operand.
    NotEqual,
    /// The comparison is always true. etcd evaluates unknown operators this way.
    Any,
}

/// The field to compare, and the value to compare it with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompareOperand {
    /// Number of changes since creation; 0 for a missing key.
    Version(i64),
    /// Revision of the creation; 0 for a missing key.
    CreateRevision(i64),
    /// Revision of the last change; 0 for a missing key.
    ModRevision(i64),
    /// The value. A missing key never meets the condition.
    Value(Bytes),
    /// The lease; 0 for none.
    Lease(i64),
    /// The compare names an unknown field. As in etcd, such a field counts as equal to the operand.
    Unknown,
}

/// A change of users and roles, or a login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthRequest {
    /// Enables authorization.
    Enable,
    /// Disables authorization.
    Disable,
    /// Issues a token to a user whose password has already been checked.
    Authenticate {
        /// Name of the user.
        name: String,
        /// First part of a simple token; empty for other token types.
        token: String,
    },
    /// Adds a user.
    UserAdd {
        /// The name.
        name: String,
        /// The password.
        hash: NewPassword,
        /// Whether the user has no password and authenticates with a certificate.
        no_password: bool,
    },
    /// Deletes a user.
    UserDelete(String),
    /// Changes the password of a user.
    UserChangePassword {
        /// The name.
        name: String,
        /// The password.
        hash: NewPassword,
    },
    /// Grants a role to a user.
    UserGrantRole {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Revokes a role from a user.
    UserRevokeRole {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Adds a role.
    RoleAdd(String),
    /// Deletes a role and revokes it from all users.
    RoleDelete(String),
    /// Grants a permission to a role.
    RoleGrantPermission {
        /// The role.
        role: String,
        /// The permission to grant.
        permission: Option<Permission>,
    },
    /// Revokes a permission from a role.
    RoleRevokePermission {
        /// The role.
        role: String,
        /// The permission's key.
        key: Bytes,
        /// The permission's range end.
        range_end: Bytes,
    },
}

/// A permission of a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    /// The kind of access.
    pub kind: PermissionKind,
    /// The single key, or the start of the range.
    pub key: Bytes,
    /// The end of the range as encoded in requests; empty for a single key.
    pub range_end: Bytes,
}

/// A kind of access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PermissionKind {
    /// Read access.
    Read,
    /// Write access.
    Write,
    /// Read and write access.
    ReadWrite,
}

impl Permission {
    /// The keys that the permission covers.
    pub fn keys(&self) -> KeyRange {
        key_range(self.key.clone(), self.range_end.clone())
    }

    /// Whether the range is valid, by etcd's rules.
    pub(crate) fn is_valid(&self) -> bool {
        let is_single = self.range_end.is_empty();
        let is_open = &self.range_end[..] == b"\0";
        !self.key.is_empty() && (is_single || is_open || self.key < self.range_end)
    }
}

/// Raises, clears or lists alarms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlarmRequest {
    /// Lists the alarms of one kind, or all.
    List(Option<AlarmKind>),
    /// Raises an alarm.
    Activate(Alarm),
    /// Clears an alarm.
    Deactivate(Alarm),
    /// No operation, because the request has no alarm kind or has an unknown action.
    Noop,
}

/// Why an entry of the log cannot be applied.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CommandError {
    /// The entry is not a valid request.
    #[error("it is not a valid etcd request: {0}")]
    Malformed(String),
    /// This version of Holdfast does not support the request.
    #[error("this version of holdfast does not support requests of kind {0}; run etcd on this data directory")]
    Unsupported(&'static str),
}
