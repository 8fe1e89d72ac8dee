//! Archives the log for as long as this host is the active archiver.

use std::time::{Duration, Instant};

use prost::Message;
use proto::holdfastpb::PastMoment;
use serde_json::json;

use super::upkeep::Upkeep;
use super::{ArchivedLog, Archiver, ArchiverRole, CHECK_INTERVAL, PHASE};
use crate::backup::catalog::{BackupRepository, ahead, clone_check};
use crate::backup::making::{SegmentWriter, source};
use crate::backup::ownership::HostIdentity;
use crate::backup::pruning::space_after;
use crate::backup::stored::archive::{self, ArchiveStore, EntryChecksum, IDLE_INTERVAL, Segment, SegmentChain};
use crate::backup::stored::store::StoreError;
use crate::backup::stored::{BackupError, BackupMeta, BaseBackup, LogIndex, UnixTime};
use crate::client::{LogPosition, MemberAddress, MemberClient, MemberError, member_addresses};
use crate::clock;
use crate::command::CommandError;
use crate::output::StepStatus;

/// Timeout for the next message of the log stream. A member sends one every second or two.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of the entries that are buffered in memory before they are stored.
const BUFFERED_BYTES_MAX: usize = 4 << 20;
/// How long the final run before exit waits for a quorum to confirm that it has received all committed entries.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of segments that leave the bucket between two messages, so that pruning does not delay archiving.
const REMOVALS_MAX: usize = 5;
/// A margin for the delay between timestamping an entry and committing it.
const COMMIT_MARGIN: Duration = Duration::from_secs(2);
/// The number of consecutive checks that must find another host's segments before a conflict is reported. After a
/// leader change, the previous archiver stops within two checks. A follower's archiver writes a segment when it stops,
/// which up to two checks find, and an upgrade stops those of up to six followers in a row.
const CONTESTED_CHECKS: u32 = 2 * 6 + 1;
/// The incarnation value for messages from a member that does not report its incarnation.
pub(super) const NO_INCARNATION: u64 = 0;

pub(super) struct ArchiveSession<'a, 'c> {
    pub(super) archiver: &'a mut Archiver<'c>,
    /// This host's member.
    pub(super) member: MemberClient,
    role: ArchiverRole,
    pub(super) position: &'a LogPosition,
    pub(super) storage: &'a ArchiveStore<'c>,
    pub(super) upkeep: Upkeep,
    /// The number of consecutive checks that found new segments written by another host.
    contested: u32,
}

pub(super) fn run(
    archiver: &mut Archiver<'_>,
    member: MemberClient,
    role: ArchiverRole,
    position: &LogPosition,
) -> Result<(), CommandError> {
    let spec = &archiver.configuration.spec;
    let directory = archiver.arguments.backup_dir.dir(spec);
    let storage = archive::open(&spec.backup, directory, position.storage_prefix())?;
    let mut session = ArchiveSession {
        archiver,
        member,
        role,
        position,
        storage: &storage,
        upkeep: Upkeep::due_now(),
        contested: 0,
    };
    let result = session.archive();

    // A full bucket refuses every segment until something is removed.
    if let Err(error) = &result
        && let Some(BackupError::Remote(refusal @ StoreError::Refused { .. })) = error.downcast_ref()
        && session.plan_bucket(space_after(refusal)).is_ok()
    {
        session.remove_obsolete(usize::MAX);
    }
    result
}

impl<'a, 'c: 'a> ArchiveSession<'a, 'c> {
    fn archive(&mut self) -> Result<(), CommandError> {
        if let Err(error) = ahead::check_and_exchange(self.archiver.local_backups(), self.archiver.output) {
            self.archiver
                .warn(&format!("the comparison with the backups is incomplete: {error}"));
        }
        self.make_room()?;
        let mut writer = match SegmentChain::all(&self.storage.list()?).pop() {
            Some(chain) if chain.diverged_at().is_none() => SegmentWriter::after(self.storage, chain.head()),
            diverged => self.start_chain(diverged.map_or(UnixTime::MIN, |chain| chain.head().end()))?,
        };
        let local = MemberAddress::local(&self.archiver.configuration.spec);
        let log_error = match self.follow(&local, &mut writer) {
            Err(error) if member_error(&error).is_some_and(MemberError::is_other_log) => error,
            result => return result,
        };
        // A member that has received a snapshot lacks entries that other members still have, so try to fetch the
        // entries from those members.
        if member_error(&log_error).is_some_and(MemberError::lacks_entries) && self.fill_from_others(&mut writer)? {
            return Ok(());
        }
        self.archiver.warn(&format!(
            "the archive ends at entry {}, but {log_error}; times between then and the next backup cannot be restored",
            writer.head().last
        ));
        let is_contradicted = !member_error(&log_error).is_some_and(MemberError::lacks_entries);
        self.record_if_ahead(writer.head(), is_contradicted)?;
        let mut writer = self.start_chain(writer.head().end())?;
        self.follow(&local, &mut writer)
    }

    pub(super) fn host(&self) -> HostIdentity {
        let local = self.archiver.local_backups();
        HostIdentity::new(
            local.spec,
            Some(self.position),
            local.spec.data_dir.as_path(),
            local.state,
        )
    }

    pub(super) fn repository(&self) -> Result<BackupRepository<'c>, BackupError> {
        let local = self.archiver.local_backups();
        let repository = BackupRepository::open(&local.spec.backup, local.dir, self.archiver.output.bar(PHASE))?;
        Ok(repository.seen_by(&self.host()))
    }

    /// Starts a new chain. The chain starts at the oldest backup that was taken after `end` and that the
    /// member's log continues. Without such a backup, it starts at the member's applied index and needs a new backup.
    /// The first segment is then written before that backup is taken, so that no snapshot is wasted on a storage that
    /// rejects writes.
    fn start_chain(&mut self, end: UnixTime) -> Result<SegmentWriter<'a>, CommandError> {
        let position = self.member.position().map_err(BackupError::from)?;
        self.check_incarnation(position.incarnation.unwrap_or(NO_INCARNATION))?;
        let (index, time, base) = match self.continued_backup(end)? {
            Some((index, meta)) => (index, meta.finished(), meta.name),
            None => (
                LogIndex(position.applied_index),
                UnixTime(position.now),
                "a new backup".to_owned(),
            ),
        };
        let writer = SegmentWriter::start_chain(self.storage, index, time - COMMIT_MARGIN)?;
        let text = format!("the archive begins after entry {index}, with {base}");
        self.archiver.output.log(StepStatus::Changed, PHASE, &text, json!({}));
        self.upkeep = Upkeep::due_now();
        Ok(writer)
    }

    fn continued_backup(&mut self, end: UnixTime) -> Result<Option<(LogIndex, BackupMeta)>, BackupError> {
        let spec = &self.archiver.configuration.spec;
        let repository = self.repository()?;
        let keep = spec.backup.archive.keep.as_duration();
        let after = end.max(UnixTime(self.position.now) - keep);
        for base in repository.incarnation(self.position.storage_prefix())?.bases {
            let BaseBackup { meta, remote } = base;
            let is_candidate = remote.is_some() == spec.backup.remote.is_some() && meta.finished() > after;
            let Some(LogIndex(index @ 1..)) = meta.log_index.filter(|_| is_candidate) else {
                continue;
            };
            // Detect whether the data directory was rolled back after the backup was taken. In that case, the log entry
            // at the backup's last index is newer than the backup.
            let is_newer =
                |it: &PastMoment| it.after_index < index && it.second.cast_unsigned() >= meta.usable_from().0;
            match self
                .member
                .log(index - 1, 0)
                .and_then(|mut log| log.next(MESSAGE_TIMEOUT))
            {
                Ok(first) if first.last_index >= index && !first.moments.iter().any(is_newer) => {
                    return Ok(Some((LogIndex(index), meta)));
                }
                Err(error) if !error.is_other_log() => return Err(error.into()),
                _ => {}
            }
        }
        Ok(None)
    }

    pub(super) fn check_incarnation(&self, found: u64) -> Result<(), BackupError> {
        if Some(found) == self.position.incarnation {
            return Ok(());
        }
        Err(BackupError::NewIncarnation)
    }

    /// Archives entries from another member, up to the applied index of this host's member. Returns whether any other
    /// member had the entries.
    fn fill_from_others(&mut self, writer: &mut SegmentWriter<'_>) -> Result<bool, BackupError> {
        let spec = &self.archiver.configuration.spec;
        let (own, applied) = (self.member.status()?.member_id, self.member.position()?.applied_index);
        let others = self.member.members()?.into_iter().filter(|it| it.id != own);
        for address in others.flat_map(|other| member_addresses(spec, &other)) {
            let mut fill = || {
                let mut source = source::connect(&address)?;
                let head = writer.head();
                let mut log = source.log(head.last.0, EntryChecksum::encode(head.entry_checksum))?;
                let deadline = clock::now() + MESSAGE_TIMEOUT;
                while clock::now() < deadline {
                    let message = log.next(MESSAGE_TIMEOUT)?;
                    self.check_incarnation(message.incarnation)?;
                    writer.push(message)?;
                    writer.flush()?;
                    if writer.head().last.0 >= applied {
                        break;
                    }
                }
                Ok::<_, BackupError>(writer.head().last > head.last)
            };
            match fill() {
                Ok(true) => return Ok(true),
                Ok(false)
                | Err(
                    BackupError::Member(_)
                    | BackupError::NoTimestamps
                    | BackupError::NewIncarnation
                    | BackupError::SegmentChecksum(_)
                    | BackupError::SegmentRemoved(_),
                ) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    fn follow(&mut self, address: &MemberAddress, writer: &mut SegmentWriter<'_>) -> Result<(), CommandError> {
        let result = self.store_entries(address, writer);
        clone_check::record_archive_end(self.archiver.local_backups().state, writer.head());
        result
    }

    fn store_entries(&mut self, address: &MemberAddress, writer: &mut SegmentWriter<'_>) -> Result<(), CommandError> {
        let spec = &self.archiver.configuration.spec;
        let interval = spec.backup.archive.interval.as_duration();
        let mut source = source::connect(address).map_err(BackupError::from)?;
        let mut checked_head = writer.head();
        let mut log = source
            .log(checked_head.last.0, EntryChecksum::encode(checked_head.entry_checksum))
            .map_err(BackupError::from)?;
        let (mut stored, mut changed) = (clock::now(), clock::now());
        let mut checked: Option<Instant> = None;
        let mut last_run: Option<(LogPosition, Instant)> = None;
        loop {
            let message = match log.next(MESSAGE_TIMEOUT) {
                Ok(message) => message,
                Err(_) if self.archiver.has_new_configuration() => return Ok(()),
                Err(error) => {
                    writer.flush()?;
                    return Err(BackupError::from(error).into());
                }
            };
            self.check_incarnation(message.incarnation)?;
            let (last_index, complete_until) = (message.last_index, message.complete_until);
            let now = clock::now();
            if !message.entries.iter().all(archive::is_read_only) {
                changed = now;
            }
            self.upkeep.count(message.encoded_len());
            writer.push(message)?;
            let is_idle = now - changed > IDLE_INTERVAL;
            let due = if is_idle { interval.max(IDLE_INTERVAL) } else { interval };
            // Allow for jitter: messages arrive about once a second.
            let is_store_due =
                now - stored + Duration::from_millis(500) >= due || writer.buffered_bytes() >= BUFFERED_BYTES_MAX;
            let is_check_due = checked.is_none_or(|checked| now - checked >= CHECK_INTERVAL);
            let is_last_run = self.archiver.is_last_run();
            let is_upkeep_due = self.upkeep.is_due(now);
            let may_store = is_store_due || is_check_due || is_last_run || is_upkeep_due;
            // The new settings may require encryption, so the buffered entries are left to the next process.
            if may_store && self.archiver.has_new_configuration() {
                return Ok(());
            }
            if is_store_due || is_upkeep_due {
                writer.flush()?;
                clone_check::record_archive_end(self.archiver.local_backups().state, writer.head());
                stored = now;
            }
            if is_upkeep_due {
                self.keep_up()?;
                self.record(writer);
            }
            self.remove_obsolete(REMOVALS_MAX);

            if last_run.is_none() && is_last_run {
                last_run = self.member.position().ok().map(|it| (it, clock::now()));
            }
            if let Some((end, since)) = &last_run {
                let is_confirmed = complete_until > end.now || since.elapsed() > CONFIRMATION_TIMEOUT;
                if last_index >= end.applied_index && is_confirmed {
                    return self.finish(writer);
                }
            } else if is_check_due {
                checked = Some(now);
                let has_other_archiver = self.has_other_archiver(checked_head, writer)?;
                checked_head = writer.head();
                self.record(writer);
                self.check_free_space()?;
                if has_other_archiver {
                    return Ok(writer.flush()?);
                }
            }
        }
    }

    fn finish(&mut self, writer: &mut SegmentWriter<'_>) -> Result<(), CommandError> {
        writer.flush()?;
        self.record(writer);
        if self.archiver.arguments.once {
            self.remove_obsolete(usize::MAX);
        }
        let last = writer.head().last;
        let text = format!("entries up to {last} are in {}", self.storage.display_location());
        let output = self.archiver.output;
        output.log(StepStatus::Ok, PHASE, &text, json!({ "last": last }));
        output.result(ArchivedLog { last });
        Ok(())
    }

    fn record(&mut self, writer: &SegmentWriter<'_>) {
        let position = self.member.position().ok();
        let head = writer.head();
        let behind = position
            .filter(|position| position.applied_index > head.last.0)
            .map_or(0, |position| position.now.saturating_sub(head.end().0));
        let problem = if head.clock.is_none() {
            let text = "the newest entries have no timestamps, because the leader runs etcd or an earlier release";
            if !self.archiver.arguments.once {
                return self.archiver.record_pause(text.to_owned());
            }
            Some(text.to_owned())
        } else if self.contested >= CONTESTED_CHECKS {
            Some("another host keeps writing to this archive; if it is a clone, stop its server, run provision recover --force-new-cluster there, and restart this archiver".to_owned())
        } else {
            self.archiver.backup_failed.as_ref().map(|(_, why)| why.clone())
        };
        self.archiver.record(behind, problem);
    }

    /// Whether another host is now the active archiver. `since` is the segment that was the chain's head at the
    /// previous call.
    fn has_other_archiver(&mut self, since: Segment, writer: &mut SegmentWriter<'_>) -> Result<bool, BackupError> {
        let own = writer.take_stored();
        if self.role == ArchiverRole::Alone {
            return Ok(false);
        }
        let recent = (UnixTime::now() - 2 * CHECK_INTERVAL).max(UnixTime(self.position.now));
        let is_other = |segment: &Segment| {
            segment.checksum.is_none_or(|checksum| !own.contains(&checksum)) && segment.end() >= recent
        };
        let has_other = self.storage.list_after(since)?.iter().any(is_other);
        self.contested = if has_other { self.contested + 1 } else { 0 };
        if self.role == ArchiverRole::Fallback {
            return Ok(has_other);
        }
        // Keep archiving while there is no leader, because no other host would take over. A member that shuts down
        // closes the stream itself, after sending its last entries.
        let status = self.member.status().ok();
        Ok(status.is_some_and(|it| it.leader_id.is_some_and(|leader| leader != it.member_id)))
    }
}

/// The failed call, if a backup or the archive has failed because of a member.
pub(super) fn member_error(error: &CommandError) -> Option<&MemberError> {
    match error.downcast_ref()? {
        BackupError::Member(error) => Some(error),
        _ => None,
    }
}
