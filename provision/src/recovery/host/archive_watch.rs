//! Finds out whether a cluster still writes to its log archive. The archive has the times of that cluster's clock, so
//! they are compared only with each other.

use std::path::Path;
use std::time::Duration;

use crate::backup::ownership::{Place, next_segment_within};
use crate::backup::stored::archive::{self, Segment};
use crate::backup::{BackupError, UnixTime};
use crate::clock::Deadline;
use crate::config::{Backup, StoragePrefix};
use crate::output::Output;
use crate::recovery::liveness::{ArchiveActivity, Watch};

/// A long interval must not prolong an outage.
const WAIT_MAX: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn watch(
    settings: &Backup,
    dir: &Path,
    origin: StoragePrefix,
    watch: Watch,
    output: &Output,
) -> Result<ArchiveActivity, BackupError> {
    // No other host writes to an archive on this host's disk.
    if settings.remote.is_none() && Place::of_dir(dir) == Place::Disk {
        return Ok(ArchiveActivity::default());
    }
    let storage = archive::open(settings, dir, origin)?;
    let listed = storage.list().or_else(|_| {
        std::thread::sleep(POLL_INTERVAL);
        storage.list()
    });
    let Some(head) = listed?.into_iter().max_by_key(Segment::end) else {
        return Ok(ArchiveActivity::default());
    };

    if watch == Watch::ReadEnd {
        return Ok(ArchiveActivity {
            end: Some(head.end()),
            has_grown: false,
            error: None,
        });
    }

    let overdue = next_segment_within(head, settings.archive.interval.as_duration());
    let wait = overdue.min(WAIT_MAX);
    output.progress(&format!(
        "Waiting {} s to see whether the log archive still grows",
        wait.as_secs()
    ));

    let next_end = |end: UnixTime| {
        let deadline = Deadline::within(wait);
        loop {
            std::thread::sleep(POLL_INTERVAL);
            // A listing has all segments after `head`, so only the failure of the last one leaves the question open.
            let listed = storage.list_after(head);
            match listed.map(|segments| segments.iter().map(Segment::end).max()) {
                Ok(later) if later > Some(end) => return Ok(later),
                last if deadline.remaining().is_zero() => return last.map(|_| None),
                Ok(_) | Err(_) => {}
            }
        }
    };
    follow(head.end(), overdue, next_end)
}

/// `next_end` waits for the archive to pass a time, and returns its new end. A serving cluster stores a segment within
/// `overdue`.
fn follow(
    end: UnixTime,
    overdue: Duration,
    mut next_end: impl FnMut(UnixTime) -> Result<Option<UnixTime>, BackupError>,
) -> Result<ArchiveActivity, BackupError> {
    let Some(end) = next_end(end)? else {
        return Ok(ArchiveActivity {
            end: Some(end),
            has_grown: false,
            error: None,
        });
    };

    // A survivor may store its last entries late, but only once. If the next segment takes too long, one must suffice.
    let later = if overdue > WAIT_MAX { Some(end) } else { next_end(end)? };
    Ok(ArchiveActivity {
        end: later.or(Some(end)),
        has_grown: later.is_some(),
        error: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_depends_on_the_new_segments_and_on_no_clock() {
        let now = UnixTime::now().0;
        for head in [1, now - 40, now, now + 40, now * 2] {
            let check = |new_segments: u64, overdue: u64, has_grown: bool| {
                let mut ends = (1..=new_segments).map(|count| UnixTime(head + count));
                let found = follow(UnixTime(head), Duration::from_secs(overdue), |_| Ok(ends.next())).expect("listed");
                let expected = (Some(UnixTime(head + new_segments)), has_grown);
                assert_eq!((found.end, found.has_grown), expected, "{new_segments} after {head}");
            };
            check(0, 30, false);
            check(1, 30, false);
            check(2, 30, true);
            check(0, 300, false);
            check(1, 300, true);
        }
    }
}
