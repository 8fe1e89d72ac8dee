//! Finds out whether a cluster still writes to its log archive.

use std::path::Path;
use std::time::Duration;

use crate::backup::archive::{self, IDLE_INTERVAL, Segment};
use crate::backup::{BackupError, UnixTime};
use crate::clock::Deadline;
use crate::config::{Backup, StoragePrefix};
use crate::output::Output;
use crate::recovery::liveness::ArchiveActivity;

/// How much an election, and the start of the new leader's archiver, may add to the time between two segments.
const FAILOVER_DELAY: Duration = Duration::from_secs(20);
/// A long interval must not prolong an outage.
const WAIT_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the next segment is overdue. After an outage of more than a minute or two, it already is.
pub(super) fn watch(
    settings: &Backup,
    dir: &Path,
    origin: StoragePrefix,
    output: &Output,
) -> Result<ArchiveActivity, BackupError> {
    // Without a bucket, no other host writes to this archive.
    if settings.remote.is_none() {
        return Ok(ArchiveActivity::default());
    }
    let started = UnixTime::now();
    let storage = archive::open(settings, dir, origin)?;
    let Some(head) = storage.list()?.into_iter().max_by_key(Segment::end) else {
        return Ok(ArchiveActivity::default());
    };

    let mut interval = settings.archive.interval.as_duration();
    let becomes_idle = head.end() + interval >= head.to + IDLE_INTERVAL;
    if becomes_idle {
        interval = interval.max(IDLE_INTERVAL);
    }
    let overdue = head.end().min(started) + interval + FAILOVER_DELAY;
    let wait = overdue.since(started).min(WAIT_MAX);
    if !wait.is_zero() {
        output.progress(&format!(
            "Waiting {} s to see whether the log archive still grows",
            wait.as_secs()
        ));
    }

    // A survivor may store its last entries late, but those are dated before this run.
    let has_grown = |end: UnixTime| end > started.max(head.end());
    let (deadline, mut end) = (Deadline::within(wait), head.end());
    while !has_grown(end) && !deadline.remaining().is_zero() {
        std::thread::sleep(POLL_INTERVAL);
        end = storage
            .list_after(head)?
            .iter()
            .map(Segment::end)
            .fold(end, UnixTime::max);
    }
    Ok(ArchiveActivity {
        end: Some(end),
        has_grown: has_grown(end),
    })
}
