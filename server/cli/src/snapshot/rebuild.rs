//! Restores a data directory from a backup. The directory is built under a temporary name, and renamed when it is
//! complete.
//!
//! ```text
//! DATA.restoring/member/snap/db                    the backup, with new members
//! DATA.restoring/member/snap/<term>-<index>.snap   the members as raft and etcd 3.5 read them
//! DATA.restoring/member/wal/                       the log: one entry for each member
//! ```
//!
//! A separate log directory is renamed last. A server refuses to start from a database without its log, but with only a
//! log it would start with an empty store.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_server::config::identity::NodeIdentity;
use holdfast_server::console::print_error;
use holdfast_server::for_tools::bootstrap_entries;
use member::{DataDirPaths, create_dir_durably};
use mvcc::Revision;
use state_machine::{AuthRecords, NewCluster, StateMachine};
use storage::disk::{Disk, OpenMode, parent_dir};
use storage::raft_snapshot::RaftSnapshot;
use storage::wal::{self, HardState, Index, NodeId, Record, Term};
use storage::{Committed, StorageError, Store, open_read_only, without_advice};

use super::file::{ADVICE, SnapshotFile, with_suffix};
use crate::{CommandError, READ_ONLY_SETTINGS};

/// Suffix that the directory's name has until the restore is complete.
const SUFFIX: &str = ".restoring";
/// Name of the temporary directory inside an existing target.
const INNER_STAGING_NAME: &str = "restoring";
/// Maximum revision after a bump; leaves enough revisions for later writes.
const REVISION_MAX: i64 = i64::MAX / 2;

/// What to restore, and where.
pub(super) struct RestorePlan {
    pub(super) snapshot: PathBuf,
    pub(super) hash_check: HashCheck,
    /// Whether the caller has verified the backup's content, which is then only compared with its hash.
    pub(super) is_verified: bool,
    pub(super) data_dir: PathBuf,
    pub(super) wal_dir: Option<PathBuf>,
    pub(super) identity: NodeIdentity,
    pub(super) cluster: NewCluster,
    pub(super) bump: Option<RevisionBump>,
    /// They replace the users and roles of the backup.
    pub(super) users: Option<AuthRecords>,
}

/// Whether a backup must end with a hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashCheck {
    /// The hash is required.
    Required,
    /// The hash is optional: a database copied from a data directory has none.
    Skipped,
}

/// A request to raise the revision and to mark all earlier revisions as compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RevisionBump {
    /// The number to add to the revision.
    pub(super) amount: u64,
}

/// Restores the data directory and returns its current revision.
///
/// # Errors
/// After an error, no directory has its final name, and the temporary files are removed. If the cleanup fails or the
/// machine crashes, the next attempt removes the temporary files.
pub(super) fn rebuild(disk: &Arc<dyn Disk>, plan: &RestorePlan) -> Result<Revision, CommandError> {
    // 1. Validate everything before the first write.
    let targets = TargetDirs::new(&**disk, plan)?;
    targets.check_empty(&**disk)?;
    let snapshot = SnapshotFile::open(&**disk, &plan.snapshot)?;
    let revision = check_snapshot(&**disk, plan, &snapshot)?;

    // 2. Restore everything under temporary names.
    let store = targets
        .clear(&**disk)
        .map_err(CommandError::from)
        .and_then(|()| restore_to_staging(disk, plan, &targets, &snapshot, revision))
        .inspect_err(|_| {
            // Ignore a cleanup error and report the original error. The next attempt removes any remaining files.
            let _ = targets.clear(&**disk);
        })?;

    // 3. Rename the directories. The data directory comes first, because a server refuses to start
    //    while the log is missing, but would start with an empty store if only the log existed.
    if let Err(error) = targets.data.rename_into_place(&**disk) {
        let _ = targets.clear(&**disk);
        return Err(error.into());
    }
    if let Some(wal) = &targets.wal {
        wal.rename_into_place(&**disk).map_err(|error| {
            CommandError::from(error).with_advice(&format!(
                "{} was created without its log; remove it before the next attempt",
                targets.data.dir.display()
            ))
        })?;
    }
    drop(store);
    Ok(revision)
}

/// A directory to create.
struct TargetDir {
    dir: PathBuf,
    /// The temporary directory for the content.
    staging: PathBuf,
    /// Whether the target already exists as an empty directory. An existing directory may be a mount point, which a
    /// rename cannot replace, so the content is created inside the directory.
    exists: bool,
}

impl TargetDir {
    fn new(disk: &dyn Disk, flag: &str, path: &Path) -> Result<TargetDir, CommandError> {
        // Drop a trailing slash.
        let dir: PathBuf = path.components().collect();
        if dir.file_name().is_none() {
            return Err(CommandError::usage(format!(
                "--{flag}={}: expected a path that ends in a directory name",
                dir.display()
            )));
        }
        let exists = disk.exists(&dir).map_err(StorageError::io("look for", &dir))?;
        Ok(TargetDir {
            staging: if exists {
                dir.join(INNER_STAGING_NAME)
            } else {
                with_suffix(&dir, SUFFIX)
            },
            dir,
            exists,
        })
    }

    /// Moves the complete content to its final place.
    fn rename_into_place(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        let rename = |from: &Path, to: &Path| disk.rename(from, to).map_err(StorageError::io("rename", from));
        if !self.exists {
            rename(&self.staging, &self.dir)?;
            let parent = parent_dir(&self.dir);
            return disk.sync_dir(parent).map_err(StorageError::io("sync", parent));
        }
        let names = disk
            .list(&self.staging)
            .map_err(StorageError::io("list", &self.staging))?;
        for name in names {
            rename(&self.staging.join(&name), &self.dir.join(&name))?;
        }
        let dir = &self.dir;
        disk.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
        disk.remove_dir(&self.staging)
            .map_err(StorageError::io("remove", &self.staging))?;
        disk.sync_dir(dir).map_err(StorageError::io("sync", dir))
    }
}

struct TargetDirs {
    data: TargetDir,
    /// The directory of the log, if it is separate.
    wal: Option<TargetDir>,
}

impl TargetDirs {
    fn new(disk: &dyn Disk, plan: &RestorePlan) -> Result<TargetDirs, CommandError> {
        let wal = plan.wal_dir.as_deref();
        Ok(TargetDirs {
            data: TargetDir::new(disk, "data-dir", &plan.data_dir)?,
            wal: wal.map(|wal| TargetDir::new(disk, "wal-dir", wal)).transpose()?,
        })
    }

    fn all(&self) -> impl Iterator<Item = &TargetDir> {
        [&self.data].into_iter().chain(&self.wal)
    }

    /// Rejects targets that are not empty.
    fn check_empty(&self, disk: &dyn Disk) -> Result<(), CommandError> {
        for target in self.all().filter(|target| target.exists) {
            let path = &target.dir;
            let listed = disk.list(path).map_err(StorageError::io("list", path))?;
            // Ignore files left by an earlier attempt, and the `lost+found` directory of a new file system.
            let is_ignored = |name: &str| name.starts_with(INNER_STAGING_NAME) || name == "lost+found";
            if let Some(first) = listed.iter().find(|name| !is_ignored(name)) {
                return Err(CommandError::environment(format!(
                    "{} is not empty: it contains {first}; nothing was changed; move it away, or \
                     restore into another directory",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Removes the temporary files of this or an earlier attempt.
    fn clear(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        for TargetDir { staging, .. } in self.all() {
            // The log uses a further temporary name while it is being created, so remove that path too.
            for path in [staging.to_owned(), with_suffix(staging, ".tmp")] {
                if disk.exists(&path).map_err(StorageError::io("look for", &path))? {
                    disk.remove_dir(&path).map_err(StorageError::io("remove", &path))?;
                }
            }
        }
        Ok(())
    }

    /// The temporary paths.
    fn paths(&self) -> DataDirPaths {
        let wal = self.wal.as_ref().map(|wal| wal.staging.as_path());
        DataDirPaths::in_dir(&self.data.staging, wal)
    }
}

/// Verifies the whole backup: its hash, its pages, and everything that is read at startup. Returns the first revision
/// of the new cluster.
fn check_snapshot(disk: &dyn Disk, plan: &RestorePlan, snapshot: &SnapshotFile) -> Result<Revision, CommandError> {
    let backup = if plan.is_verified {
        Backup::read_verified(disk, &plan.snapshot, snapshot)?
    } else {
        Backup::read(disk, &plan.snapshot, snapshot, plan.hash_check)?
    };
    let Some(RevisionBump { amount }) = plan.bump else {
        return Ok(backup.revision);
    };
    let last = mvcc::last_record_revision(&backup.committed)?.0;
    let bumped = i64::try_from(amount).ok().and_then(|amount| last.checked_add(amount));
    match bumped.filter(|bumped| *bumped <= REVISION_MAX) {
        Some(bumped) => Ok(Revision(bumped)),
        None => Err(CommandError::usage(format!(
            "--bump-revision={amount}: the backup ends at revision {last}, and the maximum is \
             {REVISION_MAX}; use a smaller number"
        ))),
    }
}

/// A verified backup.
struct Backup {
    committed: Committed,
    /// The backup's current revision; after [`Backup::read_verified`], that of its last record.
    revision: Revision,
}

impl Backup {
    /// The hash shows that the file has not changed since its verification.
    fn read_verified(disk: &dyn Disk, path: &Path, snapshot: &SnapshotFile) -> Result<Backup, CommandError> {
        snapshot.check_hash()?;
        let (committed, _lock) = open_read_only(disk, path)?;
        let revision = mvcc::last_record_revision(&committed)?;
        Ok(Backup { committed, revision })
    }

    fn read(
        disk: &dyn Disk,
        path: &Path,
        snapshot: &SnapshotFile,
        hash_check: HashCheck,
    ) -> Result<Backup, CommandError> {
        if hash_check == HashCheck::Required {
            snapshot.check_hash()?;
        }
        let unusable = |error: StorageError| CommandError::from(error).with_advice(ADVICE);
        let (committed, _lock) = open_read_only(disk, path).map_err(unusable)?;
        if committed.size() > snapshot.database_bytes() {
            let what = format!(
                "it has only {} bytes of {}",
                snapshot.database_bytes(),
                committed.size()
            );
            return Err(unusable(StorageError::damaged(path, what)));
        }
        storage::check(&committed).map_err(unusable)?;
        let machine = StateMachine::open(committed.clone(), READ_ONLY_SETTINGS).map_err(|error| {
            let path = path.display();
            CommandError::data(format!("{path} is damaged: {error}"))
        })?;
        let describe = |damage: &str| format!("{} is damaged: {}", path.display(), without_advice(damage));
        let tolerated = match machine.verify_loaded() {
            Ok(report) => report.problem(),
            Err(error) if hash_check == HashCheck::Skipped => Some(error.to_string()),
            Err(error) => {
                let advice = "use another backup; if there is none, add --skip-hash-check to restore it as it is";
                return Err(CommandError::data(describe(&error.to_string())).with_advice(advice));
            }
        };
        if let Some(damage) = tolerated {
            print_error(&format!("warning: {}", describe(&damage)));
        }
        let revision = machine.view().revision();
        Ok(Backup { committed, revision })
    }
}

/// Verifies a backup in the same way as a restore; returns its revision.
///
/// # Errors
/// Fails if no member could start from the backup.
pub fn check_backup(disk: &dyn Disk, path: &Path, hash_check: HashCheck) -> Result<Revision, CommandError> {
    let snapshot = SnapshotFile::open(disk, path)?;
    Backup::read(disk, path, &snapshot, hash_check).map(|backup| backup.revision)
}

/// Restores and syncs everything under the temporary names. The database stays locked until the returned store is
/// dropped.
fn restore_to_staging(
    disk: &Arc<dyn Disk>,
    plan: &RestorePlan,
    targets: &TargetDirs,
    snapshot: &SnapshotFile,
    revision: Revision,
) -> Result<Store, CommandError> {
    let paths = targets.paths();
    let cluster = &plan.cluster;
    let member_dir = paths.data.join("member");

    // 1. The database.
    for dir in [&paths.data, &member_dir, &paths.snap] {
        create_dir_durably(&**disk, dir)?;
    }
    copy_database(&**disk, snapshot, &paths.db)?;
    let mut store = Store::open(disk.clone(), &paths.db)?;
    let mut batch = cluster.changes(store.committed())?;
    if plan.bump.is_some() {
        mvcc::bump_revision(revision, &mut batch);
    }
    if let Some(users) = &plan.users {
        users.replace_in(store.committed(), &mut batch)?;
    }
    store.commit(batch)?;

    // 2. The raft snapshot.
    let voters = cluster.members().iter().map(|member| NodeId(member.id.0));
    let position = cluster.position();
    let raft = RaftSnapshot {
        index: Index(position.index),
        term: Term(position.term),
        conf_state: wal::ConfState {
            voters: voters.collect(),
            ..wal::ConfState::default()
        },
        data: cluster.v2_tree(),
    };
    raft.save(&**disk, &paths.snap)?;

    // 3. The log.
    create_log(&**disk, plan, &raft, &paths.wal)?;
    for dir in [&paths.snap, &member_dir, &paths.data] {
        disk.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    }
    Ok(store)
}

pub(super) fn copy_database(disk: &dyn Disk, snapshot: &SnapshotFile, path: &Path) -> Result<(), StorageError> {
    let file = disk
        .open(path, OpenMode::Create)
        .map_err(StorageError::io("create", path))?;
    snapshot.read(|offset, chunk| file.write_at(chunk, offset).map_err(StorageError::io("write", path)))?;
    file.sync().map_err(StorageError::io("sync", path))
}

/// Creates the log. It starts with one entry for each member, all covered by the raft snapshot.
fn create_log(disk: &dyn Disk, plan: &RestorePlan, raft: &RaftSnapshot, path: &Path) -> Result<(), StorageError> {
    create_dir_durably(disk, parent_dir(path))?;
    let members = plan.cluster.members();
    let entries = bootstrap_entries(members.to_vec());
    let state = HardState {
        term: raft.term,
        vote: members.first().map_or(NodeId(0), |member| NodeId(member.id.0)),
        commit: raft.index,
    };
    let records: Vec<Record> = entries
        .iter()
        .map(|entry| Record::Entry(entry.clone()))
        .chain([Record::State(state), Record::Snapshot(raft.mark())])
        .collect();
    let metadata = wal::Metadata {
        node_id: NodeId(plan.identity.member.0),
        cluster_id: plan.identity.cluster,
    };
    wal::Log::create_files(disk, path, metadata, &records, wal::Options::default())
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};
    use state_machine::{Member, MemberId};
    use storage::disk::File;
    use storage::disk::simulated::{PowerLoss, SimulatedDisk};

    use super::*;
    use crate::check;
    use holdfast_server::config::identity::ClusterId;

    const BACKUP: &str = "/backup";
    const DATA: &str = "/data";
    const WAL: &str = "/logs/wal";

    /// A disk with a backup of a few keys, some in overflow pages, and a directory for logs.
    fn disk_with_backup() -> SimulatedDisk {
        let disk = SimulatedDisk::new();
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let path = Path::new("/db");
        let mut store = Store::create(shared.clone(), path).unwrap();
        let mut machine = StateMachine::open(store.committed().clone(), READ_ONLY_SETTINGS).unwrap();
        for number in 0..20_u8 {
            let mut change = machine.store().write_txn();
            change.put(&[b'k', number], &vec![number; 700], None);
            change.finish();
        }
        store.commit(machine.take_batch()).unwrap();
        let mut copy = storage::BackupReader::new(store.committed()).unwrap();
        let mut backup = Vec::new();
        while let chunk = copy.read(1 << 20).unwrap()
            && !chunk.is_empty()
        {
            backup.extend_from_slice(&chunk);
        }
        backup.extend_from_slice(&Sha256::digest(&backup));
        let file = disk.open(Path::new(BACKUP), OpenMode::Create).unwrap();
        file.write_at(&backup, 0).unwrap();
        file.sync().unwrap();
        disk.create_dir(Path::new("/logs")).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        disk
    }

    fn plan(wal_dir: Option<&str>) -> RestorePlan {
        let member = Member {
            id: MemberId(7),
            peer_urls: vec!["http://a:1".to_owned()],
            learner: false,
            name: "a".to_owned(),
            client_urls: Vec::new(),
        };
        RestorePlan {
            is_verified: false,
            users: None,
            snapshot: BACKUP.into(),
            hash_check: HashCheck::Required,
            data_dir: DATA.into(),
            wal_dir: wal_dir.map(PathBuf::from),
            identity: NodeIdentity {
                cluster: ClusterId(9),
                member: member.id,
            },
            cluster: NewCluster::new(vec![member]),
            bump: Some(RevisionBump { amount: 1_000 }),
        }
    }

    fn rebuild_on(disk: &SimulatedDisk, plan: &RestorePlan) -> Result<Revision, CommandError> {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        rebuild(&disk, plan)
    }

    fn check_complete(disk: &SimulatedDisk, wal_dir: Option<&str>) {
        let paths = DataDirPaths::in_dir(Path::new(DATA), wal_dir.map(Path::new));
        check::check(disk, &paths).unwrap();
    }

    /// Restores `plan` to a disk from `new_disk`, and cuts the power at each disk call in turn, until the restore
    /// succeeds. Calls `check` with the disk after the crash, whether the restore succeeded, and a name of the case.
    /// Returns the number of attempts.
    fn crash_at_every_call(
        plan: &RestorePlan,
        new_disk: impl Fn() -> SimulatedDisk,
        check: impl Fn(&SimulatedDisk, bool, &str),
    ) -> u64 {
        let mut call = 0;
        loop {
            call += 1;
            let disk = new_disk();
            disk.stop_at(disk.calls() + call);
            let done = rebuild_on(&disk, plan).is_ok();
            for loss in (0..5).map(PowerLoss::Random) {
                check(&disk.crash(loss), done, &format!("call {call}, {loss:?}"));
            }
            if done {
                return call;
            }
        }
    }

    fn exists(disk: &SimulatedDisk, path: &str) -> bool {
        disk.exists(Path::new(path)).unwrap()
    }

    #[test]
    fn restore_is_atomic_and_retryable_after_any_crash() {
        let plan = plan(None);
        let calls = crash_at_every_call(&plan, disk_with_backup, |found, done, case| {
            if !exists(found, DATA) {
                assert!(!done, "{case}");
                assert_eq!(rebuild_on(found, &plan).unwrap(), Revision(1_021));
            }
            check_complete(found, None);
            let names = found.list(Path::new("/")).unwrap();
            assert_eq!(names, ["backup", "data", "db", "logs"], "{case}");
        });
        assert!(calls > 20);
    }

    /// The existing empty directory could be a mounted volume, for example.
    #[test]
    fn existing_empty_dir_is_filled_in_place() {
        let new_disk = || {
            let disk = disk_with_backup();
            for dir in [DATA, "/data/lost+found", WAL] {
                disk.create_dir(Path::new(dir)).unwrap();
            }
            for dir in ["/", DATA, "/logs"] {
                disk.sync_dir(Path::new(dir)).unwrap();
            }
            disk
        };
        for wal_dir in [None, Some(WAL)] {
            let plan = plan(wal_dir);
            crash_at_every_call(&plan, new_disk, |found, done, case| {
                let list = |dir: &str| found.list(Path::new(dir)).unwrap();
                let has_log = wal_dir.is_none() || list(WAL).iter().any(|it| it.ends_with(".wal"));
                match (exists(found, "/data/member"), has_log) {
                    (true, true) => check_complete(found, wal_dir),
                    (true, false) => assert!(!done, "{case}"),
                    (false, _) => {
                        assert!(!done, "{case}");
                        rebuild_on(found, &plan).unwrap();
                        check_complete(found, wal_dir);
                    }
                }
                if done {
                    assert_eq!(list(DATA), ["lost+found", "member"]);
                }
            });
        }
    }

    #[test]
    fn separate_wal_dir_never_appears_before_data_dir() {
        let plan = plan(Some(WAL));
        crash_at_every_call(&plan, disk_with_backup, |found, done, case| {
            match (exists(found, DATA), exists(found, WAL)) {
                (true, true) => check_complete(found, Some(WAL)),
                (false, false) => drop(rebuild_on(found, &plan).unwrap()),
                // The log must never appear before the data directory, because a server would then start with an empty
                // store.
                (data, _) => assert!(data && !done, "{case}"),
            }
        });
    }

    #[test]
    fn damaged_backup_is_rejected_without_writes() {
        let check = |damage: &dyn Fn(&dyn File, u64), expected: &str| {
            let disk = disk_with_backup();
            let file = disk.open(Path::new(BACKUP), OpenMode::Write).unwrap();
            damage(&*file, file.size().unwrap());
            drop(file);
            let calls = disk.calls();
            let failure = rebuild_on(&disk, &plan(None)).unwrap_err().to_string();
            assert!(failure.contains(expected), "{failure}");
            assert_eq!(disk.calls(), calls, "{failure}");
        };
        let damaged = "/backup is damaged or truncated: its SHA-256 is ";
        check(&|file, size| file.set_size(size - 512).unwrap(), damaged);
        check(&|file, size| file.write_at(b"x", size - 1).unwrap(), damaged);
        check(&|file, _| file.write_at(b"x", 10_000).unwrap(), damaged);
        let cut = "/backup has no hash at its end: ";
        check(&|file, size| file.set_size(size - 1).unwrap(), cut);
        check(&|file, size| file.set_size(size - 32).unwrap(), cut);
        check(&|file, _| file.set_size(0).unwrap(), "/backup is an empty file");
    }

    #[test]
    fn skip_hash_check_still_verifies_database_pages() {
        let check = |size: u64, expected: Option<&str>| {
            let disk = disk_with_backup();
            let file = disk.open(Path::new(BACKUP), OpenMode::Write).unwrap();
            let whole = file.size().unwrap();
            file.set_size(whole.min(size)).unwrap();
            let plan = RestorePlan {
                hash_check: HashCheck::Skipped,
                ..plan(None)
            };
            match (rebuild_on(&disk, &plan), expected) {
                (Ok(_), None) => check_complete(&disk, None),
                (Err(failure), Some(expected)) => {
                    let text = failure.to_string();
                    assert!(text.starts_with(expected), "{text}");
                    assert!(!exists(&disk, DATA));
                }
                (result, _) => panic!("{size} bytes: {result:?}"),
            }
        };
        check(u64::MAX, None);
        check(4 * 4096, Some("/backup is damaged: its meta page names "));
        check(1, Some("/backup is damaged: neither of its two meta pages is valid"));
    }

    #[test]
    fn non_empty_data_dir_is_not_overwritten() {
        let disk = disk_with_backup();
        disk.create_dir(Path::new(DATA)).unwrap();
        rebuild_on(&disk, &plan(None)).unwrap();
        let calls = disk.calls();
        let failure = rebuild_on(&disk, &plan(None)).unwrap_err().to_string();
        assert!(
            failure.starts_with("/data is not empty: it contains member"),
            "{failure}"
        );
        assert_eq!(disk.calls(), calls);
    }
}
