use std::path::Path;

use bytes::Bytes;
use consensus::{Entry, EntryKind, NodeId, Term};
use storage::disk::simulated::{PowerLoss, SimulatedDisk};

use super::*;

const WAL: &str = "/wal";
const LAST_INDEX: u64 = 40;

/// A log of several segments, whose commit index is far behind its last entry.
fn journal_with_old_commit_index(disk: &SimulatedDisk) -> Journal {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let options = wal::Options {
        segment_size: 4096,
        zeros_ahead: 0,
        fill_mode: wal::ZeroFillMode::Inline,
    };
    let metadata = wal::Metadata::default();
    let log = wal::Log::create(disk.clone(), Path::new(WAL), metadata, &[], options).unwrap();

    let files = RetentionOptions {
        disk,
        snapshot_dir: "/".into(),
        segments_max: 1,
        entries_kept: 0,
        snapshots_max: 1,
    };
    let mut journal = Journal::new(log, files);

    for index in 1..=LAST_INDEX {
        let write = LogWrite {
            snapshot: None,
            entries: vec![Entry {
                kind: EntryKind::Normal,
                term: Term(1),
                index: Index(index),
                data: vec![1; 500].into(),
            }],
            hard_state: Some(HardState {
                term: Term(1),
                vote: NodeId(1),
                commit: Index(1),
            }),
        };
        journal.write(&write, |_| {}).unwrap();
    }
    journal.sync().unwrap();
    journal
}

fn snapshot() -> RaftSnapshot {
    RaftSnapshot {
        index: wal::Index(LAST_INDEX),
        term: wal::Term(1),
        conf_state: Default::default(),
        data: Bytes::from_static(b"{}"),
    }
}

/// The snapshot from which a start would read the log, and the commit index that it would find.
fn restart(disk: &SimulatedDisk) -> (u64, u64) {
    let marks = wal::valid_snapshots(disk, Path::new(WAL)).unwrap();
    let mark = marks.last().expect("a valid snapshot");
    let start = wal::SnapshotPoint {
        index: mark.index,
        term: mark.term,
    };
    let recovered = wal::read(disk, Path::new(WAL), start).unwrap();
    assert_eq!(start.index.0 + recovered.entries.len() as u64, LAST_INDEX);
    (start.index.0, recovered.hard_state.commit.0)
}

#[test]
fn snapshot_is_committed_in_the_log_before_any_segment_is_purged() {
    for call in 1.. {
        let disk = SimulatedDisk::new();
        let mut journal = journal_with_old_commit_index(&disk);
        disk.stop_at(disk.calls() + call);
        let is_saved = journal.save_snapshot(&snapshot(), |_| {}).is_ok();
        drop(journal);
        let (start, commit) = restart(&disk.crash(PowerLoss::NothingKept));
        assert!(start <= commit, "power loss at call {call}");
        if is_saved {
            assert_eq!(start, LAST_INDEX);
            break;
        }
    }
}

#[test]
fn log_that_was_purged_for_an_uncommitted_snapshot_starts_from_that_snapshot() {
    let disk = SimulatedDisk::new();
    let mut journal = journal_with_old_commit_index(&disk);
    journal.save(&snapshot(), |_| {}).unwrap();
    assert_eq!(restart(&disk), (0, 1));
    journal.log.release_to(snapshot().index);
    assert!(!journal.log.purge(1).unwrap().is_empty());
    assert_eq!(restart(&disk), (LAST_INDEX, 1));
}

#[test]
fn newer_snapshot_without_effect_does_not_displace_the_one_in_use() {
    let disk = SimulatedDisk::new();
    let mut journal = journal_with_old_commit_index(&disk);
    for index in [1, 100] {
        let other = RaftSnapshot {
            index: wal::Index(index),
            ..snapshot()
        };
        other.save_with_progress(&disk, Path::new("/"), |_| {}).unwrap();
    }
    journal.save_snapshot(&snapshot(), |_| {}).unwrap();
    journal.purge_snapshots().unwrap();
    let kept = raft_snapshot::list(&disk, Path::new("/")).unwrap();
    assert_eq!(Vec::from_iter(kept.iter().map(|name| name.index.0)), [LAST_INDEX, 100]);
}
