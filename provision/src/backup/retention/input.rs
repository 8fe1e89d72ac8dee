//! What the plan is made from.

use std::collections::BTreeMap;

use super::outcome::KeepReason;
use crate::backup::stored::archive::Segment;
use crate::backup::stored::snapshot::Mark;
use crate::backup::stored::{BackupMeta, BackupName, Incarnation, UnixTime};
use crate::config::{Backup, ByteSize, StoragePrefix};
use crate::desired::space::Shares;
use crate::host::clock::doubt::ClockReading;

/// The content of one place: the backup directory, or an incarnation's part of the bucket.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listing {
    pub(crate) backups: BTreeMap<BackupName, ListedBackup>,
    /// The archives that this host may shorten, the oldest first.
    pub(crate) archives: Vec<ListedArchive>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ListedBackup {
    pub(crate) quality: Quality,
    pub(crate) mark: Option<Mark>,
    /// 0 unless it counts towards this host's space.
    pub(crate) bytes: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct ListedArchive {
    /// With the backups in the same place only. An archive in a bucket must not depend on a host's disk.
    pub(crate) store: Incarnation,
    pub(crate) sizes: BTreeMap<Segment, u64>,
}

/// What is known about the content of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quality {
    /// It is verified, and a quorum has confirmed its data.
    Trusted { store: StoragePrefix, revision: u64 },
    /// It is intact, but its member may have been cut off, or have had other data than the majority.
    Doubtful { store: StoragePrefix, revision: u64 },
    /// It is known to be incomplete or damaged.
    Invalid,
    /// Its metadata cannot be read. It may be the best backup, so it stays, and replaces no other.
    Unreadable,
    /// It is not this host's to remove.
    Foreign,
}

/// The backups that a rollback protects. Until the operator has decided, any of them may have the writes that the cluster
/// lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    None,
    /// Those up to this Unix time.
    Until(u64),
    /// All, because a record of a rollback cannot be read, for this reason.
    Unknown(String),
}

/// The settings, the time, and what the host's records protect.
#[derive(Clone, Debug)]
pub(crate) struct Policy<'a> {
    pub(crate) settings: &'a Backup,
    /// Whether the log is archived in this place. An archive that is no longer written expires by the clock.
    pub(crate) is_archived: bool,
    pub(crate) clock: ClockReading,
    /// The incarnation of the host's member.
    pub(crate) incarnation: Option<u64>,
    pub(crate) protection: Protection,
    /// The times of the disk's moves that may yet turn out to be copies. `None` if they are unknown.
    pub(crate) moves: Option<Vec<UnixTime>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Space {
    /// A bucket does not tell how much it can take.
    Unknown,
    /// A bucket has refused an upload because of its quota.
    Exhausted,
    Disk(Disk),
}

/// The file system of the backup directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disk {
    /// Its stored bytes are those of the listing, and `temporary`.
    pub(crate) shares: Shares,
    pub(crate) size: ByteSize,
    pub(crate) free_inodes: Option<u64>,
    /// The files of a running job. They use the room for a recovery, so nothing gives way to them.
    pub(crate) temporary: u64,
    /// The largest known size of the database since the newest backup. A replay passes through it.
    pub(crate) database: ByteSize,
    /// A recovery copies the log of a stopped member.
    pub(crate) member_log: ByteSize,
    pub(crate) next_backup: Option<NextBackup>,
    /// False in a directory of the operator's, and while removals make no space.
    pub(crate) may_displace: bool,
}

/// A backup that is about to be made. The plan then makes only the space for it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NextBackup {
    Regular(ByteSize),
    /// It precedes an upgrade or another change, which must not cost older backups. So it may use the server's share.
    BeforeChange(ByteSize),
}

impl NextBackup {
    /// The bytes that must be available for it.
    pub(super) fn needed(self, shares: &Shares) -> u64 {
        match self {
            NextBackup::Regular(size) => shares.needed_to_run(size.bytes()),
            NextBackup::BeforeChange(size) => size.bytes() + shares.headroom(),
        }
    }
}

impl Quality {
    pub(crate) fn of(verified: Option<&BackupMeta>) -> Quality {
        let Some(meta) = verified else {
            return Quality::Invalid;
        };
        let (store, revision) = (meta.storage_prefix(), meta.revision);
        if meta.doubt().is_none() {
            Quality::Trusted { store, revision }
        } else {
            Quality::Doubtful { store, revision }
        }
    }

    /// The store and the revision of a verified backup.
    pub(super) fn content(self) -> Option<(StoragePrefix, u64)> {
        match self {
            Quality::Trusted { store, revision } | Quality::Doubtful { store, revision } => Some((store, revision)),
            Quality::Invalid | Quality::Unreadable | Quality::Foreign => None,
        }
    }

    pub(super) fn is_trusted(self) -> bool {
        matches!(self, Quality::Trusted { .. })
    }
}

impl Protection {
    /// Why something from `time` must stay, if it must.
    pub(super) fn reason(&self, time: UnixTime) -> Option<KeepReason> {
        match self {
            Protection::Until(end) if time.0 <= *end => Some(KeepReason::Rollback),
            Protection::Unknown(_) => Some(KeepReason::UnreadableRecord),
            Protection::Until(_) | Protection::None => None,
        }
    }
}
