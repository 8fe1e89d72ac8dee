//! Freeing removed segments, on the real file system, whose locks and links decide who still needs them.

use std::fs;

use tempfile::TempDir;

use super::*;
use crate::disk::real::RealDisk;

const ENTRIES: u64 = 30;
const STEP_BYTES: u64 = 1000;

/// A log whose segments are all released, except for the newest.
fn released_log() -> (TempDir, Log) {
    let parent = tempfile::tempdir().unwrap();
    let mut log = Log::create(Arc::new(RealDisk), &parent.path().join("wal"), METADATA, &[], SMALL).unwrap();
    for index in 1..=ENTRIES {
        append_one(&mut log, index, 400);
    }
    log.release_to(Index(ENTRIES));
    (parent, log)
}

fn first_segment(log: &Log) -> PathBuf {
    log.dir().join("0000000000000000-0000000000000000.wal")
}

fn purge_and_free(log: &Log, mut pause: impl FnMut()) {
    let removed = log.purge(1).unwrap();
    assert!(removed.len() > 1);
    for segment in removed {
        segment.free_in_steps(STEP_BYTES, &mut pause).unwrap();
    }
}

#[test]
fn removed_segment_shrinks_by_one_step_between_pauses() {
    let (_parent, log) = released_log();
    let file = fs::File::open(first_segment(&log)).unwrap();
    let size = || file.metadata().unwrap().len();
    let mut sizes = vec![size()];
    purge_and_free(&log, || sizes.push(size()));
    assert!(
        sizes.windows(2).all(|pair| pair[0] - pair[1] <= STEP_BYTES),
        "{sizes:?}"
    );
    assert_eq!(sizes.last(), Some(&0));
}

#[test]
fn tailer_finishes_the_removed_segments_that_it_has_open() {
    let (_parent, log) = released_log();
    let mut tailer = WalTailer::open(Arc::new(RealDisk), log.dir(), SnapshotPoint::default()).unwrap();
    purge_and_free(&log, || {});
    let entries = tailer.read(Index(ENTRIES), usize::MAX).unwrap();
    assert_eq!(entries.len() as u64, ENTRIES);
}

#[test]
fn hard_link_to_a_removed_segment_keeps_its_content() {
    let (parent, log) = released_log();
    let link = parent.path().join("copy");
    fs::hard_link(first_segment(&log), &link).unwrap();
    let content = fs::read(&link).unwrap();
    purge_and_free(&log, || {});
    assert_eq!(fs::read(&link).unwrap(), content);
}
