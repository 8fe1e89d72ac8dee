//! Rejected requests and fatal errors.

use storage::DAMAGE_ADVICE;

/// A request that cannot be fulfilled. Every member rejects it in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The revision is older than the last compaction.
    #[error("required revision has been compacted")]
    Compacted,
    /// The revision is newer than the current one.
    #[error("required revision is a future revision")]
    FutureRevision,
    /// The key does not exist, but the put asks to keep the key's current value or lease.
    #[error("key not found")]
    KeyNotFound,
    /// The lease does not exist.
    #[error("lease not found")]
    LeaseNotFound,
    /// A lease with this ID exists already.
    #[error("lease exists")]
    LeaseExists,
    /// The time to live exceeds [`LEASE_TTL_MAX`](crate::LEASE_TTL_MAX) seconds.
    #[error("time to live of the lease is too large")]
    LeaseTtlTooLarge,
    /// The caller is not authenticated, or the user name is empty.
    #[error("user name is empty")]
    UserEmpty,
    /// The user does not exist.
    #[error("user not found")]
    UserNotFound,
    /// A user with this name exists already.
    #[error("user exists")]
    UserExists,
    /// The role name is empty.
    #[error("role name is empty")]
    RoleEmpty,
    /// The role does not exist.
    #[error("role not found")]
    RoleNotFound,
    /// A role with this name exists already.
    #[error("role exists")]
    RoleExists,
    /// The user does not have the role.
    #[error("role is not granted")]
    RoleNotGranted,
    /// The request to grant a permission contains no permission.
    #[error("permission is not given")]
    PermissionNotGiven,
    /// The role does not have the permission.
    #[error("permission is not granted")]
    PermissionNotGranted,
    /// The user lacks the permission.
    #[error("permission denied")]
    PermissionDenied,
    /// Users or roles have changed since the user was authenticated.
    #[error("authorization has changed")]
    AuthOldRevision,
    /// The name of a new user or role is too long for a key of the database.
    #[error("the name is too long")]
    NameTooLong,
    /// The roles of a user, or the permissions of a role, are too large for a value of the database.
    #[error("the user or role is too large")]
    GrantsTooLarge,
    /// The user does not exist, or the password is wrong.
    #[error("authentication failed")]
    AuthFailed,
    /// Authorization is off.
    #[error("authorization is off")]
    AuthNotEnabled,
    /// The hash of a password is not valid.
    #[error("invalid password hash")]
    NoPasswordUser,
    /// The change would remove root, or grant an invalid range.
    #[error("invalid change of authorization")]
    InvalidAuthMgmt,
    /// Authorization requires a user named root.
    #[error("no user root")]
    NoRootUser,
    /// Authorization requires that the user root has the role root.
    #[error("the user root does not have the role root")]
    NoRootRole,
    /// The database has reached its quota.
    #[error("database space exceeded")]
    NoSpace,
    /// The members' data is inconsistent.
    #[error("corrupt cluster")]
    Corrupt,
    /// The member exists already.
    #[error("member ID already exists")]
    MemberExists,
    /// The member does not exist or was removed.
    #[error("member not found")]
    MemberNotFound,
    /// The cluster would have no voting member left.
    #[error("the last voting member cannot be removed")]
    LastVoter,
    /// Only a learner can be promoted.
    #[error("member is not a learner")]
    MemberNotLearner,
    /// The cluster has the maximum number of learners.
    #[error("too many learners")]
    TooManyLearners,
    /// Another member already uses one of the requested peer URLs.
    #[error("peer URL exists")]
    PeerUrlExists,
}

impl From<mvcc::RevisionError> for RequestError {
    fn from(request_error: mvcc::RevisionError) -> RequestError {
        match request_error {
            mvcc::RevisionError::Compacted { .. } => RequestError::Compacted,
            mvcc::RevisionError::FutureRevision { .. } => RequestError::FutureRevision,
        }
    }
}

/// A fatal error: the member must stop.
#[derive(Debug, thiserror::Error)]
pub enum StateMachineError {
    /// The key space cannot be read.
    #[error(transparent)]
    Mvcc(#[from] mvcc::MvccError),
    /// The database file cannot be read.
    #[error(transparent)]
    Storage(#[from] storage::StorageError),
    /// A record of the database is invalid.
    #[error("bucket {bucket}, key {key}: {what}; {DAMAGE_ADVICE}")]
    InvalidRecord {
        /// The bucket.
        bucket: String,
        /// The record's key, in printable form.
        key: String,
        /// What is wrong with the record.
        what: String,
    },
    /// Data that the state in memory is built from differs from its checksum.
    #[error("{what}; {DAMAGE_ADVICE}. If there is no better copy, start with --scrub-interval=0 to use it anyway")]
    Changed {
        /// What has changed.
        what: String,
    },
    /// An entry of the log cannot be applied.
    #[error("entry {index} of the log cannot be applied: {source}")]
    Entry {
        /// Index of the entry.
        index: u64,
        /// The reason.
        source: crate::CommandError,
    },
    /// The database in a leader's snapshot is newer than the snapshot.
    #[error(
        "the database of a snapshot at entry {index} contains entries up to {applied}; \
         replace this member, or the leader if it sends such snapshots to other members too"
    )]
    AheadOfSnapshot {
        /// Index of the last entry in the database.
        applied: u64,
        /// Index of the snapshot.
        index: u64,
    },
}

impl From<&mvcc::Damage> for StateMachineError {
    fn from(damage: &mvcc::Damage) -> StateMachineError {
        StateMachineError::Changed {
            what: damage.to_string(),
        }
    }
}

impl StateMachineError {
    /// As [`storage::StorageError::is_transient`].
    pub fn is_transient(&self) -> bool {
        match self {
            StateMachineError::Storage(error) | StateMachineError::Mvcc(mvcc::MvccError::Storage(error)) => {
                error.is_transient()
            }
            _ => false,
        }
    }

    /// Whether the database is invalid. An entry that cannot be applied may come from a later version instead.
    pub fn is_damage(&self) -> bool {
        match self {
            StateMachineError::Storage(error) | StateMachineError::Mvcc(mvcc::MvccError::Storage(error)) => {
                error.is_damage()
            }
            StateMachineError::Mvcc(_)
            | StateMachineError::InvalidRecord { .. }
            | StateMachineError::Changed { .. } => true,
            StateMachineError::Entry { .. } | StateMachineError::AheadOfSnapshot { .. } => false,
        }
    }

    pub(crate) fn invalid_record(bucket: &str, key: &[u8], what: &dyn std::fmt::Display) -> StateMachineError {
        StateMachineError::InvalidRecord {
            bucket: bucket.to_owned(),
            key: key.escape_ascii().to_string(),
            what: what.to_string(),
        }
    }
}

/// Why a request was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The request was rejected.
    #[error(transparent)]
    Rejected(#[from] RequestError),
    /// The member must stop.
    #[error(transparent)]
    Fatal(#[from] StateMachineError),
}

impl From<mvcc::ReadError> for ApplyError {
    fn from(error: mvcc::ReadError) -> ApplyError {
        match error {
            mvcc::ReadError::Rejected(request_error) => ApplyError::Rejected(request_error.into()),
            mvcc::ReadError::Fatal(error) => ApplyError::Fatal(error.into()),
        }
    }
}

impl From<mvcc::MvccError> for ApplyError {
    fn from(error: mvcc::MvccError) -> ApplyError {
        ApplyError::Fatal(error.into())
    }
}
