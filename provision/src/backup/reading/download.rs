//! Fetches the segments of a restore.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::backup::stored::BackupError;
use crate::backup::stored::archive::{ArchiveStore, Segment};
use crate::client::for_each_concurrently;
use crate::host::file_error;
use crate::progress::ProgressLine;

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

/// Verifies `segments`, and links or writes them into the directory `to`, under names that sort in the same order. `check_space` gets the total
/// size before each write.
pub(crate) fn download(
    storage: &ArchiveStore<'_>,
    check_space: impl Fn(u64) -> Result<(), BackupError> + Sync,
    segments: &[Segment],
    to: &Path,
    bar: &ProgressLine,
) -> Result<(), DownloadError> {
    let written = AtomicUsize::new(0);
    let fetch = |&(number, segment): &(usize, &Segment)| -> Result<(), DownloadError> {
        let content = storage.read(*segment).map_err(|cause| DownloadError {
            segment: Some(Box::new(*segment)),
            cause: Box::new(cause),
        })?;
        let path = to.join(format!("{number:08}.log.gz"));
        if storage.link(*segment, &path) {
            return Ok(());
        }
        check_space((written.fetch_add(content.len(), Ordering::Relaxed) + content.len()) as u64)?;
        Ok(std::fs::write(&path, content).map_err(file_error("write", path.display()))?)
    };

    let mut done = 0;
    for_each_concurrently(&Vec::from_iter(segments.iter().enumerate()), fetch, |()| {
        done += 1;
        bar.count("reading the log archive", done, segments.len() as u64);
    })
}
