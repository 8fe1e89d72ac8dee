mod crash;
mod damage;
mod format;
mod persistence;
mod removal;
mod tailing;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::StorageError;
use crate::disk::simulated::SimulatedDisk;
use crate::disk::{Disk, OpenMode};

const DIR: &str = "/member/wal";

const METADATA: Metadata = Metadata {
    node_id: NodeId(0x5289_5080_112a_f13b),
    cluster_id: ClusterId(0xe52d_e0ee_5c5f_e182),
};

/// Options with small segments, which fill up often.
const SMALL: Options = Options {
    segment_size: 4096,
    zeros_ahead: 2048,
    fill_mode: ZeroFillMode::Inline,
};

/// Options with segments that never fill up in a test.
const LARGE: Options = Options {
    segment_size: 1 << 20,
    zeros_ahead: 4096,
    fill_mode: ZeroFillMode::Inline,
};

fn dir() -> &'static Path {
    Path::new(DIR)
}

fn new_disk() -> SimulatedDisk {
    let disk = SimulatedDisk::new();
    disk.create_dir(Path::new("/member")).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    disk
}

fn create(disk: &SimulatedDisk, options: Options) -> Result<Log, StorageError> {
    Log::create(Arc::new(disk.clone()), dir(), METADATA, &[], options)
}

fn new_log(options: Options) -> (SimulatedDisk, Log) {
    let disk = new_disk();
    let log = create(&disk, options).unwrap();
    (disk, log)
}

fn open(disk: &SimulatedDisk, options: Options) -> Result<(Log, Recovered), StorageError> {
    open_after(disk, SnapshotPoint::default(), options)
}

fn open_after(disk: &SimulatedDisk, start: SnapshotPoint, options: Options) -> Result<(Log, Recovered), StorageError> {
    let calls = disk.calls();
    let opened = Log::open(Arc::new(disk.clone()), dir(), start, options);
    if let Err(StorageError::Damaged { .. }) = opened {
        assert_eq!(disk.calls(), calls, "a refusal changes nothing");
    }
    opened
}

/// Checks that `result` is an error whose message contains `reason`.
#[track_caller]
fn assert_fails<T>(result: Result<T, StorageError>, reason: &str) {
    let error = result.err().expect("an error").to_string();
    assert!(error.contains(reason), "{error}");
}

fn entry(term: u64, index: u64, data: impl Into<Bytes>) -> Entry {
    Entry {
        kind: EntryKind::Normal,
        term: Term(term),
        index: Index(index),
        data: data.into(),
    }
}

fn state(term: u64, commit: u64) -> HardState {
    HardState {
        term: Term(term),
        vote: NodeId(7),
        commit: Index(commit),
    }
}

fn point(term: u64, index: u64) -> SnapshotPoint {
    SnapshotPoint {
        index: Index(index),
        term: Term(term),
    }
}

fn mark(term: u64, index: u64) -> SnapshotMark {
    let conf_state = ConfState {
        voters: vec![METADATA.node_id],
        ..ConfState::default()
    };
    SnapshotMark {
        index: Index(index),
        term: Term(term),
        conf_state: Some(conf_state),
    }
}

/// Appends and syncs a batch: entry `index`, and a hard state that commits the previous entry.
fn append_one(log: &mut Log, index: u64, size: usize) {
    let entries = [entry(1, index, vec![index as u8 | 1; size])];
    log.append(&entries, Some(&state(1, index - 1))).unwrap();
    log.sync().unwrap();
}

fn indices(recovered: &Recovered) -> Vec<u64> {
    recovered.entries.iter().map(|entry| entry.index.0).collect()
}

fn read_file(disk: &SimulatedDisk, path: &Path) -> Vec<u8> {
    let file = disk.open(path, OpenMode::Read).unwrap();
    let mut bytes = vec![0; file.size().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    bytes
}

/// A disk with a log that consists of the given segments.
fn disk_with(segments: &[(String, Vec<u8>)]) -> SimulatedDisk {
    let disk = new_disk();
    disk.create_dir(dir()).unwrap();
    for (name, bytes) in segments {
        disk.open(&dir().join(name), OpenMode::Create)
            .unwrap()
            .write_at(bytes, 0)
            .unwrap();
    }
    // Start with a call counter of 0, so that only the log's own calls count.
    disk.crash(crate::disk::simulated::PowerLoss::AllKept)
}

fn segments_of(disk: &SimulatedDisk) -> Vec<(String, Vec<u8>)> {
    disk.list(dir())
        .unwrap()
        .into_iter()
        .filter(|name| name.ends_with(".wal"))
        .map(|name| (name.clone(), read_file(disk, &dir().join(name))))
        .collect()
}

fn all_records(disk: &SimulatedDisk) -> Vec<LocatedItem> {
    Records::open(disk, dir()).unwrap().collect::<Result<_, _>>().unwrap()
}
