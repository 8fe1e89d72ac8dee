//! `holdfast snapshot export`: saves all that a member without a quorum has, for `provision recover`.
//!
//! The result includes the entries that the member has logged, but does not know to be committed. A leader acknowledges
//! a write before it tells the followers about the commit, so the last acknowledged writes are among them. The client of
//! any other such entry got no response, and has to expect either outcome. The member would commit the same entries if
//! it won an election.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consensus::{Entry, Index};
use holdfast_server::config::ETCD_VERSION;
use member::{DataDirError, DataDirPaths, RecoveredDataDir, require_undamaged};
use serde_json::json;
use state_machine::{LogPosition, StateMachine};
use storage::disk::Disk;
use storage::disk::real::RealDisk;
use storage::{StorageError, Store, open_read_only, wal};

use super::archive::LogArchive;
use super::file::{SnapshotFile, SnapshotWriter, with_suffix};
use super::log::{Replay, SETTINGS};
use super::read_only_disk::ReadOnlyDisk;
use super::rebuild::copy_database;
use super::save;
use crate::CommandError;

/// Save the database of a member with its whole log applied, and print its position as JSON. The member's files are only
/// read.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// The member's data directory.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The directory of the write-ahead log, if it is not in the data directory.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Also apply these segments of the log archive, which must continue the member's committed entries.
    #[arg(long, value_name = "DIR")]
    log: Option<PathBuf>,
    /// Repair the member's damaged database with this backup of the same incarnation.
    #[arg(long, value_name = "FILE")]
    database: Option<PathBuf>,
    /// Save the database alone, which may lack the last writes. Fails unless the write-ahead log is missing or damaged.
    #[arg(long, conflicts_with = "database")]
    without_wal: bool,
    /// The new backup.
    #[arg(long, value_name = "FILE")]
    output: PathBuf,
    /// Check the data and print its position, but save no backup.
    #[arg(long, conflicts_with_all = ["log", "database", "without_wal"])]
    position_only: bool,
    /// Also print the users and roles unless they are damaged, and leave the keys unverified; used by provision.
    #[arg(long, hide = true)]
    users: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<String, CommandError> {
    crate::file_kind::require_data_dir(&arguments.data_dir)?;
    let original = DataDirPaths::in_dir(&arguments.data_dir, arguments.wal_dir.as_deref());
    if arguments.position_only
        && let Ok(summary) = read_in_place(arguments, &original)
    {
        return Ok(summary);
    }

    // A server that waits for a quorum locks the original, and opening the data may change it.
    let new = (!arguments.position_only).then(|| SnapshotWriter::create(&arguments.output));
    let new = new.transpose()?;
    let copy = WorkingCopy::create(&original, &arguments.output)?;
    let (mut replay, summary) = apply_log(arguments, &(Arc::new(RealDisk) as _), &copy.0)?;
    if let Some(new) = new {
        replay.commit_rest()?;
        save::write(replay.store.committed(), new)?;
    }
    Ok(summary)
}

/// Needs no copy, but fails if the member is running, or if its log cannot be applied without a write.
fn read_in_place(arguments: &Arguments, original: &DataDirPaths) -> Result<String, CommandError> {
    let (_, _lock) = open_read_only(&RealDisk, &original.db)?;

    // As in a copy, the checkpoint of the key index is out of reach, so that every record is read.
    let paths = DataDirPaths {
        data: WorkingCopy::dir(&arguments.output),
        ..original.clone()
    };
    Ok(apply_log(arguments, &(Arc::new(ReadOnlyDisk) as _), &paths)?.1)
}

/// Returns the state at the end of the log, and the summary to print.
fn apply_log(
    arguments: &Arguments,
    disk: &Arc<dyn Disk>,
    paths: &DataDirPaths,
) -> Result<(Replay, String), CommandError> {
    // 1. Open the data as the server does at its start.
    if arguments.database.is_none() {
        require_undamaged(&**disk, &arguments.data_dir).map_err(unusable)?;
    }
    let (mut replay, entries, commit, owner) = if arguments.without_wal {
        (open_database_alone(disk, paths)?, Vec::new(), Index(0), None)
    } else {
        let opened = match &arguments.database {
            Some(backup) => reopen_with_backup(disk, paths, backup)?,
            None => reopen(disk, paths).map_err(unusable)?,
        };
        storage::check(opened.store.committed())?;
        let log = opened.initial();
        let metadata = &opened.log.recovered().metadata;
        let owner = (metadata.node_id.0, metadata.cluster_id.0);
        let replay = Replay::resume(opened.store, opened.machine);
        (replay, log.entries, log.hard_state.commit, Some(owner))
    };

    // With changed records, the position still says how many writes another source lacks.
    let view = replay.apply_loop.machine().view();
    let changed_state = find_changed_state(&view)?;
    let has_users = arguments.users && changed_state.is_none();
    let damage = match changed_state {
        None if !arguments.users => view.verify_all_checksums()?.problem(),
        changed => changed,
    };
    drop(view);

    // Only the log has the IDs.
    let (own_id, cluster_id) = owner.unzip();

    // 2. Apply the committed entries. They determine with which members this one could have a quorum.
    let applied = replay.apply_loop.applied().index;
    let is_due = |entry: &&Entry| entry.index.0 > applied && entry.index <= commit;
    replay.apply_all(entries.iter().filter(is_due))?;
    let members = replay.apply_loop.machine().members();
    let (own, others): (Vec<_>, Vec<_>) = members
        .iter()
        .filter(|member| !member.learner)
        .partition(|member| Some(member.id.0) == own_id);
    let is_voter = !own.is_empty();
    let other_voters: Vec<String> = others.iter().map(|member| member.name.clone()).collect();

    // 3. The archive has only committed entries, so it takes precedence over the rest of the log.
    if let Some(segments) = &arguments.log {
        let archive = LogArchive::scan(segments, replay.apply_loop.applied(), 0, None)?;
        replay.run(&archive, archive.end()?, |_, _| ())?;
    }
    let (committed, committed_revision) = (replay.apply_loop.applied(), replay.revision());

    // 4. Apply the rest of the log.
    replay.apply_all(continuation(&entries, committed))?;
    let (last, revision) = (replay.apply_loop.applied(), replay.revision());

    let mut summary = json!({
        "cluster_id": cluster_id.map(|id| format!("{id:x}")),
        "term": last.term,
        "index": last.index,
        "revision": revision,
        "committed_index": committed.index,
        "committed_revision": committed_revision,
        "is_voter": is_voter,
        "other_voters": other_voters,
        "damage": damage,
    });
    if has_users {
        summary["users"] = json!(replay.apply_loop.machine().auth().records());
    }
    Ok((replay, format!("{summary}\n")))
}

/// Describes what differs from its checksum, apart from the keys.
fn find_changed_state(view: &mvcc::View) -> Result<Option<String>, CommandError> {
    match state_machine::verify_stored_state(view.committed()) {
        Err(state_machine::StateMachineError::Changed { what }) => Ok(Some(what)),
        verified => Ok(verified.map(|()| None)?),
    }
}

fn reopen(disk: &Arc<dyn Disk>, paths: &DataDirPaths) -> Result<RecoveredDataDir, DataDirError> {
    member::reopen(disk, paths, SETTINGS, ETCD_VERSION, |_| ())
}

/// Opens `copy` with `backup` in place of its damaged database, which undoes any damage. But the log may not reach back to
/// the backup. The database then stays, if the backup has a copy of each record that differs from its checksum.
fn reopen_with_backup(
    disk: &Arc<dyn Disk>,
    copy: &DataDirPaths,
    backup: &Path,
) -> Result<RecoveredDataDir, CommandError> {
    let own = copy.data.join("damaged.db");
    if copy.db.exists() {
        fs::rename(&copy.db, &own).map_err(StorageError::io("rename", &copy.db))?;
    }
    copy_database(&**disk, &SnapshotFile::open(&**disk, backup)?, &copy.db)?;

    let opened = match reopen(disk, copy) {
        Err(error) if error.is_damage() && Store::exists(&**disk, &own)? => {
            if !repair_records(disk, &own, &copy.db)? {
                return Err(unusable(error));
            }
            fs::rename(&own, &copy.db).map_err(StorageError::io("rename", &own))?;
            reopen(disk, copy)
        }
        opened => opened,
    };

    // The output needs this space.
    if own.exists() {
        fs::remove_file(&own).map_err(StorageError::io("remove", &own))?;
    }
    opened.map_err(unusable)
}

/// Returns whether `backup` had all that the database `damaged` needs.
fn repair_records(disk: &Arc<dyn Disk>, damaged: &Path, backup: &Path) -> Result<bool, CommandError> {
    let mut store = Store::open(disk.clone(), damaged)?;
    let (backup, _lock) = open_read_only(&**disk, backup)?;
    let Some(repairs) = mvcc::repair_records(store.committed(), &backup)? else {
        return Ok(false);
    };
    store.commit(repairs)?;
    Ok(true)
}

/// If the log is intact, the fault is in the database, which may even be that of another cluster.
fn open_database_alone(disk: &Arc<dyn Disk>, paths: &DataDirPaths) -> Result<Replay, CommandError> {
    match wal::valid_snapshots_from(&**disk, &paths.wal, wal::Index(0)) {
        Err(error) if error.is_damage() => {}
        Err(error) => return Err(error.into()),
        Ok(_) => return Err(CommandError::data("--without-wal: the write-ahead log can be read")),
    }
    if !Store::exists(&**disk, &paths.db)? {
        return Err(CommandError::data("the database is missing or empty"));
    }

    let store = Store::open(disk.clone(), &paths.db)?;
    storage::check(store.committed())?;
    let machine = StateMachine::open(store.committed().clone(), SETTINGS)?;
    Ok(Replay::resume(store, machine))
}

/// The entries after `position`. There are none if the log has another entry there: a later leader has replaced them.
fn continuation(entries: &[Entry], position: LogPosition) -> &[Entry] {
    let (before, after) = entries.split_at(entries.partition_point(|entry| entry.index.0 <= position.index));
    if before.last().is_none_or(|entry| entry.term.0 == position.term) {
        after
    } else {
        &[]
    }
}

fn unusable(error: DataDirError) -> CommandError {
    match error {
        DataDirError::Storage(error) => error.into(),
        error if error.is_damage() => CommandError::data(error.to_string()),
        error => CommandError::environment(error.to_string()),
    }
}

/// A copy of a member's data that exists only while the command runs.
struct WorkingCopy(DataDirPaths);

impl WorkingCopy {
    fn dir(output: &Path) -> PathBuf {
        with_suffix(output, ".exporting")
    }

    fn create(original: &DataDirPaths, output: &Path) -> Result<WorkingCopy, CommandError> {
        let dir = WorkingCopy::dir(output);
        fs::create_dir(&dir).map_err(StorageError::io("create", &dir))?;
        let copy = WorkingCopy(DataDirPaths::in_dir(&dir, None));

        // The database is first, because it must not be ahead of the log.
        for (from, to) in [(&original.snap, &copy.0.snap), (&original.wal, &copy.0.wal)] {
            copy_files(from, to).map_err(StorageError::io("copy", from))?;
        }
        Ok(copy)
    }
}

impl Drop for WorkingCopy {
    fn drop(&mut self) {
        // A failure is ignored, because the caller removes the directory of the output.
        let _ = fs::remove_dir_all(&self.0.data);
    }
}

/// A missing directory becomes an empty one, so that the checks of a start report what is missing.
fn copy_files(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    let entries = match fs::read_dir(from) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        let is_spare_segment = path.extension().is_some_and(|extension| extension == "tmp");
        if path.is_file() && !is_spare_segment {
            fs::copy(path, to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use consensus::{EntryKind, Index, Term};

    use super::*;

    #[test]
    fn uncommitted_entries_count_unless_a_later_leader_has_replaced_them() {
        let log = [5, 6, 7].map(|index| Entry {
            index: Index(index),
            term: Term(2),
            kind: EntryKind::Normal,
            data: bytes::Bytes::new(),
        });
        let count_after = |index, term| continuation(&log, LogPosition { index, term }).len();
        assert_eq!(count_after(4, 1), 3);
        assert_eq!(count_after(5, 2), 2);
        assert_eq!(count_after(5, 3), 0);
        assert_eq!(count_after(9, 2), 0);
    }
}
