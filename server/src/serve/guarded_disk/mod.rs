//! Detects that another process has deleted, moved, replaced or overwritten the member's log or database.
//!
//! Writes to an open file succeed after it has lost its name, so the member would acknowledge writes that its next start
//! cannot find. [`GuardedDisk`] therefore records the inode of each file that the member opens for writing, and compares
//! it with the inode at the file's path. That also covers every directory, symbolic link and mount along the path.
//!
//! - A file is guarded while it is open. The log keeps exactly those segments open that a restart needs, and the inode
//!   number of an open file cannot be reused.
//! - The member's own renames and removals pass through the disk, which updates its records.
//! - Each change by path is preceded by a check, and refused after a loss, because the path may now lead into a restored
//!   backup. Only a change that is already past its check can still arrive there. Reads and writes of open files are
//!   never refused.
//! - The sync of a deleted file fails, so no write that only such a file holds is acknowledged.
//! - A file that is truncated or overwritten keeps its inode, so the check also reads back [`samples`] of its content.

mod samples;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;
use std::{fs, io};

use storage::DAMAGE_ADVICE;
use storage::disk::real::RealDisk;
use storage::disk::{Disk, File, OpenMode};

use self::samples::{SampledFile, Samples};

/// The time between two checks, and so the longest time for which writes to a moved or overwritten file are acknowledged.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The database or a log segment is no longer at its path, or has lost its content.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} {cause} while the server was running. {}", path.display(), self.advice())]
pub(super) struct LostFile {
    path: PathBuf,
    cause: Cause,
}

impl LostFile {
    /// Whether the server has only lost its access to the file.
    pub(super) fn is_in_place(&self) -> bool {
        self.cause == Cause::Inaccessible
    }

    /// The file and the cause, with the error of the operating system if the file is only inaccessible.
    pub(super) fn without_advice(&self) -> String {
        const EACCES: i32 = 13;
        let path = self.path.display();
        if self.is_in_place() {
            return format!("{path} became inaccessible: {}", io::Error::from_raw_os_error(EACCES));
        }
        format!("{path} {} while the server was running", self.cause)
    }

    fn advice(&self) -> String {
        if self.is_in_place() {
            return "Its data is intact. Give its directories back to the server's user".to_owned();
        }
        format!(
            "Put the original back, or complete the restore that has replaced it, and start the server again. If the data \
             is lost, {DAMAGE_ADVICE}"
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Cause {
    #[error("was deleted or moved")]
    Missing,
    #[error("was replaced")]
    Replaced,
    #[error("was truncated or overwritten")]
    Overwritten,
    #[error("became inaccessible (permission denied)")]
    Inaccessible,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Inode {
    device: u64,
    number: u64,
}

impl Inode {
    fn at(path: &Path) -> io::Result<Inode> {
        fs::metadata(path).map(|metadata| Inode {
            device: metadata.dev(),
            number: metadata.ino(),
        })
    }
}

/// A file that was opened for writing. Temporary files are recorded too, because a rename can make them guarded.
#[derive(Clone)]
struct OpenFile {
    path: PathBuf,
    /// The same path without symbolic links, as the kernel reports it.
    real_path: PathBuf,
    inode: Inode,
    handle: Weak<dyn File>,
    samples: Arc<Samples>,
}

impl OpenFile {
    /// The link of a descriptor shows a move or a deletion, even without access to the file's directory.
    fn has_its_name(&self) -> bool {
        let mut descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
        descriptors.any(|descriptor| fs::read_link(descriptor.path()).is_ok_and(|target| target == self.real_path))
    }

    /// Why the path does not lead to this file and its content, if it does not.
    fn mismatch(&self) -> Option<Cause> {
        use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied, StaleNetworkFileHandle};
        match Inode::at(&self.path).map_err(|error| error.kind()) {
            Ok(inode) if inode != self.inode => Some(Cause::Replaced),
            Ok(_) => {
                // Closing this handle releases no lock, because the member's locks belong to their own handles.
                let file = RealDisk.open(&self.path, OpenMode::Read).ok()?;
                self.samples.differ_from(&*file).then_some(Cause::Overwritten)
            }
            Err(NotFound | NotADirectory | StaleNetworkFileHandle) => Some(Cause::Missing),
            Err(PermissionDenied) if self.has_its_name() => Some(Cause::Inaccessible),
            // A directory that root has restored looks like this to the server's user.
            Err(PermissionDenied) => Some(Cause::Replaced),
            // Other errors say nothing about the name. The next write reports a failed disk.
            Err(_) => None,
        }
    }
}

/// The machine's file system, as long as the member's log and database are at their paths.
pub(super) struct GuardedDisk {
    this: Weak<GuardedDisk>,
    database: PathBuf,
    /// Never locked during a system call, so that a slow removal on one thread does not delay the log on another.
    open_files: Mutex<Vec<OpenFile>>,
    lost: OnceLock<LostFile>,
}

impl GuardedDisk {
    /// Guards the file at `database` and all log segments, from the moment they are opened for writing.
    pub(super) fn new(database: PathBuf) -> Arc<GuardedDisk> {
        Arc::new_cyclic(|this| GuardedDisk {
            this: this.clone(),
            database,
            open_files: Mutex::default(),
            lost: OnceLock::new(),
        })
    }

    /// The first loss that a check has found. It remains, even if the file comes back.
    pub(super) fn lost_file(&self) -> Option<&LostFile> {
        self.lost.get()
    }

    /// Checks each guarded file with one stat(2) and up to four small reads, and returns [`GuardedDisk::lost_file`].
    pub(super) fn check(&self) -> Option<&LostFile> {
        let files = self.open_files().clone();
        for file in files.into_iter().filter(|file| self.is_guarded(&file.path)) {
            // Since the records were copied, the member itself may have closed, renamed or removed the file.
            let is_same = |current: &OpenFile| current.path == file.path && current.handle.ptr_eq(&file.handle);
            if let Some(cause) = file.mismatch()
                && self.open_files().iter().any(is_same)
            {
                return Some(self.lost.get_or_init(|| LostFile { path: file.path, cause }));
            }
        }
        self.lost_file()
    }

    /// Checks periodically until a file is lost.
    pub(super) async fn wait_for_loss(self: &Arc<Self>) -> LostFile {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let disk = self.clone();
            let checked = tokio::task::spawn_blocking(move || disk.check().cloned()).await;
            if let Some(lost) = checked.expect("a check does not panic") {
                return lost;
            }
        }
    }

    fn is_guarded(&self, path: &Path) -> bool {
        path == self.database || path.extension().is_some_and(|extension| extension == "wal")
    }

    fn require_own_files(&self) -> io::Result<()> {
        match self.check() {
            Some(LostFile { path, cause }) => Err(io::Error::other(format!("{} {cause}", path.display()))),
            None => Ok(()),
        }
    }

    /// The records of the files that are still open.
    fn open_files(&self) -> MutexGuard<'_, Vec<OpenFile>> {
        let mut files = self.open_files.lock().unwrap_or_else(PoisonError::into_inner);
        files.retain(|file| file.handle.strong_count() > 0);
        files
    }

    /// Runs `change`, which takes their names from the files at or below `paths`, and returns the records of these
    /// files. The records are withdrawn first, so that a concurrent check does not take the change for a loss.
    fn change_names(&self, paths: &[&Path], change: impl FnOnce() -> io::Result<()>) -> io::Result<Vec<OpenFile>> {
        self.require_own_files()?;
        let is_affected = |file: &mut OpenFile| paths.iter().any(|path| file.path.starts_with(path));
        let affected: Vec<OpenFile> = self.open_files().extract_if(.., is_affected).collect();
        if let Err(error) = change() {
            self.open_files().extend(affected);
            return Err(error);
        }
        Ok(affected)
    }
}

impl Disk for GuardedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        // Readers of the log are checked too: entries of another log must not reach a follower or the archive.
        let is_writable = mode != OpenMode::Read;
        if is_writable || self.is_guarded(path) {
            self.require_own_files()?;
        }

        let mut file = RealDisk.open(path, mode)?;
        if is_writable {
            let samples = Arc::<Samples>::default();
            file = Arc::new(SampledFile::new(file, samples.clone(), self.this.clone()));
            let record = OpenFile {
                path: path.to_owned(),
                real_path: fs::canonicalize(path)?,
                inode: Inode::at(path)?,
                handle: Arc::downgrade(&file),
                samples,
            };
            self.open_files().push(record);
        }
        Ok(file)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.require_own_files()?;
        RealDisk.create_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        for file in self.change_names(&[from, to], || RealDisk.rename(from, to))? {
            if let Ok(below) = file.path.strip_prefix(from) {
                // `join` would append a slash if `below` is empty.
                let path: PathBuf = to.iter().chain(below).collect();
                // Some file systems derive an inode's number from its path. The next check reports a file that is gone.
                let inode = Inode::at(&path).unwrap_or(file.inode);
                let real_path = fs::canonicalize(&path).unwrap_or_default();
                self.open_files().push(OpenFile {
                    path,
                    real_path,
                    inode,
                    ..file
                });
            }
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change_names(&[path], || RealDisk.remove(path)).map(drop)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.change_names(&[path], || RealDisk.remove_dir(path)).map(drop)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }
}

#[cfg(test)]
mod tests {
    use storage::wal::{self, Entry, EntryKind, Index, Term};
    use storage::{Batch, Store};

    use super::*;

    fn guarded_dir() -> (tempfile::TempDir, Arc<GuardedDisk>) {
        let dir = tempfile::tempdir().unwrap();
        let disk = GuardedDisk::new(dir.path().join("db"));
        (dir, disk)
    }

    fn create_log(disk: &Arc<GuardedDisk>, dir: &Path) -> wal::Log {
        let metadata = wal::Metadata {
            node_id: wal::NodeId(1),
            cluster_id: wal::ClusterId(1),
        };
        let options = wal::Options {
            segment_size: 4096,
            zeros_ahead: 4096,
            fill_mode: wal::ZeroFillMode::Inline,
        };
        wal::Log::create(disk.clone(), dir, metadata, &[], options).unwrap()
    }

    fn append(log: &mut wal::Log, size: usize) {
        let entry = Entry {
            index: Index(log.last_index().0 + 1),
            term: Term(1),
            kind: EntryKind::Normal,
            data: vec![1; size].into(),
        };
        log.append(&[entry], None).unwrap();
    }

    fn commit(store: &mut Store, value: u8) {
        let mut batch = Batch::new();
        batch.create_bucket("bucket");
        batch.put("bucket", "key".into(), vec![value].into());
        store.commit(batch).unwrap();
    }

    #[test]
    fn own_writes_cuts_purges_and_rewrites_are_no_loss() {
        let (dir, disk) = guarded_dir();
        let mut log = create_log(&disk, dir.path());
        let mut store = Store::create(disk.clone(), &dir.path().join("db")).unwrap();
        let work = || {
            for round in 0..100 {
                append(&mut log, 1000);
                log.release_to(log.last_index());
                for segment in log.purge(1).unwrap() {
                    segment.free_in_steps(1024, || ()).unwrap();
                }
                commit(&mut store, round);
                if round % 10 == 0 {
                    store.rewrite().unwrap();
                }
            }
        };
        std::thread::scope(|scope| {
            let member = scope.spawn(work);
            while !member.is_finished() {
                assert_eq!(disk.check(), None);
            }
        });
        assert_eq!(disk.check(), None);
    }

    #[test]
    fn later_writes_do_not_hide_an_older_copy() {
        for name in ["db", "0000000000000000-0000000000000000.wal"] {
            for (is_checked_between, later_writes) in [(false, 0), (false, 3), (true, 0), (true, 3)] {
                let (dir, disk) = guarded_dir();
                let mut log = create_log(&disk, dir.path());
                let database = disk.open(&dir.path().join("db"), OpenMode::Create).unwrap();
                database.set_size(16 << 10).unwrap();
                assert!(database.lock(storage::disk::LockKind::Exclusive).unwrap());
                let mut write = |value: u8| {
                    append(&mut log, 100);
                    database.write_at(&[value; 8192], 0).unwrap();
                };

                let path = dir.path().join(name);
                let older = fs::read(&path).unwrap();
                write(9);
                if is_checked_between {
                    assert_eq!(disk.check(), None);
                }
                fs::write(&path, older).unwrap();
                (0..later_writes).for_each(write);

                let cause = Cause::Overwritten;
                assert_eq!(disk.check(), Some(&LostFile { path, cause }));
            }
        }
    }

    #[test]
    fn truncation_of_a_segment_without_appends_is_a_loss() {
        let (dir, disk) = guarded_dir();
        let mut log = create_log(&disk, dir.path());
        append(&mut log, 4096);
        let path = dir.path().join("0000000000000001-0000000000000002.wal");
        fs::write(&path, "").unwrap();
        append(&mut log, 100);
        assert_eq!(disk.check().unwrap().path, path);
    }

    #[test]
    fn reading_touching_chmod_and_trying_the_lock_are_no_loss() {
        use std::os::unix::fs::PermissionsExt;

        let (dir, disk) = guarded_dir();
        let mut log = create_log(&disk, dir.path());
        append(&mut log, 100);
        let _store = Store::create(disk.clone(), &dir.path().join("db")).unwrap();
        for name in disk.list(dir.path()).unwrap() {
            let path = dir.path().join(name);
            fs::read(&path).unwrap();
            let file = fs::File::options().read(true).write(true).open(path).unwrap();
            let _ = file.try_lock();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
            assert_eq!(disk.check(), None);
            file.set_permissions(fs::Permissions::from_mode(0o000)).unwrap();
            assert_eq!(disk.check(), None);
        }
    }

    #[test]
    fn own_replacements_are_no_loss_and_stay_guarded() {
        let (dir, disk) = guarded_dir();
        let [database, segment, temporary] = ["db", "0.wal", "tmp"].map(|name| dir.path().join(name));
        let replace = |path: &Path| {
            let file = disk.open(&temporary, OpenMode::Create).unwrap();
            disk.rename(&temporary, path).unwrap();
            file
        };
        let round = |_| {
            let files = [replace(&database), replace(&segment)];
            disk.remove(&segment).unwrap();
            files
        };
        let _open = std::thread::scope(|scope| {
            let member = scope.spawn(|| (0..200).map(round).collect::<Vec<_>>());
            while !member.is_finished() {
                assert_eq!(disk.check(), None);
            }
            member.join().unwrap()
        });

        // A failed rename leaves its target guarded too.
        disk.rename(&temporary, &database).unwrap_err();
        fs::remove_file(&database).unwrap();
        assert_eq!(disk.check().unwrap().path, database);
    }

    #[test]
    fn only_segments_that_a_restart_needs_are_guarded() {
        let (dir, disk) = guarded_dir();
        let mut log = create_log(&disk, dir.path());
        for _ in 0..5 {
            append(&mut log, 4096);
        }
        log.release_to(Index(3));
        let purged = log.purge(5).unwrap();
        assert_eq!(purged.len(), 1);

        let segment = |sequence: u64| dir.path().join(format!("{sequence:016x}-{:016x}.wal", sequence + 1));
        fs::remove_file(segment(1)).unwrap();
        assert_eq!(disk.check(), None);
        fs::remove_file(segment(2)).unwrap();
        assert_eq!(disk.check().unwrap().path, segment(2));
    }

    #[test]
    fn changes_are_refused_before_the_periodic_check_and_after_the_close() {
        let (dir, disk) = guarded_dir();
        let [database, other] = ["db", "other"].map(|name| dir.path().join(name));
        let file = disk.open(&database, OpenMode::Create).unwrap();
        fs::write(&other, "restored").unwrap();
        fs::rename(&other, &database).unwrap();

        assert!(disk.open(&other, OpenMode::Create).is_err());
        drop(file);
        assert!(disk.open(&database, OpenMode::Write).is_err());
        assert!(disk.open(&database, OpenMode::Read).is_err());
        assert!(disk.create_dir(&other).is_err());
        assert!(disk.rename(&database, &other).is_err());
        assert!(disk.remove(&database).is_err());
        assert!(disk.remove_dir(dir.path()).is_err());
        assert_eq!(disk.list(dir.path()).unwrap(), ["db"]);
        assert_eq!(disk.lost_file().unwrap().cause, Cause::Replaced);
    }
}
