//! Verifies the files of a backup and the content of its snapshot.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

use sha2::{Digest, Sha256};

use super::meta::BackupMeta;
use super::{CONFIG, DAMAGED, META, SNAPSHOT, SUMS, write_private};
use crate::backup::stored::error::BackupError;
use crate::clock::Deadline;
use crate::host::records::state::Sha256Hex;
use crate::host::server::server_tool::{SnapshotDigests, VerifiedSnapshot};
use crate::host::{ServerTool, ToolError, file_error};

/// Size of the read buffer.
const READ_BYTES: usize = 1 << 20;

/// What is wrong with a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Damage {
    #[error("{name}: {error}")]
    Unreadable { name: &'static str, error: std::io::Error },
    #[error("{META}: {error}")]
    InvalidMeta { error: serde_json::Error },
    #[error("{name} is missing")]
    Missing { name: &'static str },
    #[error("the SHA-256 of {name} is {found}, but {SUMS} has another")]
    Checksum { name: &'static str, found: String },
    #[error("{META} describes another snapshot than this one, of revision {revision}")]
    OtherSnapshot { revision: u64 },
    #[error("{0}")]
    Snapshot(String),
}

/// A backup that has passed all checks.
#[derive(Debug)]
pub(crate) struct VerifiedBackup {
    pub(crate) meta: BackupMeta,
    pub(crate) content: VerifiedSnapshot,
}

/// Reads a backup completely, compares the SHA-256 of each file, and opens it as a restore would. A damaged backup is marked and no
/// longer counts as verified, until it passes again.
///
/// # Errors
/// When the backup is damaged, or could not be examined.
pub(crate) fn verify(
    dir: &Path,
    name: &str,
    tool: &ServerTool,
    deadline: Deadline,
) -> Result<VerifiedBackup, BackupError> {
    let path = dir.join(name);
    let damage = match verify_files(&path, tool, deadline)? {
        Ok(verified) => {
            // Somebody may have put good files back. On a read-only disk the mark stays, which harms no backup.
            let _ = std::fs::remove_file(path.join(DAMAGED));
            return Ok(verified);
        }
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

/// Verifies the files of a backup. The inner result says whether the backup is intact.
fn verify_files(
    path: &Path,
    tool: &ServerTool,
    deadline: Deadline,
) -> Result<Result<VerifiedBackup, Damage>, BackupError> {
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

    // The tool hashes an intact snapshot. If it fails, a file that is missing or changed is the better explanation.
    let verified = verify_snapshot(&path.join(SNAPSHOT), meta, tool, deadline);
    for name in [SNAPSHOT, META, CONFIG] {
        let hashed = match &verified {
            Ok(Ok(backup)) if name == SNAPSHOT => Ok(backup.content.sha256.clone()),
            _ => hash_file(&path.join(name)),
        };
        let found = match hashed {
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
    verified
}

/// Opens a snapshot and checks that the backup's metadata describes it.
pub(crate) fn verify_snapshot(
    snapshot: &Path,
    meta: BackupMeta,
    tool: &ServerTool,
    deadline: Deadline,
) -> Result<Result<VerifiedBackup, Damage>, BackupError> {
    let content = match tool.verify_snapshot(snapshot, deadline.remaining()) {
        Err(error) if error.is_corruption() => return Ok(Err(Damage::Snapshot(error.to_string()))),
        content => content?,
    };

    // The other hashes in the metadata are those of the same bytes, so they need no passes of their own.
    let revision = content.revision;
    if content.sha256 != meta.sha256 || revision != meta.revision {
        return Ok(Err(Damage::OtherSnapshot { revision }));
    }
    Ok(Ok(VerifiedBackup { meta, content }))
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

/// Verifies a new snapshot, and hashes it.
pub(crate) fn digest_snapshot(
    tool: &ServerTool,
    snapshot: &Path,
    deadline: Deadline,
) -> Result<SnapshotDigests, BackupError> {
    tool.digest_snapshot(snapshot, deadline.remaining())
        .map_err(classify_tool_error)
}

fn classify_tool_error(error: ToolError) -> BackupError {
    if error.is_corruption() {
        BackupError::InvalidSnapshot(error.to_string())
    } else {
        BackupError::Tool(error)
    }
}
