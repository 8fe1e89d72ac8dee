//! Verifies the files of a backup and the content of its snapshot.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

use sha2::{Digest, Sha256};

use super::super::BackupError;
use super::meta::BackupMeta;
use super::{CONFIG, DAMAGED, META, SNAPSHOT, SUMS, write_private};
use crate::client::KeyHash;
use crate::clock::Deadline;
use crate::host::records::state::Sha256Hex;
use crate::host::{ServerTool, ToolError, file_error};

/// Size of the read buffer.
const READ_BYTES: usize = 1 << 20;

/// What is wrong with a backup.
#[derive(Debug, thiserror::Error)]
pub(in crate::backup) enum Damage {
    #[error("{name}: {error}")]
    Unreadable { name: &'static str, error: std::io::Error },
    #[error("{META}: {error}")]
    InvalidMeta { error: serde_json::Error },
    #[error("{name} is missing")]
    Missing { name: &'static str },
    #[error("the SHA-256 of {name} is {found}, but {SUMS} has another")]
    Checksum { name: &'static str, found: String },
    #[error("revision, pairs and hash are {found:?}, but {META} has {recorded:?}")]
    Content {
        found: (u64, u64, u32),
        recorded: (u64, u64, u32),
    },
    #[error("{0}")]
    Snapshot(String),
}

/// Reads a backup completely, compares every hash, and opens it as a restore would. A damaged backup is marked and no
/// longer counts as verified.
///
/// # Errors
/// When the backup is damaged, or could not be examined.
pub(crate) fn verify(dir: &Path, name: &str, tool: &ServerTool, deadline: Deadline) -> Result<BackupMeta, BackupError> {
    let path = dir.join(name);
    let damage = match verify_files(&path, tool, deadline)? {
        Ok(meta) => return Ok(meta),
        Err(damage) => damage.to_string(),
    };
    write_private(&path.join(DAMAGED), &format!("{damage}\n"))?;
    Err(BackupError::Damaged {
        backup: path.display().to_string(),
        damage,
    })
}

/// Compares only the checksum of the snapshot, which needs no disk space. Marks a damaged backup as [`verify`] does.
pub(crate) fn verify_checksum(path: &Path, meta: &BackupMeta) -> Result<(), BackupError> {
    let found = hash_file(&path.join(SNAPSHOT)).map_err(file_error("read", path.display()))?;
    if found == meta.sha256 {
        return Ok(());
    }

    // On a full disk the marker stays empty, which is enough.
    let damage = Damage::Checksum {
        name: SNAPSHOT,
        found: found.as_str().to_owned(),
    }
    .to_string();
    let _ = std::fs::write(path.join(DAMAGED), format!("{damage}\n"));
    Err(BackupError::Damaged {
        backup: path.display().to_string(),
        damage,
    })
}

/// Like [`verify_checksum`], but reads the snapshot only if something has written to it after its verification.
pub(crate) fn verify_if_modified(path: &Path, meta: &BackupMeta) -> Result<(), BackupError> {
    let modified = |name| {
        let time = path.join(name).metadata().and_then(|metadata| metadata.modified());
        time.map_err(file_error("examine", path.display()))
    };
    if modified(SNAPSHOT)? > modified(SUMS)? {
        verify_checksum(path, meta)?;
    }
    Ok(())
}

/// Verifies the files of a backup. The inner result holds the backup's metadata if the backup is intact, or else a
/// description of the damage.
fn verify_files(path: &Path, tool: &ServerTool, deadline: Deadline) -> Result<Result<BackupMeta, Damage>, BackupError> {
    let read = |name: &'static str| match std::fs::read_to_string(path.join(name)) {
        Ok(text) => Ok(Ok(text)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {
            Ok(Err(Damage::Unreadable { name, error }))
        }
        Err(error) => Err(file_error("read", path.join(name).display())(error)),
    };
    let (sums, meta) = match (read(SUMS)?, read(META)?) {
        (Ok(sums), Ok(meta)) => (sums, meta),
        (Err(damage), _) | (_, Err(damage)) => return Ok(Err(damage)),
    };
    let meta: BackupMeta = match serde_json::from_str(&meta) {
        Ok(meta) => meta,
        Err(error) => return Ok(Err(Damage::InvalidMeta { error })),
    };
    for name in [SNAPSHOT, META, CONFIG] {
        let found = match hash_file(&path.join(name)) {
            Ok(found) => found,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Err(Damage::Missing { name }));
            }
            Err(error) => return Err(file_error("read", path.join(name).display())(error).into()),
        };
        let line = format!("{}  {name}", found.as_str());
        if !sums.lines().any(|other| other == line) {
            return Ok(Err(Damage::Checksum {
                name,
                found: found.as_str().to_owned(),
            }));
        }
    }
    verify_snapshot(&path.join(SNAPSHOT), meta, tool, deadline)
}

/// Opens a snapshot and compares its content with the backup's metadata.
pub(in crate::backup) fn verify_snapshot(
    snapshot: &Path,
    meta: BackupMeta,
    tool: &ServerTool,
    deadline: Deadline,
) -> Result<Result<BackupMeta, Damage>, BackupError> {
    let summary = match summarize_snapshot(tool, snapshot, deadline) {
        Ok(summary) => summary,
        Err(BackupError::InvalidSnapshot(damage)) => return Ok(Err(Damage::Snapshot(damage))),
        Err(error) => return Err(error),
    };
    let found = (summary.revision, summary.pairs, summary.content_hash);
    let recorded = (meta.revision, meta.pairs, meta.content_hash);
    if found != recorded || summary.key_hash != meta.key_hash {
        return Ok(Err(Damage::Content { found, recorded }));
    }
    Ok(Ok(meta))
}

/// The SHA-256 of a file, read in chunks.
pub(crate) fn hash_file(path: &Path) -> std::io::Result<Sha256Hex> {
    let mut file = File::open(path)?;
    let mut hasher = Sha256::new();
    let mut chunk = vec![0; READ_BYTES];
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(Sha256Hex::from_digest(&hasher.finalize())),
            read => hasher.update(&chunk[..read]),
        }
    }
}

/// The content of a snapshot, as determined by the server's tool.
#[derive(Debug)]
pub(super) struct SnapshotSummary {
    pub(super) revision: u64,
    pub(super) pairs: u64,
    pub(super) content_hash: u32,
    pub(super) key_hash: KeyHash,
}

/// Opens the snapshot as a restore would, and hashes its content.
pub(super) fn summarize_snapshot(
    tool: &ServerTool,
    snapshot: &Path,
    deadline: Deadline,
) -> Result<SnapshotSummary, BackupError> {
    let status = tool
        .snapshot_status(snapshot, deadline.remaining())
        .map_err(classify_tool_error)?;
    tool.check_snapshot(snapshot, deadline.remaining())
        .map_err(classify_tool_error)?;
    let key_hash = tool
        .key_hash(snapshot, None, deadline.remaining())
        .map_err(classify_tool_error)?;
    Ok(SnapshotSummary {
        // Use the revision from the key hash. The newest record's revision may be lower, if the last change was a
        // deletion that has been compacted.
        revision: key_hash.revision,
        pairs: status.pairs,
        content_hash: status.hash,
        key_hash,
    })
}

fn classify_tool_error(error: ToolError) -> BackupError {
    if error.is_corruption() {
        BackupError::InvalidSnapshot(error.to_string())
    } else {
        BackupError::Tool(error)
    }
}
