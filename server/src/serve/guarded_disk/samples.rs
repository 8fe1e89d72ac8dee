//! Detects that a file was truncated or overwritten in place, by reading back bytes that the member knows.
//!
//! - The header of a file is sampled while a handle has its write lock, because only that handle may change the header.
//!   The database's header differs after each commit. It is also compared before the handle changes it, so that a commit
//!   does not hide a loss.
//! - Appends to the log are sampled without a system call. They use [`File::write_once_at`], so they never change.
//!
//! Only different or missing bytes count as a loss. Timestamps, modes and read errors do not. The member's writes and
//! these reads share the page cache, so a sample is valid as soon as its write has returned.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use storage::disk::map::Map;
use storage::disk::{File, LockKind};

use super::GuardedDisk;

/// Both meta pages, or only the first if the database has pages of more than 4 KiB.
const DATABASE_HEADER_BYTES: u64 = 8192;
/// The initial CRC and the member's ID. Zero filling has its own handle, but starts after the page with these records.
const SEGMENT_HEADER_BYTES: u64 = 64;
/// Enough for the length of a record and the log's running CRC.
const APPEND_SAMPLE_BYTES: usize = 24;

/// The bytes that a file must contain. They are kept apart from the handle, so that a check never prolongs its lock.
#[derive(Default)]
pub(super) struct Samples {
    /// Locked while the header is written or compared.
    header: Mutex<Header>,
    /// Never locked during a system call.
    appends: Mutex<Appends>,
}

#[derive(Default)]
struct Header {
    bytes: Vec<u8>,
    was_overwritten: bool,
}

/// A busy log continues at its old offset after a loss, so the latest append alone would always match.
#[derive(Default)]
struct Appends {
    last_before_check: Option<Append>,
    first_after_check: Option<Append>,
    latest: Option<Append>,
}

#[derive(Clone, Copy)]
struct Append {
    offset: u64,
    bytes: [u8; APPEND_SAMPLE_BYTES],
}

impl Samples {
    /// Whether `file` lacks any of the sampled bytes. The result is valid only if the sampled handle is still open
    /// afterwards.
    pub(super) fn differ_from(&self, file: &dyn File) -> bool {
        // A thread that has the lock compares the header itself, and may be waiting for the disk.
        if self.header.try_lock().is_ok_and(|mut header| header.compare(file)) {
            return true;
        }

        let due = lock(&self.appends).start_check();
        due.iter()
            .flatten()
            .any(|append| differs(file, &append.bytes, append.offset))
    }
}

impl Header {
    /// Returns whether this comparison or an earlier one has found a difference.
    fn compare(&mut self, file: &dyn File) -> bool {
        self.was_overwritten |= differs(file, &self.bytes, 0);
        self.was_overwritten
    }
}

impl Appends {
    fn record(&mut self, written: &[u8], offset: u64) {
        // Zeros would also match a hole or the unused part of an older copy.
        if let Some(start) = written.iter().position(|byte| *byte != 0)
            && let Some(&bytes) = written[start..].first_chunk()
        {
            let offset = offset + start as u64;
            self.latest = Some(Append { offset, bytes });
            self.first_after_check = self.first_after_check.or(self.latest);
        }
    }

    /// Returns the samples that the check must read.
    fn start_check(&mut self) -> [Option<Append>; 3] {
        let previous = std::mem::replace(&mut self.last_before_check, self.latest);
        [previous, self.first_after_check.take(), self.latest]
    }
}

fn differs(file: &dyn File, expected: &[u8], offset: u64) -> bool {
    let mut found = vec![0; expected.len()];
    match file.read_at(&mut found, offset) {
        Ok(()) => found != expected,
        Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A writable file that keeps its [`Samples`] up to date, and whose sync fails once it is deleted.
pub(super) struct SampledFile {
    file: Arc<dyn File>,
    disk: Weak<GuardedDisk>,
    samples: Arc<Samples>,
    /// Set when this handle takes the write lock, whose kind distinguishes a database from a segment.
    header_size: OnceLock<u64>,
}

impl SampledFile {
    pub(super) fn new(file: Arc<dyn File>, samples: Arc<Samples>, disk: Weak<GuardedDisk>) -> SampledFile {
        SampledFile {
            file,
            disk,
            samples,
            header_size: OnceLock::new(),
        }
    }

    /// Runs `change`, which leaves the bytes before `offset` as they are.
    fn change_from(&self, offset: u64, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let Some(&size) = self.header_size.get().filter(|size| offset < **size) else {
            return change();
        };

        let mut header = lock(&self.samples.header);
        header.compare(&*self.file);
        header.bytes.clear();
        change()?;
        header.bytes = self.read_header(size);
        Ok(())
    }

    /// Returns an empty sample, which always matches, if the file is too short or cannot be read.
    fn read_header(&self, size: u64) -> Vec<u8> {
        let mut bytes = vec![0; size as usize];
        if self.file.read_at(&mut bytes, 0).is_err() {
            bytes.clear();
        }
        bytes
    }
}

impl File for SampledFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn has_name(&self) -> io::Result<bool> {
        self.file.has_name()
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        // Samples of appends stay valid: the log truncates a segment only after its last record, or after its removal.
        self.change_from(size, || self.file.set_size(size))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.file.allocate(size)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.change_from(offset, || self.file.write_at(bytes, offset))
    }

    fn write_once_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.change_from(offset, || self.file.write_once_at(bytes, offset))?;
        lock(&self.samples.appends).record(bytes, offset);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        // After a failure the kernel may drop the written bytes. The member then stops, and must blame the disk.
        self.file.sync().inspect_err(|_| {
            lock(&self.samples.header).bytes.clear();
            *lock(&self.samples.appends) = Appends::default();
        })?;

        // A successful sync lets the member acknowledge writes. The disk knows which files the member itself has removed.
        if self.file.has_name().is_ok_and(|has_name| !has_name)
            && let Some(disk) = self.disk.upgrade()
        {
            disk.require_own_files()?;
        }
        Ok(())
    }

    fn map(&self, size: u64) -> io::Result<Arc<Map>> {
        self.file.map(size)
    }

    fn lock(&self, kind: LockKind) -> io::Result<bool> {
        let is_taken = self.file.lock(kind)?;
        let size = match kind {
            LockKind::Exclusive => DATABASE_HEADER_BYTES,
            LockKind::OpenFileDescription => SEGMENT_HEADER_BYTES,
            LockKind::Shared => return Ok(is_taken),
        };
        if is_taken && self.header_size.set(size).is_ok() {
            let mut header = lock(&self.samples.header);
            header.bytes = self.read_header(size);
        }
        Ok(is_taken)
    }
}
