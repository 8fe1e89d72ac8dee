//! Checks that log, raft snapshots and database are consistent.

use std::collections::BTreeSet;
use std::fmt;

use member::DataDirPaths;
use state_machine::{Command, MemberId};
use storage::disk::Disk;
use storage::raft_snapshot::{self, RaftSnapshot};
use storage::wal::{self, EntryKind, LogItem, Records, SnapshotMark, SnapshotPoint};
use storage::{Committed, DAMAGE_ADVICE};

use super::advise_if_damaged;
use crate::CommandError;

/// Summary of an undamaged log.
#[derive(Default)]
pub(super) struct LogSummary {
    segments: usize,
    records: u64,
    /// The index of the last log entry.
    last: u64,
    commit: u64,
    term: u64,
    snapshots: usize,
    newest_snapshot: u64,
    applied: u64,
    /// Description of a write that a crash truncated.
    torn: Option<String>,
}

impl LogSummary {
    pub(super) fn json(&self) -> serde_json::Value {
        serde_json::json!({
            "records": self.records,
            "segments": self.segments,
            "last_index": self.last,
            "commit_index": self.commit,
            "term": self.term,
            "torn_write": self.torn,
            "snapshots": self.snapshots,
            "snapshot_index": self.newest_snapshot,
        })
    }
}

impl fmt::Display for LogSummary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            formatter,
            "log        {} records in {} segments; the last entry is {}, committed up to {}",
            self.records, self.segments, self.last, self.commit
        )?;
        if let Some(how) = &self.torn {
            writeln!(
                formatter,
                "           the last write was truncated; the next start removes it: {how}"
            )?;
        }
        writeln!(
            formatter,
            "snapshots  {}, the newest at entry {}",
            self.snapshots, self.newest_snapshot
        )?;
        writeln!(formatter, "applied    entry {}", self.applied)
    }
}

/// Checks every log record and every raft snapshot. Then checks that the log and the snapshots match the applied index
/// of the database.
pub(super) fn check_log(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    committed: &Committed,
    applied: u64,
) -> Result<LogSummary, CommandError> {
    let mut summary = LogSummary {
        applied,
        ..LogSummary::default()
    };
    check_records(disk, paths, &mut summary)?;
    let marks = wal::valid_snapshots(disk, &paths.wal).map_err(advise_if_damaged)?;
    let newest = check_snapshots(disk, paths, &marks, &mut summary)?;
    let start = newest
        .as_ref()
        .map_or_else(SnapshotPoint::default, |snapshot| SnapshotPoint {
            index: snapshot.index,
            term: snapshot.term,
        });
    let recovered = wal::read(disk, &paths.wal, start).map_err(advise_if_damaged)?;
    summary.term = recovered.hard_state.term.0;
    summary.commit = recovered.hard_state.commit.0;
    let last = recovered.entries.last();
    summary.last = last.map_or(start.index, |entry| entry.index).0;
    check_entries(paths, &recovered.entries, applied)?;
    check_log_matches_database(paths, committed, &recovered, newest.as_ref(), &summary)?;
    Ok(summary)
}

/// Verifies the running checksum through all segments.
fn check_records(disk: &dyn Disk, paths: &DataDirPaths, summary: &mut LogSummary) -> Result<(), CommandError> {
    let mut files = BTreeSet::new();
    for located in Records::open(disk, &paths.wal).map_err(advise_if_damaged)? {
        let located = located.map_err(advise_if_damaged)?;
        files.insert(located.file);
        match located.item {
            LogItem::Record { .. } => summary.records += 1,
            LogItem::Torn(how) => summary.torn = Some(how),
        }
    }
    summary.segments = files.len();
    Ok(())
}

/// Checks that every raft snapshot is readable and matches its marker in the WAL. Returns the newest snapshot that has
/// a marker, which is the one that startup loads.
fn check_snapshots(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    marks: &[SnapshotMark],
    summary: &mut LogSummary,
) -> Result<Option<RaftSnapshot>, CommandError> {
    let names = raft_snapshot::list(disk, &paths.snap).map_err(advise_if_damaged)?;
    if names.is_empty() {
        return Ok(RaftSnapshot::from_marks(marks));
    }
    let mut newest = None;
    for name in names {
        let snapshot = raft_snapshot::load(disk, &paths.snap, name).map_err(advise_if_damaged)?;
        let damaged = |what: &str| {
            let path = paths.snap.join(name.file_name());
            CommandError::data(format!("{} is damaged: {what}; {DAMAGE_ADVICE}", path.display()))
        };
        let tree = serde_json::from_slice::<serde::de::IgnoredAny>(&snapshot.data);
        if !snapshot.data.is_empty() && tree.is_err() {
            return Err(damaged("its member list is not JSON"));
        }
        summary.snapshots += 1;
        let Some(mark) = marks.iter().find(|mark| mark.index == snapshot.index) else {
            continue;
        };
        if mark.term != snapshot.term {
            return Err(damaged("the log has a different term for it"));
        }
        let members = mark.conf_state.as_ref();
        if members.is_some_and(|members| *members != snapshot.conf_state) {
            return Err(damaged("the log has different members for it"));
        }
        summary.newest_snapshot = snapshot.index.0;
        newest = Some(snapshot);
    }
    Ok(newest)
}

/// Checks that every entry that startup would apply can be decoded.
fn check_entries(paths: &DataDirPaths, entries: &[wal::Entry], applied: u64) -> Result<(), CommandError> {
    for entry in entries.iter().filter(|entry| entry.index.0 > applied) {
        let decode_error = match entry.kind {
            EntryKind::Normal => Command::decode(&entry.data).err().map(|error| error.to_string()),
            EntryKind::ConfChange => consensus::ConfigurationChange::decode(&entry.data)
                .err()
                .map(|error| error.to_string()),
            EntryKind::ConfChangeV2 => None,
        };
        if let Some(what) = decode_error {
            return Err(CommandError::data(format!(
                "{} is damaged: entry {} cannot be applied: {what}; {DAMAGE_ADVICE}",
                paths.wal.display(),
                entry.index.0
            )));
        }
    }
    Ok(())
}

/// Checks that database and log belong to the same member and have no gap between them.
fn check_log_matches_database(
    paths: &DataDirPaths,
    committed: &Committed,
    recovered: &wal::Recovered,
    snapshot: Option<&RaftSnapshot>,
    summary: &LogSummary,
) -> Result<(), CommandError> {
    let (db, wal) = (paths.db.display(), paths.wal.display());
    let refused = |what: String| Err(CommandError::data(format!("{what}; {DAMAGE_ADVICE}")));
    let LogSummary { applied, last, .. } = *summary;
    let begins = snapshot.map_or(0, |snapshot| snapshot.index.0);
    if applied < begins {
        return refused(format!(
            "{db} contains entries up to {applied}, but the log in {wal} starts at snapshot \
             {begins}"
        ));
    }
    if applied > last {
        return refused(format!(
            "{db} contains entries up to {applied}, but the log in {wal} ends at {last}: entries \
             are missing"
        ));
    }
    let own = MemberId(recovered.metadata.node_id.0);
    let name = own.to_string();
    // Accept a member that is listed only in the raft snapshot, because a database restored by etcd 3.4 still lists the
    // old cluster's members.
    let is_in_snapshot = snapshot.is_some_and(|snapshot| {
        let members = &snapshot.conf_state;
        members.voters.iter().chain(&members.learners).any(|id| id.0 == own.0)
    });
    if !is_in_snapshot
        && let Some(members) = committed.bucket(state_machine::schema::MEMBERS)?
        && members.range(&[])?.next().is_some()
        && members.get(name.as_bytes())?.is_none()
    {
        return refused(format!(
            "the log in {wal} belongs to member {own}, which is not in {db}: they belong to \
             different clusters"
        ));
    }
    Ok(())
}
