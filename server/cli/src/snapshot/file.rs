//! The backup file: a complete database, followed by its SHA-256.
//!
//! ```text
//! 0                            pages × page size    + 32
//! +----------------------------+---------------------+
//! | the database               | SHA-256 of it       |
//! +----------------------------+---------------------+
//! ```
//!
//! The page size is a multiple of 512 bytes, so a file ends with a hash if its size modulo 512 is 32.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sha2::{Digest, Sha256};
use storage::StorageError;
use storage::disk::{Disk, File, OpenMode, parent_dir};

use crate::{CommandError, file_kind};

/// The standard output of this process.
const STANDARD_OUTPUT: &str = "/proc/self/fd/1";
pub(super) const HASH_BYTES: usize = 32;
const SECTOR_BYTES: u64 = 512;
/// Bytes per read.
const READ_BYTES: u64 = 1 << 20;
/// Only the owner may read a backup: it contains all keys.
const MODE: u32 = 0o600;

/// The advice that is appended to errors about an unusable backup.
pub(super) const ADVICE: &str =
    "nothing was changed; save a new backup with `holdfast snapshot save`, or use an older one";

/// An existing backup.
pub(crate) struct SnapshotFile {
    path: PathBuf,
    file: Arc<dyn File>,
    size: u64,
}

impl SnapshotFile {
    pub(crate) fn open(disk: &dyn Disk, path: &Path) -> Result<SnapshotFile, CommandError> {
        let file = disk
            .open(path, OpenMode::Read)
            .map_err(StorageError::io("open", path))?;
        file_kind::require_database(disk, &*file, path)?;
        let size = file.size().map_err(StorageError::io("measure", path))?;
        Ok(SnapshotFile {
            path: path.to_owned(),
            file,
            size,
        })
    }

    pub(crate) fn has_hash(&self) -> bool {
        self.size % SECTOR_BYTES == HASH_BYTES as u64
    }

    /// The size of the file in bytes, excluding the hash.
    pub(super) fn database_bytes(&self) -> u64 {
        if self.has_hash() {
            self.size - HASH_BYTES as u64
        } else {
            self.size
        }
    }

    /// Verifies the database with the hash at the end of the file. Returns the SHA-256 of the whole file.
    pub(crate) fn check_hash(&self) -> Result<[u8; HASH_BYTES], CommandError> {
        let path = self.path.display();
        if !self.has_hash() {
            return Err(CommandError::data(format!(
                "{path} has no hash at its end: it is truncated, or a database copied from a data \
                 directory; for such a copy, add --skip-hash-check; otherwise {ADVICE}"
            )));
        }
        let mut hash = Sha256::new();
        self.read(|_, chunk| {
            hash.update(chunk);
            Ok(())
        })?;
        let mut expected = [0; HASH_BYTES];
        let offset = self.database_bytes();
        self.file
            .read_at(&mut expected, offset)
            .map_err(StorageError::io("read", &self.path))?;
        let found = hash.clone().finalize();
        if found[..] == expected {
            Ok(hash.chain_update(expected).finalize().into())
        } else {
            Err(CommandError::data(format!(
                "{path} is damaged or truncated: its SHA-256 is {}, but the hash at offset \
                 {offset} is {}; {ADVICE}",
                hex::encode(found),
                hex::encode(expected)
            )))
        }
    }

    /// Passes the bytes before the hash to `visit`, in chunks with their offsets.
    pub(super) fn read(
        &self,
        mut visit: impl FnMut(u64, &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let (mut offset, end) = (0, self.database_bytes());
        let mut chunk = Vec::new();
        while offset < end {
            chunk.resize(READ_BYTES.min(end - offset) as usize, 0);
            self.file
                .read_at(&mut chunk, offset)
                .map_err(StorageError::io("read", &self.path))?;
            visit(offset, &chunk)?;
            offset += chunk.len() as u64;
        }
        Ok(())
    }
}

/// A backup that is being written.
pub(super) struct SnapshotWriter {
    target: PathBuf,
    file: fs::File,
    /// The temporary name until the file is complete; `None` for pipes and devices.
    part: Option<PathBuf>,
    hash: Sha256,
    /// The last bytes received. If no more bytes follow, these bytes are the hash.
    tail: Vec<u8>,
    size: u64,
}

impl SnapshotWriter {
    pub(super) fn create(target: &Path) -> Result<SnapshotWriter, CommandError> {
        let (file, part) = match open_stream(target)? {
            Some(file) => (file, None),
            None => {
                let part = with_suffix(target, ".part");
                let file = open_part(&part)
                    .map_err(StorageError::io("create", &part))?
                    .ok_or_else(|| {
                        CommandError::environment(format!(
                            "{} is being written by another process; wait for it to finish, or save to \
                         another file",
                            part.display()
                        ))
                    })?;
                (file, Some(part))
            }
        };
        Ok(SnapshotWriter {
            target: target.to_owned(),
            file,
            part,
            hash: Sha256::new(),
            tail: Vec::new(),
            size: 0,
        })
    }

    /// The path that is being written.
    fn path(&self) -> &Path {
        self.part.as_ref().unwrap_or(&self.target)
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), CommandError> {
        let written = self.file.write_all(bytes);
        written.map_err(StorageError::io("write", self.path()))?;
        self.size += bytes.len() as u64;
        let (body, end) = bytes.split_at(bytes.len().saturating_sub(HASH_BYTES));
        if !body.is_empty() {
            self.hash.update(self.tail.drain(..));
            self.hash.update(body);
        }
        self.tail.extend_from_slice(end);
        let known = self.tail.len().saturating_sub(HASH_BYTES);
        self.hash.update(&self.tail[..known]);
        self.tail.drain(..known);
        Ok(())
    }

    /// Appends the hash of all that was written.
    pub(super) fn write_hash(&mut self) -> Result<(), CommandError> {
        let hash = self.hash.clone().chain_update(&self.tail).finalize();
        self.write(&hash)
    }

    /// Verifies the file, syncs it and gives it its final name. Returns its size.
    pub(super) fn finish(mut self) -> Result<u64, CommandError> {
        let hash = std::mem::take(&mut self.hash).finalize();
        if self.size % SECTOR_BYTES != HASH_BYTES as u64 || hash[..] != self.tail {
            let left = match self.part {
                Some(_) => "was not written",
                None => "contains unusable data",
            };
            return Err(CommandError::environment(format!(
                "the snapshot was truncated or corrupted in transit: received {} bytes with \
                 SHA-256 {}, but the last {} bytes are {}; {} {left}; try again",
                self.size,
                hex::encode(hash),
                self.tail.len(),
                hex::encode(&self.tail),
                self.target.display()
            )));
        }
        match self.file.sync_all() {
            // A pipe or terminal cannot be synced.
            Err(error) if self.part.is_none() && error.kind() == io::ErrorKind::InvalidInput => {}
            synced => synced.map_err(StorageError::io("sync", self.path()))?,
        }
        if let Some(part) = &self.part {
            fs::rename(part, &self.target).map_err(StorageError::io("rename", part))?;
            self.part = None;
            let dir = parent_dir(&self.target);
            fs::File::open(dir)
                .and_then(|dir| dir.sync_all())
                .map_err(StorageError::io("sync", dir))?;
        }
        Ok(self.size)
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if let Some(part) = &self.part {
            // A failure is ignored, because the next attempt overwrites the file.
            let _ = fs::remove_file(part);
        }
    }
}

/// Whether `a` and `b` describe the same file, pipe or device.
fn is_same(a: &fs::Metadata, b: &fs::Metadata) -> bool {
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}

/// Whether `path` refers to standard output, as `/dev/stdout` does. If so, the tool must print nothing but the backup.
pub(super) fn is_standard_output(path: &Path) -> bool {
    let printed = fs::metadata(STANDARD_OUTPUT);
    let target = fs::metadata(path);
    target.is_ok_and(|target| printed.is_ok_and(|printed| is_same(&target, &printed)))
}

/// Opens the target if it must be written directly, without a temporary name. Such targets are pipes, devices and files
/// that this process has open. Returns `None` for other targets.
fn open_stream(path: &Path) -> Result<Option<fs::File>, CommandError> {
    if is_standard_output(path) {
        // Do not reopen standard output by name: if it is a file, writing would restart at offset 0.
        let inherited = io::stdout()
            .as_fd()
            .try_clone_to_owned()
            .map_err(StorageError::io("write", path))?;
        return Ok(Some(fs::File::from(inherited)));
    }
    let Ok(found) = fs::metadata(path) else {
        return Ok(None);
    };
    if found.is_dir() {
        let text = format!("{} is a directory; specify a file in it", path.display());
        return Err(CommandError::usage(text));
    }
    let is_open_file = ["/dev", "/proc"].iter().any(|dir| path.starts_with(dir));
    if found.is_file() && !is_open_file {
        Ok(None)
    } else {
        let file = OpenOptions::new().write(true).open(path);
        Ok(Some(file.map_err(StorageError::io("open", path))?))
    }
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Opens, locks and truncates the temporary file; `None` if another process is writing it.
fn open_part(path: &Path) -> io::Result<Option<fs::File>> {
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(false).mode(MODE);
    loop {
        let file = options.open(path)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Ok(None),
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
        // The previous lock holder may have renamed the file to its final name meanwhile, so check that `path` still
        // refers to the locked file.
        let found = fs::metadata(path);
        if found.is_ok_and(|found| file.metadata().is_ok_and(|own| is_same(&own, &found))) {
            file.set_len(0)?;
            file.set_permissions(fs::Permissions::from_mode(MODE))?;
            return Ok(Some(file));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn save(target: &Path, chunks: &[&[u8]]) -> Result<u64, CommandError> {
        let mut new = SnapshotWriter::create(target)?;
        for chunk in chunks {
            new.write(chunk)?;
        }
        new.finish()
    }

    #[test]
    fn only_complete_snapshot_is_renamed_into_place() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("backup");
        fs::write(&target, "the one before").unwrap();
        let database = vec![7; 4096];
        let hash = Sha256::digest(&database);
        let names = || fs::read_dir(dir.path()).unwrap().count();

        assert!(save(&target, &[]).is_err());
        assert!(save(&target, &[&database]).is_err());
        assert!(save(&target, &[&database, &hash[..31]]).is_err());
        assert!(save(&target, &[&database[..4095], &hash]).is_err());
        let mut flipped = database.clone();
        flipped[100] ^= 1;
        assert!(save(&target, &[&flipped, &hash]).is_err());
        assert_eq!(fs::read(&target).unwrap(), b"the one before");
        assert_eq!(names(), 1, "no temporary file is left");

        // The chunks may have any size.
        let chunks = [&database[..1], &database[1..], &hash[..5], &hash[5..]];
        save(&target, &chunks).unwrap();
        assert_eq!(fs::metadata(&target).unwrap().len(), 4096 + 32);
        assert_eq!(fs::metadata(&target).unwrap().mode() & 0o777, 0o600);
        assert_eq!(names(), 1);
    }

    #[test]
    fn concurrent_writers_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("backup");
        let first = SnapshotWriter::create(&target).unwrap();
        assert!(SnapshotWriter::create(&target).is_err());
        drop(first);
        drop(SnapshotWriter::create(&target).unwrap());
    }
}
