//! The metadata of a backup: `meta.json`, and its entry in a listing.

use provision_base::text::pluralize;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::backup::stored::author::{Author, Machine};
use crate::backup::stored::name::BackupName;
use crate::backup::stored::{LogIndex, UnixTime};
use crate::client::KeyHash;
use crate::config::{ByteSize, ClusterId, IncarnationId, MemberId, StoragePrefix};
use crate::host::records::state::Sha256Hex;
use crate::pki::RevokedUsers;

/// The format version of `meta.json`. It is increased when a key changes its meaning.
pub(crate) const META_SCHEMA: u32 = 1;
/// A backup without a completion time may contain entries up to this many seconds after the time in its name.
const ASSUMED_SAVE_SECONDS: u64 = 4;

/// Metadata recorded when the backup was verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct BackupMeta {
    pub(crate) schema: u32,
    pub(crate) name: String,
    /// RFC 3339, UTC.
    pub(crate) time: String,
    #[schemars(with = "String")]
    pub(crate) cluster_id: ClusterId,
    /// The member's incarnation; absent if the member had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) incarnation: Option<IncarnationId>,
    /// The storage prefixes of this host's earlier incarnations.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) predecessors: Vec<StoragePrefix>,
    /// Completion time, in Unix seconds on the cluster's clock. The snapshot contains no entry with a later timestamp.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) completed: Option<u64>,
    /// `cluster.token`. Absent from backups of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_name: Option<String>,
    /// The number of keys, if the member has reported it. Absent from backups of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) keys: Option<u64>,
    /// Whether a quorum has confirmed that the member was up to date. Absent from backups of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) has_quorum: Option<bool>,
    /// Whether another member had the same hash; absent for a single member, and from earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) is_confirmed: Option<bool>,
    /// The SHA-256 of the newest CA that the host trusted; absent unless the cluster has its own CA, and from earlier
    /// releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca_fingerprint: Option<String>,
    /// The users of removed applications. Only release 0.6.0 has written this.
    #[serde(default, skip_serializing_if = "RevokedUsers::is_empty")]
    pub(crate) revoked_users: RevokedUsers,
    /// The Unix time at which the operator has kept this history after a rollback, if that has happened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kept_at: Option<u64>,
    /// The host that has made the backup. Absent from releases before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<Author>,
    /// The bytes that the file system of the backup directory has reserved for root, unless it was too full to tell.
    /// Absent from releases before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reserved_bytes: Option<u64>,
    /// The member that has sent the snapshot, which may be that of another host.
    #[schemars(with = "String")]
    pub(crate) member_id: MemberId,
    pub(crate) server_version: String,
    /// Size of the snapshot file, including its trailer.
    pub(crate) size: u64,
    /// Hash of the snapshot file.
    pub(crate) sha256: Sha256Hex,
    pub(crate) revision: u64,
    /// The index of a log entry that the snapshot includes. The snapshot may include later entries too. Not all backups
    /// record this index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) log_index: Option<LogIndex>,
    /// Number of key-value pairs in all database buckets, and their hash, as reported by `holdfast snapshot status`.
    pub(crate) pairs: u64,
    pub(crate) content_hash: u32,
    /// The hash reported by `etcdctl endpoint hashkv`.
    pub(crate) key_hash: KeyHash,
    pub(crate) provision_version: String,
    pub(crate) config_sha256: Sha256Hex,
    /// How the snapshot is stored in a remote. Only the remote copy of `meta.json` has this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stored: Option<StoredSnapshot>,
}

impl BackupMeta {
    /// Whether the backup may be older than its time says.
    pub(crate) fn lacks_quorum(&self) -> bool {
        self.has_quorum == Some(false)
    }

    /// Why the backup may have old or wrong data, if it may.
    pub(crate) fn doubt(&self) -> Option<&'static str> {
        if self.lacks_quorum() {
            return Some("made without a quorum");
        }
        if self.is_of_clone() {
            return Some("made by a clone");
        }
        (self.is_confirmed == Some(false)).then_some("not confirmed by another member")
    }

    /// Whether the operator has given up `other`, a backup of the same incarnation, although it has a higher revision.
    pub(crate) fn overrules(&self, other: &BackupMeta) -> bool {
        let is_earlier = other.kept_at < self.kept_at && Some(other.unix_seconds()) <= self.kept_at;
        is_earlier && other.revision > self.revision
    }

    pub(crate) fn machine(&self) -> Option<&Machine> {
        self.host.as_ref()?.machine.as_ref()
    }

    /// Whether the machine that has made the backup knew that it is a clone.
    pub(crate) fn is_of_clone(&self) -> bool {
        self.machine()
            .is_some_and(|machine| machine.is_clone_of(self.incarnation))
    }

    /// The fingerprint of the CA whose encrypted copy this backup in a bucket has.
    pub(crate) fn stored_ca(&self) -> Option<&str> {
        let has_ca = self.stored.as_ref().is_some_and(|stored| stored.has_ca);
        self.ca_fingerprint.as_deref().filter(|_| has_ca)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys == Some(0) || self.revision <= 1
    }

    /// The backup in words, for an operator who has to choose one.
    pub(crate) fn describe(&self) -> String {
        let keys = self.keys.map(|keys| format!(", {}", pluralize(keys as usize, "key")));
        let warning = self.doubt().map(|doubt| format!(", {doubt}")).unwrap_or_default();
        format!(
            "{} from {}{}, {}{warning}",
            self.name,
            self.time,
            keys.unwrap_or_default(),
            ByteSize::from_bytes(self.size).rounded()
        )
    }

    /// The storage prefix, which names the backup's parent directory in a bucket and the directory of its log archive.
    pub(crate) fn storage_prefix(&self) -> StoragePrefix {
        StoragePrefix {
            cluster: self.cluster_id,
            incarnation: self.incarnation.map(|it| it.0),
        }
    }

    pub(crate) fn started(&self) -> UnixTime {
        UnixTime(self.unix_seconds())
    }

    /// The snapshot contains no entry with a later timestamp.
    pub(crate) fn finished(&self) -> UnixTime {
        UnixTime(self.completed.unwrap_or(self.unix_seconds() + ASSUMED_SAVE_SECONDS))
    }

    /// The earliest time that can be restored from this backup plus the log archive.
    pub(crate) fn usable_from(&self) -> UnixTime {
        self.finished().next()
    }

    /// When the backup was started, in seconds since 1970, according to its name.
    pub(crate) fn unix_seconds(&self) -> u64 {
        BackupName::parse(&self.name).map_or(0, |name| name.unix_seconds)
    }
}

/// The snapshot as stored in a remote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct StoredSnapshot {
    /// The object's name within the backup.
    pub(crate) file: String,
    pub(crate) size: u64,
    pub(crate) sha256: Sha256Hex,
    pub(crate) encrypted: bool,
    /// Whether an encrypted copy of the CA is stored beside it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_ca: bool,
}

/// A backup in the directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct BackupInfo {
    pub(crate) name: String,
    /// RFC 3339, UTC.
    pub(crate) time: String,
    pub(crate) size: u64,
    /// The backup's revision, which is at least the member's revision when the snapshot was taken.
    pub(crate) revision: u64,
    /// Whether the backup was verified, still has the same size, and has not failed a later check.
    pub(crate) verified: bool,
    /// Whether this user may not read it.
    #[serde(skip)]
    pub(crate) is_denied: bool,
    pub(crate) meta: Option<BackupMeta>,
    /// Why its metadata cannot be read. Such a backup is not verified, but it may be intact.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unreadable: Option<String>,
}

impl BackupInfo {
    /// When the backup was started, in Unix seconds, according to its name.
    pub(crate) fn unix_seconds(&self) -> u64 {
        BackupName::parse(&self.name).map_or(0, |name| name.unix_seconds)
    }

    /// `meta` of a verified backup; otherwise `None`.
    pub(crate) fn verified_meta(&self) -> Option<&BackupMeta> {
        self.meta.as_ref().filter(|_| self.verified)
    }
}

#[cfg(test)]
pub(crate) fn example_meta(cluster: &str, name: &str) -> BackupMeta {
    BackupMeta {
        kept_at: None,
        cluster_name: None,
        keys: None,
        has_quorum: None,
        is_confirmed: None,
        ca_fingerprint: None,
        revoked_users: crate::pki::RevokedUsers::default(),
        schema: META_SCHEMA,
        name: name.to_owned(),
        time: String::new(),
        cluster_id: cluster.parse().expect("an ID"),
        incarnation: None,
        predecessors: Vec::new(),
        completed: None,
        host: None,
        reserved_bytes: None,
        member_id: MemberId(1),
        server_version: "3.6.0".to_owned(),
        size: 1,
        sha256: Sha256Hex::of(b"x"),
        revision: 1,
        log_index: None,
        pairs: 1,
        content_hash: 1,
        key_hash: KeyHash {
            hash: 1,
            revision: 1,
            compact_revision: -1,
        },
        provision_version: "0".to_owned(),
        config_sha256: Sha256Hex::of(b""),
        stored: None,
    }
}
