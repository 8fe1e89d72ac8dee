//! Writes zeros ahead of the log and prepares the next segment.
//!
//! A sync is several times cheaper if the log overwrites zeros than if it writes to preallocated blocks or extends the
//! file. So a thread writes zeros ahead of the log. The thread writes and syncs the zeros in small steps, so that a
//! sync of the log never has to flush many zeros as well. The thread also creates the next segment before it is needed.
//! Zeros double the amount that is written, so the thread pauses while the log's writes are large.
//! All this affects only speed: the log is correct no matter how far the thread has got.
//!
//! Before each write the log reserves the range ([`ZeroFiller::reserve`]), and waits if the thread is writing zeros
//! there.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use super::segment::lock;
use crate::StorageError;
use crate::disk::{Disk, File, OpenMode, open_file, recreate_file};

/// Selects which thread writes zeros ahead and prepares segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ZeroFillMode {
    /// A background thread does the work. The thread ends when the log is dropped.
    Background,
    /// The work runs synchronously inside the WAL's methods. This makes the disk content deterministic, which
    /// simulations need.
    Inline,
}

/// Bytes of zeros written in one step. Writing and syncing them takes about as long as a sync of the log.
const STEP_BYTES: u64 = 256 << 10;

/// No zeros are written while the log's average write has this size. The sync of such a write takes long anyway.
const LARGE_WRITE_BYTES: u64 = STEP_BYTES;

/// The average follows about this many writes, so that an occasional large one does not stop the zeros.
const AVERAGED_WRITES: u64 = 16;

/// Zero filling starts at an offset that is a multiple of this size, the usual size of a file system block.
const PAGE_SIZE: u64 = 4096;

/// Writes zeros to the active and the next segment.
pub(super) struct ZeroFiller {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// A segment file that has no records yet.
pub(super) struct PreparedSegment {
    pub(super) file: Arc<dyn File>,
    pub(super) path: PathBuf,
    /// Zeros have been written up to this offset.
    pub(super) zeroed: u64,
}

pub(super) struct ZeroFillOptions {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) segment_size: u64,
    /// Number of zero bytes to keep written ahead of the log's write position.
    pub(super) ahead: u64,
    pub(super) fill_mode: ZeroFillMode,
}

struct Shared {
    options: ZeroFillOptions,
    state: Mutex<FillState>,
    changed: Condvar,
}

struct FillState {
    active: ActiveSegment,
    next: NextSegment,
    /// Number of segments prepared so far; determines the file name.
    prepared: u64,
    /// The exponential moving average of the size of the log's writes.
    average_write: u64,
    /// The error from a failed sync of zeros. The log must report this error to its caller.
    error: Option<StorageError>,
    stop: bool,
}

/// The segment that the log appends to.
struct ActiveSegment {
    /// A file handle separate from the log's. The kernel reports a failed write-back only once per handle, so with a
    /// shared handle the log could miss the error.
    file: Arc<dyn File>,
    path: PathBuf,
    /// The log may have written up to this offset.
    used: u64,
    /// Zeros have been written from `used` to this offset.
    zeroed: u64,
    /// The range to which zeros are being written.
    in_flight: Option<Range<u64>>,
    /// Whether a refill is in progress. A refill writes zeros until the target amount lies ahead of the log.
    refilling: bool,
    disabled: bool,
}

enum NextSegment {
    Missing,
    InProgress,
    Ready(PreparedSegment),
    Failed,
}

enum FillJob {
    FillActive {
        file: Arc<dyn File>,
        path: PathBuf,
        range: Range<u64>,
    },
    Prepare {
        number: u64,
    },
    FillNext(PreparedSegment),
}

impl ZeroFiller {
    /// Starts with the active segment `path`, which has records up to `used`.
    pub(super) fn start(options: ZeroFillOptions, path: &Path, used: u64) -> Result<ZeroFiller, StorageError> {
        let active = ActiveSegment::open(&*options.disk, path, used, used)?;
        let fill_mode = options.fill_mode;
        let state = FillState {
            active,
            next: NextSegment::Missing,
            prepared: 0,
            average_write: 0,
            error: None,
            stop: false,
        };
        let shared = Arc::new(Shared {
            options,
            state: Mutex::new(state),
            changed: Condvar::new(),
        });
        let mut filler = ZeroFiller { shared, thread: None };
        if fill_mode == ZeroFillMode::Background {
            let shared = Arc::clone(&filler.shared);
            let thread = thread::Builder::new()
                .name("wal-filling".to_owned())
                .spawn(move || shared.run_until_stopped());
            filler.thread = Some(thread.map_err(StorageError::io("start the zero-fill thread for", path))?);
        }
        filler.run_inline()?;
        Ok(filler)
    }

    /// Reserves the active segment up to the offset `end`, so that no zeros are written there. The log must call this
    /// before it writes up to `end`.
    pub(super) fn reserve(&self, end: u64) -> Result<(), StorageError> {
        let mut state = self.shared.lock();
        while state.active.in_flight.as_ref().is_some_and(|zeros| zeros.start < end) {
            state = self.shared.wait(state);
        }
        let bytes = end.saturating_sub(state.active.used);
        state.active.used += bytes;
        state.average_write = (state.average_write * (AVERAGED_WRITES - 1) + bytes) / AVERAGED_WRITES;
        if state.has_small_writes() && state.active.wants_zeros(&self.shared.options) {
            self.shared.changed.notify_all();
        }
        state.take_error()
    }

    /// Returns an error if a sync of zeros has failed, because the failure may have affected the log's data too.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        self.shared.lock().take_error()
    }

    /// Runs pending jobs if there is no background thread.
    pub(super) fn run_inline(&self) -> Result<(), StorageError> {
        if self.thread.is_none() {
            // The lock must not be held while a job runs.
            let next_job = || self.shared.lock().next_job(&self.shared.options);
            while let Some(job) = next_job() {
                self.shared.execute(job);
            }
        }
        self.check()
    }

    /// Stops writing zeros to the active segment and returns the next segment.
    pub(super) fn take_next(&self) -> Result<PreparedSegment, StorageError> {
        let mut state = self.shared.lock();
        while state.active.in_flight.is_some() || matches!(state.next, NextSegment::InProgress) {
            state = self.shared.wait(state);
        }
        state.active.disabled = true;
        state.take_error()?;
        match std::mem::replace(&mut state.next, NextSegment::InProgress) {
            NextSegment::Ready(prepared) => Ok(prepared),
            // The segment was not prepared in advance, so prepare it now. If an earlier attempt failed, there may be
            // disk space by now.
            NextSegment::Failed | NextSegment::Missing => {
                state.prepared += 1;
                let number = state.prepared;
                drop(state);
                self.shared.prepare(number)
            }
            NextSegment::InProgress => unreachable!("waited for above"),
        }
    }

    /// Makes a prepared segment, now named `path`, the active one.
    pub(super) fn activate(&self, path: &Path, used: u64, zeroed: u64) -> Result<(), StorageError> {
        let active = ActiveSegment::open(&*self.shared.options.disk, path, used, zeroed)?;
        let mut state = self.shared.lock();
        state.active = active;
        state.next = NextSegment::Missing;
        self.shared.changed.notify_all();
        Ok(())
    }
}

impl Drop for ZeroFiller {
    fn drop(&mut self) {
        self.shared.lock().stop = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic has already been printed. The log does not depend on the thread, so
            // ignore the result.
            let _ = thread.join();
        }
    }
}

impl ActiveSegment {
    fn open(disk: &dyn Disk, path: &Path, used: u64, zeroed: u64) -> Result<ActiveSegment, StorageError> {
        Ok(ActiveSegment {
            file: open_file(disk, path, OpenMode::Write)?,
            path: path.to_owned(),
            used,
            zeroed,
            in_flight: None,
            refilling: true,
            disabled: false,
        })
    }

    /// Whether more zeros should be written. Filling starts when less than half of the target amount lies ahead of the
    /// log, and continues until the target is reached.
    fn wants_zeros(&self, options: &ZeroFillOptions) -> bool {
        let target = (self.used + options.ahead).min(options.segment_size);
        let low = (self.used + options.ahead / 2).min(options.segment_size);
        !self.disabled && self.zeroed < if self.refilling { target } else { low }
    }

    /// The next range to fill with zeros.
    fn next_zeros(&mut self, options: &ZeroFillOptions) -> Option<Range<u64>> {
        self.refilling = self.wants_zeros(options);
        if !self.refilling {
            return None;
        }
        let start = self.zeroed.max(self.used.next_multiple_of(PAGE_SIZE));
        let end = (start + STEP_BYTES).min(options.segment_size);
        if start >= end {
            self.disabled = true;
            return None;
        }
        Some(start..end)
    }
}

impl FillState {
    fn has_small_writes(&self) -> bool {
        self.average_write < LARGE_WRITE_BYTES
    }

    fn next_job(&mut self, options: &ZeroFillOptions) -> Option<FillJob> {
        if self.stop || self.error.is_some() {
            return None;
        }
        if self.has_small_writes()
            && let Some(range) = self.active.next_zeros(options)
        {
            self.active.in_flight = Some(range.clone());
            let (file, path) = (Arc::clone(&self.active.file), self.active.path.clone());
            return Some(FillJob::FillActive { file, path, range });
        }
        match std::mem::replace(&mut self.next, NextSegment::InProgress) {
            NextSegment::Missing => {
                self.prepared += 1;
                Some(FillJob::Prepare { number: self.prepared })
            }
            NextSegment::Ready(prepared)
                if self.has_small_writes() && prepared.zeroed < options.ahead.min(options.segment_size) =>
            {
                Some(FillJob::FillNext(prepared))
            }
            other => {
                self.next = other;
                None
            }
        }
    }

    fn take_error(&mut self) -> Result<(), StorageError> {
        self.error.take().map_or(Ok(()), Err)
    }
}

impl Shared {
    /// A poisoned lock is safe to use: the lock is held for a few instructions only, and none of them can panic halfway
    /// through a change.
    fn lock(&self) -> MutexGuard<'_, FillState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(&self, state: MutexGuard<'a, FillState>) -> MutexGuard<'a, FillState> {
        self.changed.wait(state).unwrap_or_else(PoisonError::into_inner)
    }

    fn run_until_stopped(&self) {
        let mut state = self.lock();
        while !state.stop {
            match state.next_job(&self.options) {
                Some(job) => {
                    drop(state);
                    self.execute(job);
                    state = self.lock();
                }
                None => state = self.wait(state),
            }
        }
    }

    fn execute(&self, job: FillJob) {
        match job {
            FillJob::FillActive { file, path, range } => self.fill_active(&*file, &path, range),
            FillJob::Prepare { number } => {
                let prepared = self.prepare(number);
                let mut state = self.lock();
                state.next = match prepared {
                    Ok(prepared) => NextSegment::Ready(prepared),
                    // Preparation is retried when the segment is needed, and an error is reported only if that retry
                    // fails.
                    Err(_) => NextSegment::Failed,
                };
            }
            FillJob::FillNext(prepared) => {
                let prepared = self.fill_next(prepared);
                self.lock().next = prepared;
            }
        }
        self.changed.notify_all();
    }

    fn fill_active(&self, file: &dyn File, path: &Path, range: Range<u64>) {
        let written = write_zeros(file, &range);
        let mut state = self.lock();
        state.active.in_flight = None;
        match written {
            Ok(()) => state.active.zeroed = range.end,
            // The write failed, for example because the disk is full. The log continues without zeros ahead.
            Err(_) => state.active.disabled = true,
        }
        drop(state);
        self.changed.notify_all();
        if let Err(error) = file.sync().map_err(StorageError::io("sync", path)) {
            self.lock().error = Some(error);
        }
    }

    fn fill_next(&self, mut prepared: PreparedSegment) -> NextSegment {
        let end = (prepared.zeroed + STEP_BYTES).min(self.options.segment_size);
        if write_zeros(&*prepared.file, &(prepared.zeroed..end)).is_err() {
            // The write failed, so the log will use this segment without zeros ahead.
            prepared.zeroed = self.options.segment_size;
            return NextSegment::Ready(prepared);
        }
        let synced = prepared.file.sync();
        match synced.map_err(StorageError::io("sync", &prepared.path)) {
            Ok(()) => {
                prepared.zeroed = end;
                NextSegment::Ready(prepared)
            }
            Err(error) => {
                self.lock().error = Some(error);
                NextSegment::Missing
            }
        }
    }

    /// Creates a segment file `<number mod 2>.tmp`, locked and fully allocated.
    fn prepare(&self, number: u64) -> Result<PreparedSegment, StorageError> {
        let path = self.options.dir.join(tmp_name(number));
        let file = recreate_file(&*self.options.disk, &path)?;
        lock(&*file, &path)?;
        file.allocate(self.options.segment_size)
            .map_err(StorageError::io("allocate", &path))?;
        Ok(PreparedSegment { file, path, zeroed: 0 })
    }
}

/// File name of a segment that is being prepared.
pub(super) fn tmp_name(number: u64) -> String {
    format!("{}.tmp", number % 2)
}

fn write_zeros(file: &dyn File, range: &Range<u64>) -> std::io::Result<()> {
    static ZEROS: [u8; STEP_BYTES as usize] = [0; STEP_BYTES as usize];
    file.write_at(&ZEROS[..(range.end - range.start) as usize], range.start)
}
