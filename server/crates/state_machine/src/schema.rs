//! Names of the buckets and their fixed keys, as in etcd 3.4 to 3.7.

use bytes::Bytes;

/// Records of the key space, by revision; `mvcc` reads and writes them.
pub const KEY: &str = "key";
/// Applied index, configuration, compaction marks.
pub const META: &str = "meta";
/// Leases by ID.
pub const LEASE: &str = "lease";
/// Active alarms; each key is an encoded `AlarmMember`, values are empty.
pub const ALARM: &str = "alarm";
/// Whether authorization is on, and its revision.
pub const AUTH: &str = "auth";
/// Users by name.
pub const AUTH_USERS: &str = "authUsers";
/// Roles by name.
pub const AUTH_ROLES: &str = "authRoles";
/// Members by hexadecimal ID; values are JSON.
pub const MEMBERS: &str = "members";
/// IDs of removed members.
pub const MEMBERS_REMOVED: &str = "members_removed";
/// Cluster version and downgrade state.
pub const CLUSTER: &str = "cluster";

/// All buckets. They all exist from the first start on.
pub const ALL_BUCKETS: [&str; 10] = [
    KEY,
    META,
    LEASE,
    ALARM,
    AUTH,
    AUTH_USERS,
    AUTH_ROLES,
    MEMBERS,
    MEMBERS_REMOVED,
    CLUSTER,
];

/// In [`META`]: raft index of the last applied entry, 8 bytes, big endian.
pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
/// In [`META`]: raft term of the last applied entry, 8 bytes, big endian.
pub const TERM: &[u8] = b"term";
/// In [`META`]: raft's configuration as JSON.
pub const CONF_STATE: &[u8] = b"confState";
/// In [`META`]: the storage version as a string. This is the newest etcd version whose fields the file may contain.
/// etcd 3.5 and older do not write this key.
pub const STORAGE_VERSION: &[u8] = b"storageVersion";
/// In [`META`]: the checksum of users, roles and leases. etcd does not have this key.
pub const STATE_CHECKSUM: &[u8] = b"holdfastStateChecksum";
/// In [`META`]: the checksum of the compaction marks. etcd does not have this key.
pub const MARKS_CHECKSUM: &[u8] = b"holdfastMarksChecksum";
/// In [`CLUSTER`]: the cluster version as a string, `X.Y.0`.
pub const CLUSTER_VERSION: &[u8] = b"clusterVersion";
/// In [`CLUSTER`]: the cluster version as it would be without a downgrade. etcd does not have this key.
pub const SETTLED_VERSION: &[u8] = b"holdfastSettledVersion";
/// In [`CLUSTER`]: the encoded `QuotaRecord`, unless it is empty. etcd does not have this key.
pub const QUOTA_RECORD: &[u8] = b"holdfastQuotaRecord";
/// In [`CLUSTER`]: the state of a downgrade, as JSON.
pub const DOWNGRADE: &[u8] = b"downgrade";
/// In [`AUTH`]: one byte, 1 if authorization is on.
pub const AUTH_ENABLED: &[u8] = b"authEnabled";
/// In [`AUTH`]: the auth revision, 8 bytes, big endian. It is 1 in a fresh store.
pub const AUTH_REVISION: &[u8] = b"authRevision";

/// Encodes a number as in [`META`] and [`AUTH`]: eight bytes, big endian.
pub fn encode_u64(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

/// Decodes a number written by [`encode_u64`]; `None` unless there are eight bytes.
pub fn decode_u64(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_be_bytes)
}
