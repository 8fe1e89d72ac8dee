//! Appending to the log, and recovery at startup.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_types::{Entry, HardState, Index};

use super::entry::{Metadata, SnapshotMark};
use super::record::{Encoder, Record};
use super::records::Scan;
use super::recovered::{Recovered, Replay, SnapshotPoint, segments_for};
use super::removed::RemovedSegment;
use super::repair::{self, Tail, UNSYNCED_BYTES_MAX};
use super::segment::{Segment, SegmentName, list_segments, lock};
use super::zero_fill::{ZeroFillMode, ZeroFillOptions, ZeroFiller, tmp_name};
use crate::StorageError;
use crate::disk::{Disk, parent_dir, path_exists, recreate_file, remove_if_exists, rename, sync_dir};

/// Maximum memory that the write buffer keeps between batches. A larger buffer is freed after its batch.
const BUFFER_BYTES_KEPT: usize = 4 << 20;

/// Tuning options of a log. Only the segment size affects the records that are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// The log starts a new segment when the current one has this size in bytes.
    pub segment_size: u64,
    /// Number of zero bytes to keep written ahead of the log's write position.
    pub zeros_ahead: u64,
    /// Whether zeros are written inline or by a background thread.
    pub fill_mode: ZeroFillMode,
}

impl Default for Options {
    /// The options that a member uses: etcd's segment size, and zero filling on a background thread. The amount of
    /// zeros written ahead lasts a tenth of a second at the full speed of a fast disk, and is small enough for an idle
    /// member to write quickly.
    fn default() -> Options {
        Options {
            segment_size: 64_000_000,
            zeros_ahead: 8 << 20,
            fill_mode: ZeroFillMode::Background,
        }
    }
}

/// A log that is open for appending. After an error the log refuses all further operations, because its state on disk
/// is unknown. The member must then stop.
pub struct Log {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    metadata: Metadata,
    /// Locked segments, oldest first. Records are appended to the last one.
    segments: VecDeque<Segment>,
    encoder: Encoder,
    /// Offset of the next frame in the newest segment.
    position: u64,
    unsynced_bytes: u64,
    /// Whether entries, a vote or a term are not synced yet.
    must_sync: bool,
    entries_unsynced: bool,
    hard_state: HardState,
    last_index: Index,
    bytes_written: u64,
    filler: ZeroFiller,
    failed: bool,
}

/// A log that has been read and locked but not changed yet. Dropping it leaves the log as it was.
pub struct LockedLog {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The segments that were read, oldest first.
    segments: Vec<Segment>,
    /// End of the records in the newest segment, and the running CRC at that point.
    position: u64,
    crc: u32,
    last_index: Index,
    tail: Tail,
    recovered: Recovered,
}

impl LockedLog {
    /// The content of the log.
    pub fn recovered(&self) -> &Recovered {
        &self.recovered
    }

    /// Makes the log ready for appending. If the log ends with a torn write, the segment is first copied and then
    /// truncated.
    pub fn open(self, options: Options) -> Result<(Log, Recovered), StorageError> {
        let LockedLog {
            disk,
            dir,
            segments,
            position,
            crc,
            last_index,
            tail,
            mut recovered,
        } = self;

        // 1. Repair the end.
        let newest = segments.last().expect("at least one segment was read");
        if let Tail::Torn(_) = tail {
            recovered.repaired = Some(repair::keep_copy(&*disk, newest)?);
        }
        repair::prepare_for_append(newest, position, options.segment_size)?;

        // 2. Remove segments that were being prepared; their content is undefined.
        for number in 0..2 {
            remove_if_exists(&*disk, &dir.join(tmp_name(number)))?;
        }

        // 3. Sync the directory: the previous process may have ended before it made the file names durable.
        sync_dir(&*disk, &dir)?;
        sync_parent_dir(&*disk, &dir, true)?;

        let (metadata, hard_state) = (recovered.metadata, recovered.hard_state);
        let opened = OpenedLog {
            disk,
            dir,
            options,
            metadata,
            segments: segments.into(),
        };
        let log = opened.start(crc, position, hard_state, last_index)?;
        Ok((log, recovered))
    }
}

impl Log {
    /// Whether the directory `dir` contains a log. The existence of a log is the only thing that distinguishes a
    /// restart from a first start.
    ///
    /// # Errors
    /// When the directory exists but cannot be read.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, StorageError> {
        if !path_exists(disk, dir)? {
            return Ok(false);
        }
        let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
        Ok(names.iter().any(|name| name.ends_with(".wal")))
    }

    /// Creates a log in the directory `dir`. The directory is created if it is missing, but its parent must exist.
    /// `first` holds the initial records, such as the members of a new cluster. After a crash there is either a log
    /// with all initial records or no log at all.
    ///
    /// # Errors
    /// When the directory is not empty, or the disk fails.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        metadata: Metadata,
        first: &[Record],
        options: Options,
    ) -> Result<Log, StorageError> {
        let created = CreatedLog::create(&*disk, dir, &metadata, first, options.segment_size)?;
        let segments = VecDeque::from([created.segment]);
        let opened = OpenedLog {
            disk,
            dir: dir.to_owned(),
            options,
            metadata,
            segments,
        };
        let mut log = opened.start(created.crc, created.position, created.hard_state, created.last_index)?;
        log.bytes_written = created.position;
        Ok(log)
    }

    /// Like [`Log::create`], but does not open the log.
    pub fn create_files(
        disk: &dyn Disk,
        dir: &Path,
        metadata: Metadata,
        first: &[Record],
        options: Options,
    ) -> Result<(), StorageError> {
        CreatedLog::create(disk, dir, &metadata, first, options.segment_size).map(drop)
    }

    /// Opens the log in `dir` for appending and reads the entries after `start`: [`Log::read`], then
    /// [`LockedLog::open`].
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        start: SnapshotPoint,
        options: Options,
    ) -> Result<(Log, Recovered), StorageError> {
        Log::read(disk, dir, start)?.open(options)
    }

    /// Reads the entries after `start` from the log in `dir`, and locks the log for appending. The log must contain a
    /// mark of the snapshot `start`.
    ///
    /// # Errors
    /// [`StorageError::Locked`] when another process has the log open; [`StorageError::Damaged`] when the log is
    /// damaged or committed entries are missing.
    pub fn read(disk: Arc<dyn Disk>, dir: &Path, start: SnapshotPoint) -> Result<LockedLog, StorageError> {
        let names = segments_for(&*disk, dir, start.index)?;
        let open = |name: &SegmentName| Segment::open_to_write(&*disk, dir, *name);
        let segments = names.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let replay = Replay::run(Scan::new(dir, segments.clone())?, start)?;
        Ok(LockedLog {
            disk,
            dir: dir.to_owned(),
            segments,
            position: replay.scan.offset,
            crc: replay.scan.crc,
            last_index: replay.last_index,
            tail: replay.tail,
            recovered: replay.recovered,
        })
    }

    /// Writes a batch: the entries, then the hard state if it changed. They are durable only after [`Log::sync`]. If
    /// the previous batch had entries and was not synced, it is synced first.
    ///
    /// # Errors
    /// When the disk fails; the member must stop.
    ///
    /// # Panics
    /// When an entry would leave a gap after the last one.
    pub fn append(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), StorageError> {
        let changed = |state: &&HardState| !state.is_empty() && **state != self.hard_state;
        let hard_state = hard_state.filter(changed);
        if entries.is_empty() && hard_state.is_none() {
            return self.check_usable();
        }
        if self.entries_unsynced {
            // Sync the previous batch before writing the next. Recovery relies on this order to distinguish torn writes
            // from damage; see repair.rs.
            self.sync()?;
        }
        self.guarded(|log| {
            for entry in entries {
                log.put_entry(entry)?;
            }
            if let Some(state) = hard_state {
                let (old, new) = (&log.hard_state, state);
                log.must_sync |= (old.term, old.vote) != (new.term, new.vote);
                log.encoder.put_state(state);
                log.hard_state = *state;
            }
            log.flush()?;
            log.cut_if_full()?;
            log.filler.run_inline()
        })
    }

    /// Whether entries, a vote or a term were appended but not synced. Until [`Log::sync`] returns, the member must not
    /// send messages that depend on those records. A change of only the commit index needs no sync.
    pub fn sync_needed(&self) -> bool {
        self.must_sync
    }

    /// Makes everything appended so far durable.
    ///
    /// # Errors
    /// When the disk fails. It is then unknown whether the appended data is on disk, and a later successful sync would
    /// not prove that it is. The member must stop.
    pub fn sync(&mut self) -> Result<(), StorageError> {
        self.guarded(Log::sync_newest)
    }

    /// Records that a snapshot was saved, and syncs. The snapshot file itself must already be durable.
    ///
    /// # Errors
    /// When the disk fails; the member must stop.
    ///
    /// # Panics
    /// When the mark has no configuration and its index is above 0. etcd has required the configuration since 3.5.
    pub fn save_snapshot(&mut self, mark: &SnapshotMark) -> Result<(), StorageError> {
        assert!(
            mark.index.0 == 0 || mark.conf_state.is_some(),
            "a snapshot's mark needs a configuration"
        );
        self.guarded(|log| {
            log.encoder.put_snapshot(mark);
            log.last_index = log.last_index.max(mark.index);
            log.flush()?;
            log.sync_newest()?;
            log.cut_if_full()?;
            log.filler.run_inline()
        })
    }

    /// Unlocks the segments that are not needed to restart from a snapshot at `index`, so that [`Log::purge`] may
    /// remove them.
    pub fn release_to(&mut self, index: Index) {
        while self.segments.len() > 1 && self.segments[1].name.index <= index {
            self.segments.pop_front();
        }
    }

    /// Removes the oldest unlocked segments so that `keep` segments remain; 0 keeps all.
    ///
    /// # Errors
    /// When the disk fails. The log remains usable.
    pub fn purge(&self, keep: usize) -> Result<Vec<RemovedSegment>, StorageError> {
        let mut removed = Vec::new();
        if keep == 0 {
            return Ok(removed);
        }
        let names = list_segments(&*self.disk, &self.dir)?;
        let first_held = self.segments[0].name;
        let too_many = names.len().saturating_sub(keep);
        for name in names.into_iter().take(too_many).take_while(|name| *name < first_held) {
            let Segment { path, file, .. } = match Segment::open_to_write(&*self.disk, &self.dir, name) {
                Ok(segment) => segment,
                Err(StorageError::Locked { .. }) => break,
                Err(error) => return Err(error),
            };
            self.disk.remove(&path).map_err(StorageError::io("remove", &path))?;
            // Sync the directory after each removal, so that a power loss cannot leave a gap between segments.
            sync_dir(&*self.disk, &self.dir)?;
            removed.push(RemovedSegment(file));
        }
        Ok(removed)
    }

    /// The directory of the log.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The owner of the log.
    pub fn metadata(&self) -> Metadata {
        self.metadata
    }

    /// The last hard state appended.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Index of the last entry appended, or of the last snapshot if that is higher.
    pub fn last_index(&self) -> Index {
        self.last_index
    }

    /// Bytes written since the log was opened, for metrics.
    pub fn bytes_written(&self) -> u64 {
        self.bytes_written
    }

    fn put_entry(&mut self, entry: &Entry) -> Result<(), StorageError> {
        assert!(
            entry.index.0 > 0 && entry.index.0 <= self.last_index.0 + 1,
            "entry {} would leave a gap after entry {}",
            entry.index.0,
            self.last_index.0
        );
        self.encoder.put_entry(entry);
        self.last_index = entry.index;
        self.must_sync = true;
        self.entries_unsynced = true;
        if self.encoder.frames.len() as u64 >= UNSYNCED_BYTES_MAX {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes the encoded frames. If they would exceed the limit of unsynced bytes, they are written in parts with a
    /// sync in between.
    fn flush(&mut self) -> Result<(), StorageError> {
        let frames = std::mem::take(&mut self.encoder.frames);
        for chunk in frames.chunks(UNSYNCED_BYTES_MAX as usize) {
            if self.unsynced_bytes + chunk.len() as u64 > UNSYNCED_BYTES_MAX {
                self.sync_file()?;
            }
            let end = self.position + chunk.len() as u64;
            self.filler.reserve(end)?;
            let Segment { path, file, .. } = self.newest();
            file.write_once_at(chunk, self.position)
                .map_err(StorageError::io("write", path))?;
            self.position = end;
            self.unsynced_bytes += chunk.len() as u64;
            self.bytes_written += chunk.len() as u64;
        }
        self.encoder.frames = frames;
        self.encoder.frames.clear();
        self.encoder.frames.shrink_to(BUFFER_BYTES_KEPT);
        Ok(())
    }

    fn sync_newest(&mut self) -> Result<(), StorageError> {
        if self.unsynced_bytes > 0 {
            self.sync_file()?;
        }
        self.must_sync = false;
        self.entries_unsynced = false;
        Ok(())
    }

    fn sync_file(&mut self) -> Result<(), StorageError> {
        let Segment { path, file, .. } = self.newest();
        file.sync().map_err(StorageError::io("sync", path))?;
        self.unsynced_bytes = 0;
        self.filler.check()
    }

    fn cut_if_full(&mut self) -> Result<(), StorageError> {
        if self.position >= self.options.segment_size {
            self.cut()?;
        }
        Ok(())
    }

    /// Switches to the next segment. Everything appended before is durable afterwards.
    fn cut(&mut self) -> Result<(), StorageError> {
        // 1. Stop writing zeros to the full segment, and truncate it after its last record.
        let next = self.filler.take_next()?;
        let Segment { name, path, file } = self.newest();
        let sequence = name.sequence + 1;
        file.set_size(self.position)
            .map_err(StorageError::io("truncate", path))?;
        file.sync().map_err(StorageError::io("sync", path))?;

        // 2. Write and sync the head of the next segment.
        self.encoder.put_crc();
        self.encoder.put_metadata(&self.metadata);
        if !self.hard_state.is_empty() {
            self.encoder.put_state(&self.hard_state);
        }
        let head = self.encoder.frames.len() as u64;
        let written = next.file.write_at(&self.encoder.frames, 0);
        written.map_err(StorageError::io("write", &next.path))?;
        next.file.sync().map_err(StorageError::io("sync", &next.path))?;
        self.encoder.frames.clear();

        // 3. Rename the next segment to its final name.
        let name = SegmentName {
            sequence,
            index: Index(self.last_index.0 + 1),
        };
        let path = self.dir.join(name.file_name());
        rename(&*self.disk, &next.path, &path)?;
        sync_dir(&*self.disk, &self.dir)?;

        self.filler.activate(&path, head, next.zeroed)?;
        self.segments.push_back(Segment {
            name,
            path,
            file: next.file,
        });
        self.position = head;
        self.bytes_written += head;
        self.unsynced_bytes = 0;
        self.must_sync = false;
        self.entries_unsynced = false;
        Ok(())
    }

    fn newest(&self) -> &Segment {
        self.segments.back().expect("a log has at least one segment")
    }

    /// Runs `work`. If `work` returns an error, marks the log as failed.
    fn guarded(&mut self, work: impl FnOnce(&mut Log) -> Result<(), StorageError>) -> Result<(), StorageError> {
        self.check_usable()?;
        let result = work(self);
        self.failed = result.is_err();
        result
    }

    fn check_usable(&self) -> Result<(), StorageError> {
        if self.failed {
            let error = io::Error::other("an earlier write or sync failed; restart the member");
            return Err(StorageError::io("use", &self.newest().path)(error));
        }
        Ok(())
    }
}

/// A log that was created but not opened yet.
struct CreatedLog {
    segment: Segment,
    /// End of the initial records.
    position: u64,
    crc: u32,
    hard_state: HardState,
    last_index: Index,
}

impl CreatedLog {
    fn create(
        disk: &dyn Disk,
        dir: &Path,
        metadata: &Metadata,
        first: &[Record],
        segment_size: u64,
    ) -> Result<CreatedLog, StorageError> {
        // 1. Create the directory unless it exists. An existing directory may be a mount point whose parent belongs to
        // another user.
        let exists = path_exists(disk, dir)?;
        if exists {
            require_empty_dir(disk, dir)?;
        } else {
            disk.create_dir(dir).map_err(StorageError::io("create", dir))?;
        }
        sync_parent_dir(disk, dir, exists)?;

        // 2. Write and sync the complete first segment.
        let name = SegmentName {
            sequence: 0,
            index: Index(0),
        };
        let path = dir.join(tmp_name(0));
        let file = recreate_file(disk, &path)?;
        lock(&*file, &path)?;
        file.allocate(segment_size)
            .map_err(StorageError::io("allocate", &path))?;
        let mut encoder = Encoder::new(0);
        encoder.put_crc();
        encoder.put_metadata(metadata);
        encoder.put_snapshot(&SnapshotMark::default());
        let (mut hard_state, mut last_index) = (HardState::default(), Index(0));
        for record in first {
            match record {
                Record::Entry(entry) => last_index = entry.index,
                Record::State(state) => hard_state = *state,
                Record::Snapshot(mark) => last_index = last_index.max(mark.index),
                Record::Metadata(_) | Record::Crc(_) => continue,
            }
            encoder.put_record(record);
        }
        file.write_at(&encoder.frames, 0)
            .map_err(StorageError::io("write", &path))?;
        file.sync().map_err(StorageError::io("sync", &path))?;

        // 3. Rename the segment to its final name. From this moment on the log exists.
        let named = dir.join(name.file_name());
        rename(disk, &path, &named)?;
        sync_dir(disk, dir)?;

        Ok(CreatedLog {
            segment: Segment {
                name,
                path: named,
                file,
            },
            position: encoder.frames.len() as u64,
            crc: encoder.crc,
            hard_state,
            last_index,
        })
    }
}

/// A log whose files are open.
struct OpenedLog {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    metadata: Metadata,
    segments: VecDeque<Segment>,
}

impl OpenedLog {
    fn start(self, crc: u32, position: u64, hard_state: HardState, last_index: Index) -> Result<Log, StorageError> {
        let OpenedLog {
            disk,
            dir,
            options,
            metadata,
            segments,
        } = self;
        let filler = ZeroFillOptions {
            disk: Arc::clone(&disk),
            dir: dir.clone(),
            segment_size: options.segment_size,
            ahead: options.zeros_ahead,
            fill_mode: options.fill_mode,
        };
        let newest = segments.back().expect("an open log has a segment");
        let filler = ZeroFiller::start(filler, &newest.path, position)?;
        Ok(Log {
            disk,
            dir,
            options,
            metadata,
            segments,
            encoder: Encoder::new(crc),
            position,
            unsynced_bytes: 0,
            must_sync: false,
            entries_unsynced: false,
            hard_state,
            last_index,
            bytes_written: 0,
            filler,
            failed: false,
        })
    }
}

/// Refuses a directory that is not empty: it may have been specified by mistake.
fn require_empty_dir(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    // Ignore names that belong to a new file system, to a member that uses `dir` as its data directory, or to an
    // interrupted attempt to create the log.
    let is_ignorable = |name: &str| {
        let is_of_file_system = name == "lost+found" || name.starts_with('.') || name.contains("quota.");
        is_of_file_system || name == "member" || name.ends_with(".tmp")
    };
    // `provision` has set an earlier log aside here, so the directory is the intended one.
    if names.iter().any(|name| name.starts_with("wal.removed-")) {
        return Ok(());
    }
    match names.iter().find(|name| !is_ignorable(name)) {
        None => Ok(()),
        Some(name) => {
            let what = format!("a new log needs an empty directory, but {name} is in it; move it away");
            Err(StorageError::damaged(dir, what))
        }
    }
}

/// Makes the name of the directory `dir` durable by syncing its parent. If `dir` existed before, the parent may belong
/// to another user, so a permission error is ignored in that case.
fn sync_parent_dir(disk: &dyn Disk, dir: &Path, existed: bool) -> Result<(), StorageError> {
    const NOT_OURS: [io::ErrorKind; 2] = [io::ErrorKind::PermissionDenied, io::ErrorKind::InvalidInput];
    let parent = parent_dir(dir);
    match disk.sync_dir(parent) {
        Err(error) if existed && NOT_OURS.contains(&error.kind()) => Ok(()),
        synced => synced.map_err(StorageError::io("sync", parent)),
    }
}
