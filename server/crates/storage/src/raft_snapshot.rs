//! Raft snapshot files: `<term %016x>-<index %016x>.snap`.
//!
//! Keys and values are in the database file. A raft snapshot records the last entry that the database contains, and the
//! members at that entry. Its remaining data (etcd's v2 member store, as JSON) is opaque here.
//!
//! A file contains a `snappb.Snapshot {1 crc, 2 data}`, where `crc` is the CRC-32C of `data`, and `data` is an encoded
//! `raftpb.Snapshot {1 data, 2 metadata {1 conf_state, 2 index, 3 term}}`. Fields with zero values are written too, as
//! in etcd up to 3.6.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_types::{ConfState, Index, Term};

use crate::StorageError;
use crate::disk::{Disk, OpenMode, file_size, open_file, parent_dir, path_exists, recreate_file, rename, sync_dir};
use crate::wal::entry::{decode_conf_state, encode_conf_state};
use crate::wal::{Fields, Malformed, SnapshotMark, parse_hex, put_bytes, put_number};

/// Maximum size of a raft snapshot file. etcd accepts no larger message from a peer, and the member store takes only a
/// few kilobytes. Without a limit, an oversized file would cause an equally large allocation.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// A raft snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftSnapshot {
    /// Index of the last entry that the snapshot covers.
    pub index: Index,
    /// Term of the last entry that the snapshot covers.
    pub term: Term,
    /// The raft configuration as of the last covered entry. Raft restarts with this configuration.
    pub conf_state: ConfState,
    /// etcd's v2 member store.
    pub data: Bytes,
}

/// The steps of [`RaftSnapshot::save_with_progress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaveStep {
    /// The snapshot is encoded.
    Encoded,
    /// The snapshot is written to the file.
    Written,
    /// The file is synced.
    Synced,
}

/// Name of a snapshot file. Names sort by age, oldest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftSnapshotName {
    /// Term of the last entry.
    pub term: Term,
    /// Index of the last entry.
    pub index: Index,
}

/// The result of [`load_newest`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LoadedSnapshot {
    /// The newest readable snapshot.
    pub snapshot: Option<RaftSnapshot>,
    /// Newer snapshot files that cannot be read, each with the reason. [`mark_broken`] renames such a file.
    pub unreadable: Vec<(PathBuf, String)>,
}

impl RaftSnapshot {
    /// The record that refers to this snapshot in the write-ahead log.
    pub fn mark(&self) -> SnapshotMark {
        let conf_state = Some(self.conf_state.clone());
        SnapshotMark {
            index: self.index,
            term: self.term,
            conf_state,
        }
    }

    /// Builds a snapshot from the newest snapshot mark in the log. This is for directories without snapshot files,
    /// which etcd no longer writes from 3.8 on.
    pub fn from_marks(marks: &[SnapshotMark]) -> Option<RaftSnapshot> {
        let newest = marks.iter().rev().find(|mark| mark.index.0 > 0)?;
        Some(RaftSnapshot {
            index: newest.index,
            term: newest.term,
            conf_state: newest.conf_state.clone()?,
            data: Bytes::new(),
        })
    }

    /// The file's name.
    pub fn name(&self) -> RaftSnapshotName {
        RaftSnapshotName {
            term: self.term,
            index: self.index,
        }
    }

    /// Writes the file to the directory `dir`, durably and atomically: after a crash the file is complete or absent.
    ///
    /// # Errors
    /// If the disk fails. In that case the file does not exist.
    pub fn save(&self, disk: &dyn Disk, dir: &Path) -> Result<PathBuf, StorageError> {
        self.save_with_progress(disk, dir, |_| {})
    }

    /// Like [`RaftSnapshot::save`], but calls `on_step` after each step so that the caller can measure it.
    ///
    /// # Errors
    /// See [`RaftSnapshot::save`].
    pub fn save_with_progress(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        mut on_step: impl FnMut(SaveStep),
    ) -> Result<PathBuf, StorageError> {
        let encoded = self.encode();
        on_step(SaveStep::Encoded);
        let path = dir.join(self.name().file_name());
        // Use the prefix `tmp-`, because etcd too removes leftover files with this prefix when it starts.
        let temp_path = dir.join(format!("tmp-{}", self.name().file_name()));
        let file = recreate_file(disk, &temp_path)?;
        let written = file
            .write_at(&encoded, 0)
            .map_err(StorageError::io("write", &temp_path));
        on_step(SaveStep::Written);
        if let Err(error) = written.and_then(|()| file.sync().map_err(StorageError::io("sync", &temp_path))) {
            // Report the write or sync error and ignore a failed removal. A leftover file is removed at the next start.
            let _ = disk.remove(&temp_path);
            return Err(error);
        }
        on_step(SaveStep::Synced);
        rename(disk, &temp_path, &path)?;
        sync_dir(disk, dir)?;
        Ok(path)
    }

    fn encode(&self) -> Vec<u8> {
        let mut conf_state = Vec::new();
        encode_conf_state(&self.conf_state, &mut conf_state);
        let mut metadata = Vec::new();
        put_bytes(&mut metadata, 1, &conf_state);
        put_number(&mut metadata, 2, self.index.0);
        put_number(&mut metadata, 3, self.term.0);
        let mut snapshot = Vec::new();
        if !self.data.is_empty() {
            put_bytes(&mut snapshot, 1, &self.data);
        }
        put_bytes(&mut snapshot, 2, &metadata);
        let mut file = Vec::new();
        put_number(&mut file, 1, u64::from(crc32c::crc32c(&snapshot)));
        put_bytes(&mut file, 2, &snapshot);
        file
    }

    fn decode(file: &[u8]) -> Result<RaftSnapshot, String> {
        let (crc, snapshot) = decode_frame(file).map_err(|malformed| malformed.to_string())?;
        if crc == 0 || snapshot.is_empty() {
            return Err("the file is empty".to_owned());
        }
        let found = u64::from(crc32c::crc32c(snapshot));
        if found != crc {
            return Err(format!("checksum mismatch: computed {found:08x}, stored {crc:08x}"));
        }
        decode_snapshot(snapshot).map_err(|malformed| malformed.to_string())
    }
}

fn decode_frame(file: &[u8]) -> Result<(u64, &[u8]), Malformed> {
    let (mut crc, mut snapshot) = (0, &[][..]);
    for field in Fields::new(file) {
        match field? {
            (1, value) => crc = value.number()?,
            (2, value) => snapshot = value.bytes()?,
            _ => {}
        }
    }
    Ok((crc, snapshot))
}

fn decode_snapshot(message: &[u8]) -> Result<RaftSnapshot, Malformed> {
    let mut snapshot = RaftSnapshot::default();
    for field in Fields::new(message) {
        match field? {
            (1, value) => snapshot.data = Bytes::copy_from_slice(value.bytes()?),
            (2, value) => {
                for field in Fields::new(value.bytes()?) {
                    match field? {
                        (1, value) => snapshot.conf_state = decode_conf_state(value.bytes()?)?,
                        (2, value) => snapshot.index = Index(value.number()?),
                        (3, value) => snapshot.term = Term(value.number()?),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    Ok(snapshot)
}

impl RaftSnapshotName {
    /// The file name.
    pub fn file_name(&self) -> String {
        format!("{:016x}-{:016x}.snap", self.term.0, self.index.0)
    }

    fn parse(name: &str) -> Option<RaftSnapshotName> {
        let (term, index) = name.strip_suffix(".snap")?.split_once('-')?;
        Some(RaftSnapshotName {
            term: Term(parse_hex(term)?),
            index: Index(parse_hex(index)?),
        })
    }
}

/// Lists the snapshot files in the directory `dir`, oldest first. The list is empty if the directory does not exist.
pub fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<RaftSnapshotName>, StorageError> {
    if !path_exists(disk, dir)? {
        return Ok(Vec::new());
    }
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    let mut snapshots: Vec<_> = names.iter().filter_map(|name| RaftSnapshotName::parse(name)).collect();
    snapshots.sort_unstable();
    Ok(snapshots)
}

/// Reads a snapshot file without changing anything.
///
/// # Errors
/// [`StorageError::Damaged`] if the content is invalid or does not match the name.
pub fn load(disk: &dyn Disk, dir: &Path, name: RaftSnapshotName) -> Result<RaftSnapshot, StorageError> {
    let path = dir.join(name.file_name());
    let file = open_file(disk, &path, OpenMode::Read)?;
    let size = file_size(&*file, &path)?;
    if size > FILE_BYTES_MAX {
        let what = format!("{size} bytes are too many for a raft snapshot");
        return Err(StorageError::damaged(&path, what));
    }
    let mut bytes = vec![0; size as usize];
    file.read_at(&mut bytes, 0).map_err(StorageError::io("read", &path))?;
    let snapshot = RaftSnapshot::decode(&bytes).map_err(|what| StorageError::damaged(&path, what))?;
    if snapshot.name() != name {
        let what = format!("it contains the snapshot {}", snapshot.name().file_name());
        return Err(StorageError::damaged(&path, what));
    }
    Ok(snapshot)
}

/// Reads the newest readable snapshot that matches one of `marks`, which come from [`crate::wal::valid_snapshots`]. If
/// there is no snapshot file, the snapshot is built from the newest mark. Changes nothing.
///
/// # Errors
/// If the disk fails. A damaged file is not an error: the result lists it as unreadable, and the next older file is
/// tried.
pub fn load_newest(disk: &dyn Disk, dir: &Path, marks: &[SnapshotMark]) -> Result<LoadedSnapshot, StorageError> {
    let mut loaded = LoadedSnapshot::default();
    let marked = |name: &RaftSnapshotName| {
        marks
            .iter()
            .any(|mark| (mark.term, mark.index) == (name.term, name.index))
    };
    let names = list(disk, dir)?;
    if names.is_empty() {
        loaded.snapshot = RaftSnapshot::from_marks(marks);
    }
    for name in names.into_iter().rev().filter(marked) {
        match load(disk, dir, name) {
            Ok(snapshot) => {
                loaded.snapshot = Some(snapshot);
                break;
            }
            Err(StorageError::Damaged { path, what }) => loaded.unreadable.push((path, what)),
            Err(error) => return Err(error),
        }
    }
    Ok(loaded)
}

/// Renames an unreadable file to `<name>.broken`. Only a server that is going to write to the directory should call
/// this function.
pub fn mark_broken(disk: &dyn Disk, path: &Path) -> Result<PathBuf, StorageError> {
    let mut broken = path.as_os_str().to_owned();
    broken.push(".broken");
    let broken = PathBuf::from(broken);
    rename(disk, path, &broken)?;
    sync_dir(disk, parent_dir(path))?;
    Ok(broken)
}

/// Removes the oldest files so that `keep` remain; 0 keeps all.
pub fn purge(disk: &dyn Disk, dir: &Path, keep: usize) -> Result<Vec<PathBuf>, StorageError> {
    let mut removed = Vec::new();
    if keep == 0 {
        return Ok(removed);
    }
    let names = list(disk, dir)?;
    let too_many = names.len().saturating_sub(keep);
    for name in &names[..too_many] {
        let path = dir.join(name.file_name());
        disk.remove(&path).map_err(StorageError::io("remove", &path))?;
        removed.push(path);
    }
    if !removed.is_empty() {
        sync_dir(disk, dir)?;
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::disk::simulated::{FailedSync, PowerLoss, SimulatedDisk};
    use raft_types::NodeId;

    const DIR: &str = "/snap";

    fn dir() -> &'static Path {
        Path::new(DIR)
    }

    fn new_disk() -> SimulatedDisk {
        let disk = SimulatedDisk::new();
        disk.create_dir(dir()).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        disk
    }

    fn snapshot(term: u64, index: u64) -> RaftSnapshot {
        RaftSnapshot {
            index: Index(index),
            term: Term(term),
            conf_state: ConfState {
                voters: vec![NodeId(1), NodeId(2)],
                ..ConfState::default()
            },
            data: Bytes::from(format!("tree at {index}").repeat(100)),
        }
    }

    fn put_file(disk: &SimulatedDisk, name: &str, bytes: &[u8]) {
        disk.open(&dir().join(name), OpenMode::Create)
            .unwrap()
            .write_at(bytes, 0)
            .unwrap();
    }

    #[test]
    fn snapshot_file_matches_etcd_format() {
        let snapshot = RaftSnapshot {
            index: Index(0x1a),
            term: Term(2),
            conf_state: ConfState {
                voters: vec![NodeId(5)],
                ..ConfState::default()
            },
            data: Bytes::from_static(b"{}"),
        };
        let inner: &[u8] = &[
            0x0a, 2, b'{', b'}', 0x12, 10, 0x0a, 4, 8, 5, 0x28, 0, 0x10, 0x1a, 0x18, 2,
        ];
        let file = snapshot.encode();
        assert_eq!(&file[file.len() - inner.len()..], inner);
        assert_eq!(file[0], 8);
        assert_eq!(file[file.len() - inner.len() - 2..][..2], [0x12, 16]);
        assert_eq!(snapshot.name().file_name(), "0000000000000002-000000000000001a.snap");
    }

    #[test]
    fn loads_newest_readable_snapshot_recorded_in_wal() {
        let disk = new_disk();
        let snapshots = [(1, 10), (1, 20), (2, 30), (2, 40)].map(|(term, at)| snapshot(term, at));
        for snapshot in &snapshots {
            snapshot.save(&disk, dir()).unwrap();
        }
        let marks: Vec<_> = snapshots[..3].iter().map(RaftSnapshot::mark).collect();
        let newest = |disk: &SimulatedDisk| load_newest(disk, dir(), &marks).unwrap();
        assert_eq!(
            newest(&disk).snapshot.as_ref(),
            Some(&snapshots[2]),
            "the snapshot at 40 has no mark"
        );

        let path = dir().join(snapshots[2].name().file_name());
        disk.open(&path, OpenMode::Write).unwrap().write_at(b"x", 100).unwrap();
        let calls = disk.calls();
        let loaded = newest(&disk);
        assert_eq!(loaded.snapshot.as_ref(), Some(&snapshots[1]));
        assert_eq!(loaded.unreadable[0].0, path);
        assert_eq!(disk.calls(), calls, "loading changes nothing");
        mark_broken(&disk, &path).unwrap();
        assert_eq!(newest(&disk).unreadable, []);
        assert_eq!(load_newest(&disk, dir(), &[]).unwrap(), LoadedSnapshot::default());
    }

    #[test]
    fn invalid_files_are_reported_or_ignored() {
        let disk = new_disk();
        let name = |index| snapshot(1, index).name().file_name();
        put_file(&disk, &name(1), b"");
        put_file(&disk, &name(2), &[8, 0, 0x12, 0]);
        put_file(&disk, &name(3), &snapshot(1, 4).encode());
        put_file(&disk, &name(4), &snapshot(1, 4).encode()[..50]);
        put_file(&disk, "db", b"database");
        put_file(&disk, "0000000000000001.snap.db", b"database");
        put_file(&disk, "1-1.snap", b"");
        let marks: Vec<_> = (1..5).map(|index| snapshot(1, index).mark()).collect();
        let loaded = load_newest(&disk, dir(), &marks).unwrap();
        assert_eq!((loaded.snapshot, loaded.unreadable.len()), (None, 4));
    }

    #[test]
    fn newest_wal_snapshot_record_is_used_when_no_file_exists() {
        let disk = new_disk();
        let marks = [SnapshotMark::default(), snapshot(1, 7).mark()];
        let loaded = |marks| load_newest(&disk, dir(), marks).unwrap().snapshot;
        let expected = RaftSnapshot {
            data: Bytes::new(),
            ..snapshot(1, 7)
        };
        assert_eq!(loaded(&marks), Some(expected));
        assert_eq!(loaded(&marks[..1]), None, "every log begins with this mark");
        snapshot(1, 3).save(&disk, dir()).unwrap();
        assert_eq!(loaded(&marks), None, "the file of the mark is missing");
    }

    #[test]
    fn purge_keeps_the_newest() {
        let disk = new_disk();
        for index in 1..=7 {
            snapshot(1, index).save(&disk, dir()).unwrap();
        }
        assert_eq!(purge(&disk, dir(), 0).unwrap().len(), 0);
        assert_eq!(purge(&disk, dir(), 5).unwrap().len(), 2);
        let left: Vec<_> = list(&disk, dir()).unwrap().iter().map(|name| name.index.0).collect();
        assert_eq!(left, [3, 4, 5, 6, 7]);
    }

    /// [D10]
    #[test]
    fn save_is_atomic_under_crashes() {
        let (old, new) = (snapshot(1, 10), snapshot(1, 20));
        let marks = [old.mark(), new.mark()];
        let mut call = 0;
        loop {
            call += 1;
            let disk = new_disk();
            old.save(&disk, dir()).unwrap();
            disk.stop_at(disk.calls() + call);
            let saved = new.save(&disk, dir()).is_ok();
            for loss in (0..40).map(PowerLoss::Random) {
                let found = disk.crash(loss);
                let loaded = load_newest(&found, dir(), &marks).unwrap();
                assert_eq!(loaded.unreadable, []);
                let newest = loaded.snapshot.unwrap();
                assert!(newest == new || newest == old && !saved, "call {call}, {loss:?}");
                new.save(&found, dir()).unwrap();
            }
            if saved {
                break;
            }
        }
        assert!(call > 4);
    }

    /// [D19]: if any write fails because the disk is full, the previous snapshot is loaded, and saving works again once
    /// there is space.
    #[test]
    fn save_is_atomic_on_full_disk() {
        let (old, new) = (snapshot(1, 10), snapshot(1, 20));
        let marks = [old.mark(), new.mark()];
        let loaded = |disk: &SimulatedDisk| {
            let loaded = load_newest(disk, dir(), &marks).unwrap();
            assert_eq!(loaded.unreadable, []);
            loaded.snapshot.unwrap()
        };
        let mut write = 0;
        loop {
            write += 1;
            let disk = new_disk();
            old.save(&disk, dir()).unwrap();
            disk.no_space_from(disk.writes() + write);
            let saved = new.save(&disk, dir()).is_ok();
            let expected = if saved { &new } else { &old };
            for found in (0..20).map(|seed| disk.crash(PowerLoss::Random(seed))) {
                assert_eq!(&loaded(&found), expected, "write {write}");
                new.save(&found, dir()).unwrap();
                assert_eq!(loaded(&found), new, "write {write}");
            }
            assert_eq!(&loaded(&disk), expected, "write {write}");
            assert!(saved || new.save(&disk, dir()).is_err(), "it is still full");
            disk.resume();
            new.save(&disk, dir()).unwrap();
            assert_eq!(loaded(&disk.crash(PowerLoss::NothingKept)), new);
            assert_eq!(list(&disk, dir()).unwrap(), [old.name(), new.name()]);
            if saved {
                break;
            }
        }
        assert!(write > 1, "saving writes something");
    }

    #[test]
    fn failed_save_leaves_no_file() {
        let disk = new_disk();
        disk.no_space_from(disk.writes() + 1);
        assert!(snapshot(1, 1).save(&disk, dir()).is_err());
        disk.resume();
        disk.fail_sync(disk.syncs() + 1, FailedSync::DataLost);
        assert!(snapshot(1, 1).save(&disk, dir()).is_err());
        assert_eq!(disk.list(dir()).unwrap(), Vec::<String>::new());
        snapshot(1, 1).save(&disk, dir()).unwrap();
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            prop_assert!(RaftSnapshot::decode(&bytes).is_err());
        }

        #[test]
        fn snapshot_round_trips(
            index in any::<u64>(),
            term in any::<u64>(),
            voters in prop::collection::vec(any::<u64>().prop_map(NodeId), 0..4),
            auto_leave in any::<bool>(),
            data in prop::collection::vec(any::<u8>(), 0..300),
        ) {
            let conf_state = ConfState { voters, auto_leave, ..ConfState::default() };
            let data = data.into();
            let snapshot = RaftSnapshot { index: Index(index), term: Term(term), conf_state, data };
            prop_assert_eq!(RaftSnapshot::decode(&snapshot.encode()).unwrap(), snapshot);
        }
    }
}
