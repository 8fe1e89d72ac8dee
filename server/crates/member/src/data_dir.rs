//! Creates the data directory of a new member, or opens the directory of an existing member.
//!
//! ```text
//! DATA/member/snap/db                     the database
//! DATA/member/snap/<term>-<index>.snap    raft snapshots
//! DATA/member/snap/<index>.snap.db        a database received from a leader
//! DATA/member/index-checkpoint            a cache of the key index
//! DATA/member/client-certificates         the certificates with which clients have connected
//! DATA/member/damaged                     why the member must not start
//! DATA/member/diverged                    why the member must not serve
//! DATA/member/last-reclaim                when space was last reclaimed
//! DATA/member/load                        samples of the load, for sizing
//! DATA/member/origin                      the data from which the log began
//! DATA/member/served-users                when and from where each user was served
//! DATA/member/v2-at-join                  the cluster's keys of the v2 API, until a join has finished
//! DATA/member/v2-consent                  that the operator has agreed to drop such keys
//! DATA/member/v2-skipped                  how far keys of the v2 API need no consent
//! DATA/member/wal/                        the log, or --wal-dir
//! ```
//!
//! All checks run before the directory is modified, apart from the cache, with one exception. A database received from
//! a leader replaces the old database before the checks, because the member cannot start without the received database.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use consensus::{ConfState, ConfigurationChange, Entry, HardState, Index, InitialState, NodeId, SnapshotMark};
use mvcc::{Checkpoint, ChecksumReport, Revision};
use state_machine::{
    Command, CommandError, LogPosition, MemberId, StateMachine, StateMachineSettings, schema, version_numbers,
};
use storage::disk::{Disk, parent_dir};
use storage::{DAMAGE_ADVICE, raft_snapshot};
use storage::{StorageError, Store, wal};

use crate::checkpoint_file::{CheckpointFile, UnusableCheckpoint};
use crate::marker::require_undamaged;
use crate::membership::{rebuild_members, to_snapshot_mark};
use crate::snapshot_db;

/// A smaller database is verified at every start, and gets no checkpoint: reading it takes a fraction of a second.
pub const SMALL_DATABASE_BYTES: u64 = 64 << 20;

/// Why a member cannot start on a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// An I/O error or corrupt data.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The database's content is invalid.
    #[error("cannot use {}: {source}", path.display())]
    Database {
        /// The database file.
        path: PathBuf,
        /// What is wrong.
        source: state_machine::StateMachineError,
    },
    /// The data directory as a whole is unusable.
    #[error("cannot use the data directory {}: {what}", path.display())]
    Unusable {
        /// The directory or file.
        path: PathBuf,
        /// The reason, and what to do about it.
        what: String,
    },
}

impl DataDirError {
    /// Whether the data is invalid or incomplete.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            DataDirError::Storage(error) => error.is_damage(),
            DataDirError::Database { source, .. } => source.is_damage(),
            DataDirError::Unusable { what, .. } => what.contains(DAMAGE_ADVICE),
        }
    }
}

/// The paths in a data directory.
#[derive(Debug, Clone)]
pub struct DataDirPaths {
    /// The directory itself.
    pub data: PathBuf,
    /// The directory of database and raft snapshots.
    pub snap: PathBuf,
    /// The database.
    pub db: PathBuf,
    /// The directory of the log.
    pub wal: PathBuf,
}

impl DataDirPaths {
    /// The paths in the data directory `data`. If `wal_dir` is set, the log is in that directory instead.
    #[must_use]
    pub fn in_dir(data: &Path, wal_dir: Option<&Path>) -> DataDirPaths {
        let member = data.join("member");
        let snap = member.join("snap");
        DataDirPaths {
            data: data.to_owned(),
            db: snap.join("db"),
            snap,
            wal: wal_dir.map_or_else(|| member.join("wal"), Path::to_owned),
        }
    }
}

/// The freshly created data of a new member.
pub struct CreatedDataDir {
    /// The database file.
    pub store: Store,
    /// The state in it.
    pub machine: StateMachine,
    /// The log.
    pub log: wal::Log,
    /// The initial raft state in the log.
    pub initial: InitialState,
}

/// Creates the directories, the database and the log of a new member. If an earlier start was interrupted during this
/// step, an empty database may already exist without a log.
///
/// In a new cluster, the log starts with the entries that add the members. All members write the same `entries`, so
/// these count as committed. A member that joins a running cluster starts with an empty log, which the leader fills.
///
/// # Errors
/// If the disk fails.
pub fn create(
    disk: &Arc<dyn Disk>,
    paths: &DataDirPaths,
    settings: StateMachineSettings,
    metadata: wal::Metadata,
    entries: Vec<Entry>,
    options: wal::Options,
) -> Result<CreatedDataDir, DataDirError> {
    let log_parent = paths.wal.parent();
    let member = paths.data.join("member");
    let dirs = [&paths.data, &member, &paths.snap].map(PathBuf::as_path);
    for dir in dirs.into_iter().chain(log_parent) {
        create_dir_durably(&**disk, dir)?;
    }

    let mut store = open_store(disk, paths)?;
    store.rescan()?;
    let machine = open_machine(&store, None, settings)?;

    // The log comes last, because a directory with a log counts as that of an existing member.
    let hard_state = entries.last().map(|last| HardState {
        term: last.term,
        vote: NodeId(0),
        commit: last.index,
    });
    let entry_records = entries.iter().cloned().map(wal::Record::Entry);
    let records: Vec<wal::Record> = entry_records.chain(hard_state.map(wal::Record::State)).collect();
    let log = wal::Log::create(disk.clone(), &paths.wal, metadata, &records, options)?;

    let initial = InitialState {
        hard_state: hard_state.unwrap_or_default(),
        snapshot: SnapshotMark::default(),
        entries,
    };
    Ok(CreatedDataDir {
        store,
        machine,
        log,
        initial,
    })
}

fn open_store(disk: &Arc<dyn Disk>, paths: &DataDirPaths) -> Result<Store, StorageError> {
    if Store::exists(&**disk, &paths.db)? {
        Store::resume(disk.clone(), &paths.db)
    } else {
        Store::create(disk.clone(), &paths.db)
    }
}

fn open_machine(
    store: &Store,
    checkpoint: Option<Checkpoint>,
    settings: StateMachineSettings,
) -> Result<StateMachine, DataDirError> {
    StateMachine::open_from(store.committed().clone(), checkpoint, settings).map_err(|source| DataDirError::Database {
        path: store.path().to_owned(),
        source,
    })
}

/// The errors from syncing a directory that belongs to another user, or whose file system does not support syncs.
const IGNORED_SYNC_ERRORS: [io::ErrorKind; 2] = [io::ErrorKind::PermissionDenied, io::ErrorKind::InvalidInput];

/// Creates a directory and its parents, unless they exist. The directory entry is synced even if the directory already
/// existed, because the process that created it may have exited before syncing.
///
/// # Errors
/// If the disk fails.
pub fn create_dir_durably(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    let Some(parent) = dir.parent() else {
        return Ok(());
    };

    let existed = disk.exists(dir).map_err(StorageError::io("look for", dir))?;
    if !existed {
        create_dir_durably(disk, parent)?;
        if let Err(error) = disk.create_dir(dir) {
            // Another member on this machine may just have created a parent that both share. A dangling link gives the
            // same error, but does not exist.
            let was_created = error.kind() == io::ErrorKind::AlreadyExists && disk.exists(dir).unwrap_or(false);
            if !was_created {
                return Err(StorageError::io("create", dir)(error));
            }
        }
    }

    let parent = parent_dir(dir);
    match disk.sync_dir(parent) {
        // If this user cannot read the parent directory, or the parent cannot be synced at all, then no earlier start
        // of this member created the directory, so no sync is outstanding.
        Err(error) if existed && IGNORED_SYNC_ERRORS.contains(&error.kind()) => Ok(()),
        synced => synced.map_err(StorageError::io("sync", parent)),
    }
}

/// A startup event to report to the operator.
#[derive(Debug)]
pub enum StartupNotice<'n> {
    /// A raft snapshot was skipped.
    UnreadableSnapshot {
        /// The snapshot's file.
        path: &'n Path,
        /// Why the file cannot be read.
        reason: &'n str,
    },
    /// The database received from a leader is in use now.
    AdoptedSnapshotDb(wal::Index),
    /// The database's members differed from the log's and were corrected.
    CorrectedMembers,
    /// The index checkpoint was removed, and the whole database is read next.
    DiscardedCheckpoint(&'n UnusableCheckpoint),
}

/// The recovered data of an existing member.
pub struct RecoveredDataDir {
    /// The database file.
    pub store: Store,
    /// The state in it.
    pub machine: StateMachine,
    /// The revision of the index checkpoint from which that state was loaded.
    pub checkpoint: Option<Revision>,
    /// The last raft snapshot, with the configuration at its index.
    pub snapshot: SnapshotMark,
    /// The log after the snapshot, not modified yet.
    pub log: wal::LockedLog,
    /// The data of that snapshot, which is etcd's v2 store.
    pub v2_tree: Bytes,
}

impl RecoveredDataDir {
    /// See [`StateMachine::verify_loaded`].
    ///
    /// # Errors
    /// If the member must not serve this state, or the database cannot be read.
    pub fn verify_loaded(&self) -> Result<ChecksumReport, DataDirError> {
        self.machine.verify_loaded().map_err(|source| DataDirError::Database {
            path: self.store.path().to_owned(),
            source,
        })
    }

    /// The initial state for consensus.
    #[must_use]
    pub fn initial(&self) -> InitialState {
        let recovered = self.log.recovered();
        let mut hard_state = recovered.hard_state;
        // The stored commit index can be lower; see `wal::valid_snapshots_from`.
        hard_state.commit = hard_state.commit.max(self.snapshot.index);
        InitialState {
            hard_state,
            snapshot: self.snapshot.clone(),
            entries: recovered.entries.clone(),
        }
    }
}

/// Opens the state and the log of a member, and checks that they belong together. `supported` is the newest storage
/// version that this binary can read.
pub fn reopen(
    disk: &Arc<dyn Disk>,
    paths: &DataDirPaths,
    settings: StateMachineSettings,
    supported: &str,
    mut notify: impl FnMut(&StartupNotice<'_>),
) -> Result<RecoveredDataDir, DataDirError> {
    require_undamaged(&**disk, &paths.data)?;

    // 1. Find the start of the log.
    let (raft_snapshot, start) = newest_snapshot(&**disk, paths, &mut notify)?;
    let snapshot = to_snapshot_mark(raft_snapshot.as_ref());

    // 2. Read the log without changing anything.
    let log = wal::Log::read(disk.clone(), &paths.wal, start)?;
    let recovered = log.recovered();

    // 3. Open the database. If a leader's database was received with that snapshot and the member stopped before using
    // it, first replace the member's database with the received database.
    let adopted = snapshot_db::adopt(&**disk, paths, start.index)?;
    if adopted {
        notify(&StartupNotice::AdoptedSnapshotDb(start.index));
    }
    if !Store::exists(&**disk, &paths.db)? {
        // Only a log that is complete from its first entry can rebuild the database.
        if start.index > Index(0) {
            return Err(DataDirError::Unusable {
                path: paths.db.clone(),
                what: format!(
                    "the database is missing or empty, and the log starts at entry {}; {DAMAGE_ADVICE}",
                    start.index.0
                ),
            });
        }
        create_dir_durably(&**disk, &paths.snap)?;
    }
    let mut store = open_store(disk, paths)?;

    // 4. Load the state. Without a usable checkpoint of the key index, this reads the whole database.
    let file = CheckpointFile::in_dir(disk, &paths.data);
    let loaded_index = file.load(&store).unwrap_or_else(|why| {
        notify(&StartupNotice::DiscardedCheckpoint(&why));
        None
    });
    if loaded_index.is_none() {
        file.discard();
        store.rescan()?;
    }
    let checkpoint = loaded_index.as_ref().map(Checkpoint::revision);
    let mut machine = open_machine(&store, loaded_index, settings)?;

    // 5. Refuse data that is too new, does not belong together, or is damaged.
    let own_id = recovered.metadata.node_id;
    check_storage_version(paths, &store, &machine, supported)?;
    check_db_matches_wal(paths, &machine, own_id, &snapshot, recovered)?;
    verify_if_small(&store, &machine)?;
    check_entries_decode(paths, machine.applied(), &recovered.entries)?;

    // 6. Take from the log what the database may lack or have wrong: the term of its last entry, and the members.
    recover_applied_term(paths, &mut machine, &snapshot, &recovered.entries)?;
    let v2_tree = raft_snapshot.map(|snapshot| snapshot.data).unwrap_or_default();
    let applied = Index(machine.applied().index);
    let applied_entries = recovered.entries.iter().take_while(|entry| entry.index <= applied);
    if rebuild_members(&mut machine, &snapshot.conf_state, &v2_tree, applied_entries) {
        notify(&StartupNotice::CorrectedMembers);
    }
    if let Some(position) = log_end_if_behind_db(&snapshot, &recovered.entries, applied) {
        machine.start_at(position);
    }

    Ok(RecoveredDataDir {
        store,
        machine,
        checkpoint,
        snapshot,
        log,
        v2_tree,
    })
}

/// The newest snapshot that has both a record in the log and a file, and the point after which the log is needed.
pub(crate) fn newest_snapshot(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    mut notify: impl FnMut(&StartupNotice<'_>),
) -> Result<(Option<raft_snapshot::RaftSnapshot>, wal::SnapshotPoint), StorageError> {
    let snapshots = raft_snapshot::list(disk, &paths.snap)?;
    let oldest = snapshots.first().map_or(Index(0), |name| name.index);
    let marks = wal::valid_snapshots_from(disk, &paths.wal, oldest)?;
    let loaded = raft_snapshot::load_newest(disk, &paths.snap, &marks)?;
    for (path, reason) in &loaded.unreadable {
        notify(&StartupNotice::UnreadableSnapshot { path, reason });
    }
    let SnapshotMark { index, term, .. } = to_snapshot_mark(loaded.snapshot.as_ref());
    Ok((loaded.snapshot, wal::SnapshotPoint { index, term }))
}

/// Checks the order of all pages and the sequence of all records, if that does not delay the start noticeably.
fn verify_if_small(store: &Store, machine: &StateMachine) -> Result<(), DataDirError> {
    if store.committed().size_in_use() >= SMALL_DATABASE_BYTES {
        return Ok(());
    }

    storage::check_tree(store.committed())?;
    machine
        .view()
        .check_history()
        .map_err(|source| DataDirError::Database {
            path: store.path().to_owned(),
            source: source.into(),
        })?;
    store.committed().release_resident_pages();
    Ok(())
}

/// Refuses data of a later storage version, because the data may contain records that this version does not know and
/// would ignore.
fn check_storage_version(
    paths: &DataDirPaths,
    store: &Store,
    machine: &StateMachine,
    supported: &str,
) -> Result<(), DataDirError> {
    let supported_version = version_numbers(supported);
    let stored = match store.committed().bucket(schema::META)? {
        Some(meta) => meta.get(schema::STORAGE_VERSION)?,
        None => None,
    };
    let storage_version = stored.as_deref().and_then(|bytes| std::str::from_utf8(bytes).ok());

    // Data of a version before 3.6 has no storage version, so the cluster version counts too.
    let members = machine.members();
    let newest = [storage_version, members.version()]
        .into_iter()
        .flatten()
        .max_by_key(|text| version_numbers(text));

    match newest {
        Some(newest) if version_numbers(newest) > supported_version => Err(DataDirError::Unusable {
            path: paths.data.clone(),
            what: format!(
                "its version is {newest}, but this program supports versions up to {supported}; start it with \
                 the program that was used last, or use that one to downgrade the cluster first \
                 (etcdctl downgrade enable)"
            ),
        }),
        _ => Ok(()),
    }
}

/// Refuses a database and a log that belong to different members, or that have a gap between them.
fn check_db_matches_wal(
    paths: &DataDirPaths,
    machine: &StateMachine,
    own_id: NodeId,
    snapshot: &SnapshotMark,
    recovered: &wal::Recovered,
) -> Result<(), DataDirError> {
    let refused = |what: String| {
        Err(DataDirError::Unusable {
            path: paths.data.clone(),
            what,
        })
    };
    let members = machine.members();
    let applied = Index(machine.applied().index);

    // The members in the raft snapshot also count as known, because they may be more current than the members in the
    // database: see `rebuild_members`.
    let ConfState { voters, learners, .. } = &snapshot.conf_state;
    let member_id = MemberId(own_id.0);
    let is_in_database = members.get(member_id).is_some() || members.is_removed(member_id);
    let is_in_snapshot = voters.contains(&own_id) || learners.contains(&own_id);
    let added_at = member_added_index(own_id, snapshot, &recovered.entries);
    let is_addition_applied = applied > Index(0) && added_at.is_some_and(|index| index <= applied);
    if is_addition_applied && !is_in_database && !is_in_snapshot {
        return refused(format!(
            "the log in {} belongs to member {}, which is unknown to the database {}; \
             they belong to different clusters, so put the matching ones together",
            paths.wal.display(),
            member_id,
            paths.db.display()
        ));
    }

    // The log cannot supply the entries between the database and the snapshot.
    if applied < snapshot.index {
        return refused(format!(
            "failed to find database snapshot file (snap: snapshot file doesn't exist): the database holds entries \
             up to {applied}, but the log starts after snapshot {}; {DAMAGE_ADVICE}",
            snapshot.index.0
        ));
    }

    // A database that came with a leader's snapshot may be ahead of the log: see `StateMachine::start_at`. That is
    // accepted only if there is another voter, because a single member would never receive the missing entries.
    let last = recovered.entries.last().map_or(snapshot.index, |entry| entry.index);
    let has_other_voter = voters.iter().any(|voter| *voter != own_id);
    let can_catch_up = recovered.entries.is_empty() && has_other_voter;
    if applied > last && !can_catch_up {
        return refused(format!(
            "the database holds entries up to {applied}, but the log ends at {last} \
             (etcd says: adjusted commit index is ahead of the last WAL entry); \
             the log has lost entries: {DAMAGE_ADVICE}"
        ));
    }
    Ok(())
}

/// The index at which the log ends, if the database is ahead of the log.
fn log_end_if_behind_db(snapshot: &SnapshotMark, entries: &[wal::Entry], applied: Index) -> Option<LogPosition> {
    let (index, term) = match entries.last() {
        Some(last) => (last.index, last.term),
        None => (snapshot.index, snapshot.term),
    };
    (applied > index).then_some(LogPosition {
        index: index.0,
        term: term.0,
    })
}

/// Recovers the term of the last applied entry. etcd before 3.5 does not store that term, but the next raft snapshot
/// needs it.
fn recover_applied_term(
    paths: &DataDirPaths,
    machine: &mut StateMachine,
    snapshot: &SnapshotMark,
    entries: &[wal::Entry],
) -> Result<(), DataDirError> {
    let index = machine.applied().index;
    let applied_entry = entries.iter().find(|entry| entry.index.0 == index);
    let term = match applied_entry {
        Some(entry) => entry.term.0,
        None if snapshot.index.0 == index => snapshot.term.0,
        None => return Ok(()),
    };

    machine
        .set_applied(LogPosition { index, term })
        .map_err(|source| DataDirError::Database {
            path: paths.db.clone(),
            source,
        })
}

/// The index at which the log adds this member to the cluster. A member that has joined may so far have applied only
/// earlier entries, and its database then does not list it yet.
fn member_added_index(own_id: NodeId, snapshot: &SnapshotMark, entries: &[wal::Entry]) -> Option<Index> {
    let ConfState { voters, learners, .. } = &snapshot.conf_state;
    if voters.contains(&own_id) || learners.contains(&own_id) {
        return Some(snapshot.index);
    }

    let names_this_member = |entry: &&wal::Entry| {
        entry.kind == wal::EntryKind::ConfChange
            && ConfigurationChange::decode(&entry.data).is_ok_and(|change| change.node_id == own_id)
    };
    entries.iter().find(names_this_member).map(|entry| entry.index)
}

/// Refuses a log with entries that this version cannot decode, because no entry may be skipped.
fn check_entries_decode(
    paths: &DataDirPaths,
    applied: LogPosition,
    entries: &[wal::Entry],
) -> Result<(), DataDirError> {
    let refused = |index: wal::Index, error: CommandError| DataDirError::Unusable {
        path: paths.data.clone(),
        what: format!("entry {} of the log: {error}", index.0),
    };

    for entry in entries {
        let decoded = match entry.kind {
            wal::EntryKind::Normal if entry.index.0 <= applied.index => Ok(()),
            wal::EntryKind::Normal => Command::decode(&entry.data).map(drop),
            wal::EntryKind::ConfChange => ConfigurationChange::decode(&entry.data)
                .map(drop)
                .map_err(|error| CommandError::Malformed(error.to_string())),
            wal::EntryKind::ConfChangeV2 => Err(CommandError::Unsupported("configuration change V2")),
        };
        decoded.map_err(|error| refused(entry.index, error))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use storage::disk::real::RealDisk;
    use storage::disk::simulated::SimulatedDisk;

    use super::*;

    #[test]
    fn existing_dir_works_if_parent_cannot_be_synced() {
        let above = Path::new("/proc");
        let kind = RealDisk.sync_dir(above).unwrap_err().kind();
        assert!(IGNORED_SYNC_ERRORS.contains(&kind), "{kind:?}");
        create_dir_durably(&RealDisk, &above.join("self")).unwrap();
        assert!(create_dir_durably(&RealDisk, &above.join("new")).is_err());
    }

    #[test]
    fn members_create_their_common_parents_at_the_same_time() {
        let common: PathBuf = std::iter::once("/").chain(["level"; 20]).collect();
        for _ in 0..50 {
            let disk = SimulatedDisk::new();
            let start = std::sync::Barrier::new(3);
            std::thread::scope(|scope| {
                for name in ["m1", "m2", "m3"] {
                    let (disk, start, dir) = (&disk, &start, common.join(name));
                    scope.spawn(move || {
                        start.wait();
                        create_dir_durably(disk, &dir).unwrap();
                        assert!(disk.exists(&dir).unwrap());
                    });
                }
            });
        }
    }
}
