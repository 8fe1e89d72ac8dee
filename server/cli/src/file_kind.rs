//! Says what a file is when a tool expects another kind. An operator who reads that a compressed backup is "damaged" may
//! discard a good one.

use std::io::ErrorKind;
use std::path::Path;

use state_machine::schema;
use storage::disk::real::RealDisk;
use storage::disk::{Disk, File, OpenMode};
use storage::page::{HEADER_SIZE, META_MAGIC};

use crate::CommandError;

/// Enough for all signatures.
const HEAD_BYTES: u64 = 512;
const USE_BACKUP: &str = "name a backup, or the file member/snap/db of a data directory";

/// What a file is, and how to get from it to a database.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileKind {
    name: &'static str,
    advice: &'static str,
}

const fn kind(name: &'static str, advice: &'static str) -> FileKind {
    FileKind { name, advice }
}

const DATABASE: FileKind = kind("a backup or database file", "");
const AGE: FileKind = kind("a file encrypted with age", "decrypt it with `age --decrypt`");

/// The offset and the bytes by which each kind is recognized. The first match counts.
const SIGNATURES: [(usize, &[u8], FileKind); 12] = [
    (HEADER_SIZE, &META_MAGIC, DATABASE),
    (0, b"age-encryption.org/", AGE),
    (0, b"-----BEGIN AGE ENCRYPTED", AGE),
    (0, b"\x1f\x8b", kind("a gzip file", "unpack it with `gunzip`")),
    (0, b"\x28\xb5\x2f\xfd", kind("a zstd file", "unpack it with `unzstd`")),
    (0, b"\xfd7zXZ\0", kind("an xz file", "unpack it with `unxz`")),
    (0, b"BZh", kind("a bzip2 file", "unpack it with `bunzip2`")),
    (0, b"PK\x03\x04", kind("a zip archive", "unpack it with `unzip`")),
    (257, b"ustar", kind("a tar archive", "unpack it with `tar -xf`")),
    (0, b"SQLite format 3\0", kind("an SQLite database", USE_BACKUP)),
    (0, b"\x7fELF", kind("a program", USE_BACKUP)),
    // The length of the first frame is followed by a CRC record.
    (8, b"\x08\x04\x10", kind("a segment of a write-ahead log", USE_BACKUP)),
];

/// Refuses a file that is recognizably not a database of etcd. The caller reports damage and I/O errors.
pub(crate) fn require_database(disk: &dyn Disk, file: &dyn File, path: &Path) -> Result<(), CommandError> {
    match identify(disk, file, path) {
        Some(found) if found != DATABASE => Err(mismatch(path, found.name, DATABASE.name).with_advice(found.advice)),
        _ => Ok(()),
    }
}

/// Refuses a file in the place of a data directory.
pub(crate) fn require_data_dir(path: &Path) -> Result<(), CommandError> {
    if !path.is_file() {
        return Ok(());
    }
    let found = identify_path(path).map_or("a file", |found| found.name);
    Err(mismatch(path, found, "a data directory").with_advice(
        "name the directory that contains member/, or create one from a backup with `holdfast snapshot restore`",
    ))
}

/// The error for a file that the caller could not read as `expected`, if the file is of another known kind.
pub(crate) fn explain(path: &Path, expected: &str) -> Option<CommandError> {
    identify_path(path).map(|found| mismatch(path, found.name, expected))
}

fn mismatch(path: &Path, found: &str, expected: &str) -> CommandError {
    CommandError::data(format!("{} is {found}, not {expected}", path.display()))
}

fn identify_path(path: &Path) -> Option<FileKind> {
    identify(&RealDisk, &*RealDisk.open(path, OpenMode::Read).ok()?, path)
}

fn identify(disk: &dyn Disk, file: &dyn File, path: &Path) -> Option<FileKind> {
    // Pipes and some directories have the size 0 too. Only a read tells them from an empty file.
    let mut head = vec![0; file.size().ok()?.clamp(1, HEAD_BYTES) as usize];
    if let Err(error) = file.read_at(&mut head, 0) {
        return match error.kind() {
            ErrorKind::IsADirectory => Some(kind(
                "a directory",
                "name a file in it, such as snapshot.db or member/snap/db",
            )),
            ErrorKind::NotSeekable => Some(kind("a pipe", "write its content to a file first")),
            ErrorKind::UnexpectedEof => Some(kind("an empty file", "check the command that wrote it")),
            _ => None,
        };
    }

    for (offset, signature, found) in SIGNATURES {
        if head.get(offset..).is_some_and(|bytes| bytes.starts_with(signature)) {
            if found == DATABASE && has_only_foreign_buckets(disk, path) {
                return Some(kind("a bbolt file of another program", USE_BACKUP));
            }
            return Some(found);
        }
    }

    // A raft snapshot has no signature but the tag of its first field.
    if head[0] == 0x08 && path.extension().is_some_and(|extension| extension == "snap") {
        return Some(kind("a raft snapshot without keys", USE_BACKUP));
    }
    // The last character may be cut off.
    let text = String::from_utf8_lossy(&head);
    let text = text.strip_suffix(char::REPLACEMENT_CHARACTER).unwrap_or(&text);
    let is_printable = |letter: char| letter != char::REPLACEMENT_CHARACTER && !letter.is_control();
    let is_text = text
        .chars()
        .all(|letter| is_printable(letter) || letter.is_whitespace());
    is_text.then_some(kind("a text file", USE_BACKUP))
}

/// Such a file would be restored as an empty store.
fn has_only_foreign_buckets(disk: &dyn Disk, path: &Path) -> bool {
    let names = storage::open_read_only(disk, path).and_then(|(committed, _lock)| committed.bucket_names());
    let is_ours = |name: &[u8]| schema::ALL_BUCKETS.iter().any(|ours| ours.as_bytes() == name);
    names.is_ok_and(|names| !names.is_empty() && !names.iter().any(|name| is_ours(name)))
}
