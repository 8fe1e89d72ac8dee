//! Why a backup or a recovery failed.

use super::store::StoreError;
use crate::client::MemberError;
use crate::command::{ErrorKind, Failure, Hint, shell_command};
use crate::config::ByteSize;
use crate::host::{HostError, ToolError};
use crate::pki::encryption::EncryptionError;

/// Stored records have these words, by which `is_lack_of_space` knows the cause.
const LACK_OF_SPACE: &str = "not enough space";

#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(
        "{LACK_OF_SPACE} for a backup or its copies in {dir}: about {} are missing{}",
        missing.rounded(),
        if *is_beside_server { ", because the server's share of that disk stays free" } else { "" }
    )]
    InsufficientSpace {
        dir: String,
        missing: ByteSize,
        is_beside_server: bool,
    },
    #[error(
        "{LACK_OF_SPACE} in {dir}, and no backup is removed for it, because the last removal has made no space; \
         snapshots of that file system are the likely cause"
    )]
    SpaceNotFreed { dir: String, marker: String },
    #[error("the snapshot is incomplete or damaged: {0}; no backup was made, the old ones are kept")]
    InvalidSnapshot(String),
    #[error("the member {name} may be damaged: {why}; no backup was made, the old ones are kept")]
    SuspectSource { name: String, why: String },
    #[error("the store was compacted before the snapshot could be compared")]
    CompactedMeanwhile,
    #[error("the server's tool could not examine the data: {0}")]
    Tool(#[from] ToolError),
    #[error("{backup} is damaged: {damage}; it no longer counts as a backup")]
    Damaged { backup: String, damage: String },
    #[error("{backup} cannot be read: {why}")]
    Unreadable { backup: String, why: String },
    #[error(
        "the backup was saved, but a restore would prefer the earlier backup {0} in the bucket, which is ahead of this \
         cluster. The data was rolled back, or this or another machine is a clone"
    )]
    OtherHistory(String),
    #[error("this machine is a clone, and leaves the log archive to its original")]
    IsClone,
    #[error("a clone of this machine, or its replacement, has taken the log archive over, and still writes it")]
    ArchiveTakenOver,
    #[error("{0} has a wrong checksum: it is damaged, or from another cluster")]
    SegmentChecksum(String),
    #[error("{0} was removed meanwhile")]
    SegmentRemoved(String),
    #[error(
        "the log entries have no timestamps: this member or the leader runs etcd or an earlier release of Holdfast"
    )]
    NoTimestamps,
    #[error("the member belongs to a new incarnation of the cluster")]
    NewIncarnation,
    #[error("the archiver makes space once the running job has ended")]
    ArchiveWaitsForJob,
    #[error(
        "{LACK_OF_SPACE} for the log archive in {0}: the server, the newest backup and the room for a recovery come first"
    )]
    NoRoomForArchive(String),
    #[error("{store} already has objects at {key}, from another host of this cluster")]
    NameTaken { store: String, key: String },
    #[error(transparent)]
    Remote(#[from] StoreError),
    #[error("{0}")]
    Encryption(#[from] EncryptionError),
    #[error("the segment {key} is damaged, or needs another key: {cause}")]
    Segment { key: String, cause: EncryptionError },
    #[error("{what} timed out")]
    TimedOut { what: String, key: &'static str },
    #[error("no verified backup in {0}")]
    NoBackup(String),
}

impl Failure for BackupError {
    fn kind(&self) -> ErrorKind {
        match self {
            BackupError::Member(MemberError::Unreachable { .. }) => ErrorKind::Unhealthy,
            BackupError::InvalidSnapshot(_)
            | BackupError::SuspectSource { .. }
            | BackupError::Damaged { .. }
            | BackupError::OtherHistory(_) => ErrorKind::VerificationFailed,
            BackupError::SegmentChecksum(_)
            | BackupError::SegmentRemoved(_)
            | BackupError::NoTimestamps
            | BackupError::NewIncarnation
            | BackupError::IsClone
            | BackupError::ArchiveTakenOver
            | BackupError::NameTaken { .. } => ErrorKind::RefusedForSafety,
            BackupError::Member(_)
            | BackupError::CompactedMeanwhile
            | BackupError::Tool(_)
            | BackupError::NoBackup(_)
            | BackupError::Unreadable { .. }
            | BackupError::Remote(_)
            | BackupError::Encryption(_)
            | BackupError::Segment { .. }
            | BackupError::TimedOut { .. }
            | BackupError::Host(_)
            | BackupError::SpaceNotFreed { .. }
            | BackupError::ArchiveWaitsForJob
            | BackupError::NoRoomForArchive(_)
            | BackupError::InsufficientSpace { .. } => ErrorKind::Failed,
        }
    }

    fn hints(&self) -> Vec<Hint> {
        match self {
            BackupError::Member(error) => error.hints(),
            BackupError::Host(error) => error.hints(),
            BackupError::Tool(error) => error.hints(),
            BackupError::Remote(error) => error.hints(),
            BackupError::Encryption(error) | BackupError::Segment { cause: error, .. } => error.hints(),
            BackupError::InsufficientSpace {
                is_beside_server: true, ..
            }
            | BackupError::NoRoomForArchive(_) => vec![
                Hint::text("free some space, move backup.dir to another disk, or lower storage.quota"),
                Hint::text(
                    "no job makes space by removing data that was set aside, or the last backup from before a restore; \
                     delete those once you do not need them",
                ),
            ],
            BackupError::InsufficientSpace { .. } => vec![
                Hint::text(
                    "free some space on that disk, for example that of old backups or of data that was set aside, and try again",
                ),
                Hint::run(
                    "to see which backups can go",
                    shell_command!["provision", "backup", "prune", "--plan"],
                ),
            ],
            BackupError::SpaceNotFreed { marker, .. } => vec![
                Hint::text("delete old snapshots of that file system, or free other space there"),
                Hint::run(
                    "if another program has taken the space, allow removals again",
                    shell_command!["rm", marker],
                ),
            ],
            BackupError::SuspectSource { .. } => vec![
                Hint::run("see", shell_command!["provision", "status"]),
                Hint::run(
                    "save another member with",
                    shell_command!["provision", "backup", "create", "--endpoint", "URL"],
                ),
            ],
            BackupError::Damaged { .. } => vec![Hint::run(
                "create another one",
                shell_command!["provision", "backup", "create"],
            )],
            BackupError::OtherHistory(_) | BackupError::IsClone | BackupError::ArchiveTakenOver => {
                vec![Hint::run("see", shell_command!["provision", "status"])]
            }
            BackupError::SegmentChecksum(_) => vec![Hint::run(
                "move it away; this then shows what can be restored without it",
                shell_command!["provision", "backup", "list"],
            )],
            BackupError::SegmentRemoved(_) | BackupError::NameTaken { .. } => vec![Hint::text("run the command again")],
            BackupError::TimedOut { key, .. } => vec![Hint::text(format!("raise {key}, or find out why it is slow"))],
            BackupError::NoBackup(_) => vec![Hint::run("create one", shell_command!["provision", "backup", "create"])],
            _ => Vec::new(),
        }
    }
}

/// Whether `text` gives a lack of space as the reason for a failure. The server's tools and the records of drills report
/// that only as text.
pub(crate) fn is_lack_of_space(text: &str) -> bool {
    let is_errno = |errno| text.contains(&format!("(os error {errno})"));
    text.contains(LACK_OF_SPACE)
        || text.contains("No space left on device")
        || [nix::libc::ENOSPC, nix::libc::EDQUOT].into_iter().any(is_errno)
}
