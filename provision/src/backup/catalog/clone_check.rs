//! Finds out whether this machine is a clone, before a job writes to a place that it may share with its original.
//!
//! A disk on another machine may have been moved, and a disk that is behind its archive may have been reverted. So the
//! check waits for the archive's next segment. A segment that appears while this server runs, and that contradicts its
//! log, is from a copy of the store. The machine that has written the archive keeps it, and the newcomer is the clone.

use std::path::Path;
use std::time::Duration;

use super::ahead;
use super::machine::MachineRecord;
use super::repository::BackupRepository;
use crate::backup::catalog;
use crate::backup::ownership::{HostIdentity, NewSegment, WriterCheck, next_segment_within};
use crate::backup::stored::archive::{ArchiveStore, EntryChecksum, Segment};
use crate::backup::stored::{Author, BackupError, BackupMeta, LogIndex, UnixTime};
use crate::client::{LogPosition, MemberClient};
use crate::clock::Deadline;
use crate::config::{Backup, IncarnationId, Spec};
use crate::host::maintenance::runs::write_state_file;
use crate::host::records::state_file;
use crate::output::Output;

/// The file in the maintenance directory with the end of the archive, as far as this disk knows it.
const ARCHIVE_END_FILE: &str = "archive-end.json";
/// A long interval must not hold a command up for longer.
const WAIT_MAX: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// What this machine is to the backups and the log archive of its incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Writer,
    /// Its original runs. It archives nothing, and its backups are marked.
    Clone,
    /// A copy of this disk has taken the archive over while this machine was down.
    Displaced,
}

/// Records the result, which [`Author::of_host`] then has. `repository` must not hide the backups of copies.
pub(crate) fn run(
    spec: &Spec,
    repository: &BackupRepository<'_>,
    state: &Path,
    output: &Output,
) -> Result<Standing, BackupError> {
    let mut member = ahead::connect(spec)?;
    let (status, position) = (member.status()?, member.position()?);
    let Some(incarnation) = position.incarnation.map(IncarnationId) else {
        return Ok(Standing::Writer);
    };
    let mut record = current_record(spec, repository, state, &position)?;
    record.machine.server_start = ahead::server_start(spec);
    // The time of a move must be kept, also if the bucket fails.
    save(&record, state, output);
    if record.machine.is_clone_of(Some(incarnation)) {
        return Ok(Standing::Clone);
    }

    let id = position.storage_prefix();
    let storage = repository.storage(id)?;
    let (is_moved, mut has_writer) = (record.term.is_none(), false);
    let head = storage.list()?.into_iter().max_by_key(Segment::end);
    let is_doubtful = match head {
        None => false,
        Some(_) if is_moved => true,
        // In a cluster, other hosts continue the archive while this one is down.
        Some(head) if is_known(head, state) || status.is_learner || member.members()?.len() > 1 => false,
        Some(head) => record.term != Some(status.term) || !has_entry(&mut member, head)?,
    };
    if let Some(head) = head.filter(|_| is_doubtful) {
        has_writer = has_other_writer(repository.settings, &storage, head, &mut member, state, output)?;
    }

    if is_doubtful || record.machine.has_arrived_in(Some(incarnation)) {
        let stored = repository.incarnation(id)?;
        let metas = Vec::from_iter(stored.bases.iter().map(|base| &base.meta));
        let mut host = HostIdentity::new(spec, Some(&position), spec.data_dir.as_path(), state);
        host.author.machine = Some(record.machine.clone());

        let is_taken_over = host.is_taken_over(&metas);
        if has_writer && is_taken_over {
            return Ok(Standing::Displaced);
        }
        if has_writer || host.has_running_original(&metas) {
            record.machine.clone_of = Some(incarnation);
        } else if let Some(head) = head.filter(|_| is_doubtful) {
            if is_moved || is_taken_over {
                record.machine.archives_from = Some(head.end().next());
            }
            record_archive_end(state, head);
        }
    }

    // The archiver and a backup run may check at the same time.
    if let Ok(Some(other)) = MachineRecord::read(state) {
        if other.machine.is_clone_of(Some(incarnation)) {
            return Ok(Standing::Clone);
        }
        record.machine.archives_from = record.machine.archives_from.max(other.machine.archives_from);
    }
    record.term = Some(status.term);
    save(&record, state, output);
    Ok(if record.machine.is_clone_of(Some(incarnation)) {
        Standing::Clone
    } else {
        Standing::Writer
    })
}

/// The record with a move or a new incarnation that has happened since the last check.
fn current_record(
    spec: &Spec,
    repository: &BackupRepository<'_>,
    state: &Path,
    position: &LogPosition,
) -> Result<MachineRecord, BackupError> {
    let author = Author::of_host(spec, state);
    let by_this_host = |meta: &&BackupMeta| meta.host.as_ref().is_some_and(|host| host.id == author.id);
    let last_backup = repository.local_metas().rfind(by_this_host);

    // Every backup has a copy of the record. The check is repeated, because that copy may be outdated.
    let from_backup = || {
        Some(MachineRecord {
            machine: last_backup?.machine()?.clone(),
            incarnation: last_backup?.incarnation,
            term: None,
        })
    };
    let record = MachineRecord::read(state).unwrap_or_else(|_| from_backup());

    // The clock of a new machine may be behind.
    let now = UnixTime::now().max(last_backup.map(BackupMeta::started).unwrap_or_default());
    let mut record = record.map_or_else(
        || MachineRecord::new(&author.name),
        |record| record.on_this_machine(&author.name, now),
    );

    let incarnation = position.incarnation.map(IncarnationId);
    if record.incarnation != incarnation {
        if record.machine.clone_of.is_some() {
            // It is a store of its own now, which neither continues its original nor owns any backup of it.
            catalog::forget_incarnations(state)?;
            Author::replace_id(state)?;
            record = MachineRecord::new(&author.name);
            record.machine.was_clone = true;
        }
        record.incarnation = incarnation;
        record.machine.archives_from = None;
        // Only this disk has seen the incarnation begin.
        record.term = ahead::connect(spec)?.status().map(|status| Some(status.term))?;
    }
    Ok(record)
}

/// Makes the next incarnation a store of its own, also if no check has seen the original run. Otherwise it would pass for
/// the original's successor.
pub(crate) fn record_clone(spec: &Spec, state: &Path) -> Result<(), BackupError> {
    let Some(record) = MachineRecord::read(state)? else {
        return Ok(());
    };
    let mut record = record.on_this_machine(&Author::of_host(spec, state).name, UnixTime::now());
    record.machine.clone_of = record.incarnation;
    record.write(state)
}

/// A full disk must not stop the backups or the archive. The next check then starts from the earlier record.
fn save(record: &MachineRecord, state: &Path, output: &Output) {
    if MachineRecord::read(state).is_ok_and(|saved| saved.as_ref() == Some(record)) {
        return;
    }
    if let Err(error) = record.write(state) {
        output.progress(&format!("The check for a clone could not be recorded: {error}"));
    }
}

/// Notes that this disk knows the archive up to `head`. Without that note, the next check only takes longer.
pub(crate) fn record_archive_end(state: &Path, head: Segment) {
    let _ = write_state_file(&state.join(ARCHIVE_END_FILE), head.end().0.to_string().as_bytes());
}

fn is_known(head: Segment, state: &Path) -> bool {
    state_file::read(&state.join(ARCHIVE_END_FILE)).is_ok_and(|end| Some(head.end()) <= end)
}

/// Whether the member's log has the last entry of `segment`, or has discarded it.
pub(crate) fn has_entry(member: &mut MemberClient, segment: Segment) -> Result<bool, BackupError> {
    let log = member.log(segment.last.0, EntryChecksum::encode(segment.entry_checksum));
    match log.and_then(|mut log| log.next(MESSAGE_TIMEOUT)) {
        Ok(_) => Ok(true),
        Err(error) if error.lacks_entries() => {
            // After this read, a lagging follower has all committed entries.
            member.check_linearizable_read()?;
            Ok(member.position()?.applied_index >= segment.last.0)
        }
        Err(error) if error.is_other_log() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Whether a segment appears after `head` that the member's cluster cannot have written.
fn has_other_writer(
    settings: &Backup,
    storage: &ArchiveStore<'_>,
    head: Segment,
    member: &mut MemberClient,
    state: &Path,
    output: &Output,
) -> Result<bool, BackupError> {
    let start = member.position()?;
    let mut check = WriterCheck {
        applied: LogIndex(start.applied_index),
        applied_by: UnixTime(start.now),
        is_alone: member.members().is_ok_and(|members| members.len() == 1),
    };
    let verdict = watch(settings, storage, head, output, |segment| {
        Ok(check.judge(NewSegment {
            segment,
            is_in_log: has_entry(member, segment)?,
            is_known: is_known(segment, state),
        }))
    })?;
    Ok(verdict == Some(true))
}

/// Whether some host continues this archive now. That takes until its next segment is due.
pub(crate) fn is_written(settings: &Backup, storage: &ArchiveStore<'_>, output: &Output) -> Result<bool, BackupError> {
    match storage.list()?.into_iter().max_by_key(Segment::end) {
        Some(head) => Ok(watch(settings, storage, head, output, |_| Ok(Some(())))?.is_some()),
        None => Ok(false),
    }
}

/// Gives the newest segment after `head` to `judge`, until that has a verdict or the next segment is overdue.
fn watch<T>(
    settings: &Backup,
    storage: &ArchiveStore<'_>,
    mut head: Segment,
    output: &Output,
    mut judge: impl FnMut(Segment) -> Result<Option<T>, BackupError>,
) -> Result<Option<T>, BackupError> {
    let wait_after = |segment| next_segment_within(segment, settings.archive.interval.as_duration());
    let (first, limit) = (head, Deadline::within(WAIT_MAX));
    let mut deadline = Deadline::within(wait_after(head));
    output.progress(&format!(
        "Waiting up to {} s to see whether another machine writes {}",
        wait_after(head).min(WAIT_MAX).as_secs(),
        storage.display_location()
    ));

    while !deadline.remaining().is_zero() && !limit.remaining().is_zero() {
        std::thread::sleep(POLL_INTERVAL);
        let newest = storage.list_after(first)?.into_iter().max_by_key(Segment::end);
        if let Some(newest) = newest.filter(|newest| newest.end() > head.end()) {
            (head, deadline) = (newest, Deadline::within(wait_after(newest)));
        }
        if head != first
            && let Some(verdict) = judge(head)?
        {
            return Ok(Some(verdict));
        }
    }
    Ok(None)
}
