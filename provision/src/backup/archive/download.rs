//! Fetches the segments of a restore.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use super::{ArchiveStore, Segment};
use crate::backup::BackupError;
use crate::host::file_error;
use crate::progress::ProgressLine;

/// A day of archive has 8,640 segments. At 50 ms a request, this many at a time need 14 s.
const DOWNLOADS_MAX: usize = 32;

/// Why a download has ended early.
pub(crate) struct DownloadError {
    /// The first segment that cannot be read, if that is the cause.
    pub(crate) segment: Option<Box<Segment>>,
    pub(crate) cause: Box<BackupError>,
}

impl<E: Into<BackupError>> From<E> for DownloadError {
    fn from(cause: E) -> DownloadError {
        DownloadError {
            segment: None,
            cause: Box::new(cause.into()),
        }
    }
}

/// Writes `segments` into the directory `to`, under names that sort in the same order. Each thread calls `open`,
/// because a store serves one request at a time. `check_space` gets the total size before each write.
pub(crate) fn download<'s>(
    open: impl Fn() -> Result<ArchiveStore<'s>, BackupError> + Sync,
    check_space: impl Fn(u64) -> Result<(), BackupError> + Sync,
    segments: &[Segment],
    to: &Path,
    bar: &ProgressLine,
) -> Result<(), DownloadError> {
    let (next, written) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let work = |done: &mpsc::Sender<()>| -> Result<(), DownloadError> {
        let storage = open()?;
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(segment) = segments.get(number) else {
                return Ok(());
            };
            let path = to.join(format!("{number:08}.log.gz"));
            let content = storage.read(*segment).map_err(|cause| DownloadError {
                segment: Some(Box::new(*segment)),
                cause: Box::new(cause),
            })?;
            check_space((written.fetch_add(content.len(), Ordering::Relaxed) + content.len()) as u64)?;
            std::fs::write(&path, content).map_err(file_error("write", path.display()))?;
            done.send(()).expect("the receiver waits for all threads");
        }
    };
    let stop_others = |_: &DownloadError| next.store(segments.len(), Ordering::Relaxed);
    std::thread::scope(|scope| {
        let (sender, done) = mpsc::channel();
        let threads: Vec<_> = std::iter::repeat_n(sender, DOWNLOADS_MAX.min(segments.len()))
            .map(|sender| scope.spawn(move || work(&sender).inspect_err(stop_others)))
            .collect();
        for (count, ()) in (1..).zip(done) {
            bar.count("reading the log archive", count, segments.len() as u64);
        }
        threads
            .into_iter()
            .filter_map(|thread| thread.join().expect("downloads do not panic").err())
            .min_by_key(|error| error.segment.clone())
            .map_or(Ok(()), Err)
    })
}
