//! Archives the log for as long as this host is the active archiver.

use std::time::{Duration, Instant};

use prost::Message;
use proto::holdfastpb::PastMoment;
use serde_json::json;

use super::shortening::{Maintenance, ROOM_MIN, no_room};
use super::{ArchivedLog, Archiver, ArchiverRole, CHECK_INTERVAL, PHASE};
use crate::backup::catalog::ahead::{self, Ahead, Records};
use crate::backup::catalog::{BackupRepository, clone_check};
use crate::backup::making::{SegmentWriter, source};
use crate::backup::ownership::{HostIdentity, Lineage, Place};
use crate::backup::pruning::{Shortenable, make_room};
use crate::backup::stored::archive::{self, ArchiveStore, EntryChecksum, IDLE_INTERVAL, Segment, SegmentChain};
use crate::backup::stored::store::StoreError;
use crate::backup::stored::{BackupError, BackupMeta, BackupName, BaseBackup, Incarnation, LogIndex, UnixTime};
use crate::client::{LogPosition, MemberAddress, MemberClient, MemberError, client_urls};
use crate::clock;
use crate::command::{CommandError, Failure};
use crate::config::StoragePrefix;
use crate::desired::space::DiskUsage;
use crate::output::StepStatus;

/// Timeout for the next message of the log stream. A member sends one every second or two.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of the entries that are buffered in memory before they are stored.
const BUFFERED_BYTES_MAX: usize = 4 << 20;
/// A check of the disk may examine every segment, so it is repeated only after this many bytes, or after this time.
const SPACE_CHECK_BYTES: usize = 16 << 20;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long the final run before exit waits for a quorum to confirm that it has received all committed entries.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time between two rounds of pruning.
const UPKEEP_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// The maximum number of segments removed between two messages, so that pruning does not delay archiving.
const REMOVALS_MAX: usize = 5;
/// The delay before a failed backup is retried. It is long, because each attempt reads the whole database.
const BACKUP_RETRY: Duration = Duration::from_secs(1800);
/// How soon a default archive tries again to get the lock for its base backup.
const LOCK_RETRY: Duration = Duration::from_secs(3);
/// A margin for the delay between timestamping an entry and committing it.
const COMMIT_MARGIN: Duration = Duration::from_secs(2);
/// The number of consecutive checks that must find another host's segments before a conflict is reported. After a
/// leader change, the previous archiver stops within two checks. A follower's archiver writes a segment when it stops,
/// which up to two checks find, and an upgrade stops those of up to six followers in a row.
const CONTESTED_CHECKS: u32 = 2 * 6 + 1;
/// The incarnation value for messages from a member that does not report its incarnation.
const NO_INCARNATION: u64 = 0;

struct ArchiveSession<'a, 'c> {
    archiver: &'a mut Archiver<'c>,
    /// This host's member.
    member: MemberClient,
    role: ArchiverRole,
    position: &'a LogPosition,
    storage: &'a ArchiveStore<'c>,
    /// Segments to remove, oldest last, each with the id of its incarnation.
    obsolete: Vec<(StoragePrefix, Segment)>,
    upkeep_due: Instant,
    /// The number of consecutive checks that found new segments written by another host.
    contested: u32,
    space_check_due: Instant,
    /// The bytes that the last check of the disk has allowed, and that are not used yet.
    allowed_bytes: usize,
    /// The number of segments at the last check of a default archive's disk.
    segment_count: u64,
    /// Whether the bucket has refused a segment for lack of space.
    is_bucket_full: bool,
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
        obsolete: Vec::new(),
        upkeep_due: clock::now(),
        contested: 0,
        space_check_due: clock::now(),
        allowed_bytes: 0,
        segment_count: 0,
        is_bucket_full: false,
    };
    let result = session.archive();
    session.is_bucket_full = result
        .as_ref()
        .is_err_and(|error| matches!(error.downcast_ref(), Some(BackupError::Remote(error)) if error.is_full()));

    // A full bucket or disk refuses every segment until something is removed.
    if let Err(error) = &result
        && matches!(
            error.downcast_ref(),
            Some(BackupError::Remote(StoreError::Refused { .. }) | BackupError::InsufficientSpace { .. })
        )
        && session.find_obsolete(position).is_ok()
    {
        while !session.obsolete.is_empty() {
            session.remove_obsolete();
        }
    }
    if session.is_bucket_full && session.archiver.may_pause() {
        return Err(BackupError::ArchivePaused("the bucket is full".to_owned()).into());
    }
    result
}

impl<'a, 'c: 'a> ArchiveSession<'a, 'c> {
    fn archive(&mut self) -> Result<(), CommandError> {
        if self.archiver.local_backups().has_default_archive() {
            self.claim_space(0)?;
        }
        if let Err(error) = ahead::check_and_exchange(self.archiver.local_backups(), self.archiver.output) {
            self.archiver
                .warn(&format!("the comparison with the backups is incomplete: {error}"));
        }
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

    fn host(&self) -> HostIdentity {
        let local = self.archiver.local_backups();
        HostIdentity::new(
            local.spec,
            Some(self.position),
            local.spec.data_dir.as_path(),
            local.state,
        )
    }

    fn repository(&self) -> Result<BackupRepository<'c>, BackupError> {
        let local = self.archiver.local_backups();
        let repository = BackupRepository::open(&local.spec.backup, local.dir, self.archiver.output.bar(PHASE))?;
        Ok(repository.seen_by(&self.host()))
    }

    /// Whether the member has the last entry that changes the store in the chain up to `head`.
    fn has_last_change(&mut self, head: Segment) -> Result<bool, BackupError> {
        let chains = SegmentChain::all(&self.storage.list()?);
        let Some(chain) = chains.iter().find(|chain| chain.head() == head) else {
            return Ok(false);
        };
        let change = self.storage.last_change(chain);
        let log = self
            .member
            .log(change.last.0, EntryChecksum::encode(change.entry_checksum));
        Ok(change.entry_checksum.is_some() && log.and_then(|mut log| log.next(MESSAGE_TIMEOUT)).is_ok())
    }

    /// Records that the chain up to `head` has entries that the cluster has lost, unless the member has only discarded
    /// them. This must precede the next chain, because no later run compares this one with the log.
    fn record_if_ahead(&mut self, head: Segment, is_contradicted: bool) -> Result<(), BackupError> {
        // After this read, a lagging follower has all committed entries.
        self.member.check_linearizable_read()?;
        let position = self.member.position()?;
        self.check_incarnation(position.incarnation.unwrap_or(NO_INCARNATION))?;
        if (!is_contradicted && position.applied_index >= head.last.0) || self.has_last_change(head)? {
            return Ok(());
        }

        // What a clone has archived is not lost.
        let own = self.repository()?.incarnation(position.storage_prefix())?;
        if !own.of_copies.is_empty() && own.chains.iter().all(|chain| chain.head() != head) {
            return Ok(());
        }

        let mut records = self.archiver.records(&position);
        records.add(Ahead::of_archive(
            self.storage,
            head,
            position.storage_prefix(),
            position.now,
        ))?;
        ahead::exchange(&mut records, &self.archiver.configuration.spec.backup, &self.host())?;
        if let Some(ahead) = records.undecided() {
            self.archiver.warn(&format!("{ahead}. Next: provision recover"));
        }
        Ok(())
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
            None if !self.has_room_for_base()? => return Err(no_room(self.archiver.local_backups()).into()),
            None => (
                LogIndex(position.applied_index),
                UnixTime(position.now),
                "a new backup".to_owned(),
            ),
        };
        let writer = SegmentWriter::start_chain(self.storage, index, time - COMMIT_MARGIN)?;
        let text = format!("the archive begins after entry {index}, with {base}");
        self.archiver.output.log(StepStatus::Changed, PHASE, &text, json!({}));
        self.upkeep_due = clock::now();
        Ok(writer)
    }

    /// A required archive always tries, and reports the failure.
    fn has_room_for_base(&mut self) -> Result<bool, CommandError> {
        if !self.archiver.local_backups().has_default_archive() {
            return Ok(true);
        }
        let usage = Maintenance::new(self.archiver, &mut self.member).usage()?;
        Ok(usage.allows_new_base(ROOM_MIN))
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

    fn check_incarnation(&self, found: u64) -> Result<(), BackupError> {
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
        for url in others.flat_map(|other| client_urls(&other)) {
            let fill = || {
                let mut source = source::connect(&MemberAddress::new(spec, url))?;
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
            if let Err(error) = self.claim_space(message.encoded_len()) {
                // On a full disk, the member still has the entries when there is space again.
                let flushed = writer.flush();
                if !self.archiver.may_pause() {
                    flushed?;
                }
                return Err(error);
            }
            writer.push(message)?;
            let is_idle = now - changed > IDLE_INTERVAL;
            let due = if is_idle { interval.max(IDLE_INTERVAL) } else { interval };
            // Allow for jitter: messages arrive about once a second.
            let is_store_due =
                now - stored + Duration::from_millis(500) >= due || writer.buffered_bytes() >= BUFFERED_BYTES_MAX;
            let is_check_due = checked.is_none_or(|checked| now - checked >= CHECK_INTERVAL);
            let is_last_run = self.archiver.is_last_run();
            let may_store = is_store_due || is_check_due || is_last_run || now >= self.upkeep_due;
            // The new settings may require encryption, so the buffered entries are left to the next process.
            if may_store && self.archiver.has_new_configuration() {
                return Ok(());
            }
            if is_store_due {
                writer.flush()?;
                clone_check::record_archive_end(self.archiver.local_backups().state, writer.head());
                stored = now;
            }
            if now >= self.upkeep_due {
                writer.flush()?;
                self.upkeep()?;
                if self.archiver.state.pause.is_some() {
                    self.record(writer);
                }
            }
            self.remove_obsolete();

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
                if has_other_archiver || self.archiver.is_idle() {
                    return Ok(writer.flush()?);
                }
            }
        }
    }

    /// Checks that a local archive has space for `bytes` more.
    fn claim_space(&mut self, bytes: usize) -> Result<(), CommandError> {
        let is_due = bytes > self.allowed_bytes || clock::now() >= self.space_check_due;
        if is_due && self.archiver.configuration.spec.backup.remote.is_none() {
            self.allowed_bytes = if self.archiver.local_backups().has_default_archive() {
                self.shorten_for(bytes)?
            } else {
                self.check_share(bytes)?
            };
            self.space_check_due = clock::now() + SPACE_CHECK_INTERVAL;
        }
        self.allowed_bytes = self.allowed_bytes.saturating_sub(bytes);
        Ok(())
    }

    /// Refuses to let a required archive take the server's share of the disk, or the space of the next backup. Returns the
    /// bytes that it may write before the next check.
    fn check_share(&mut self, bytes: usize) -> Result<usize, BackupError> {
        let space = self.archiver.local_backups();
        let (wanted, next_backup) = (bytes.max(SPACE_CHECK_BYTES), self.member.status()?.size.bytes());

        // The size of the archive, for which every segment is examined, matters only if space is short.
        let server = DiskUsage::without_backups(space.spec, space.dir)?.divide(space.spec);
        if !server.has_spare(wanted as u64 + next_backup) {
            let shares = space.shares()?;
            space.require(&shares, shares.missing_for_archive(wanted as u64, next_backup))?;
        }
        Ok(wanted)
    }

    /// Like [`ArchiveSession::check_share`], for a default archive.
    fn shorten_for(&mut self, bytes: usize) -> Result<usize, CommandError> {
        let wanted = ROOM_MIN.max(bytes as u64);
        let usage = make_room(&mut Maintenance::new(self.archiver, &mut self.member), wanted)?;
        if usage.room() < wanted {
            return Err(no_room(self.archiver.local_backups()).into());
        }

        // A job may have removed the segments that continue the newest backup.
        if usage.segment_count < std::mem::replace(&mut self.segment_count, usage.segment_count) {
            self.upkeep_due = clock::now();
        }
        let room = usize::try_from(usage.room()).unwrap_or(usize::MAX);
        Ok(room.min(bytes.max(SPACE_CHECK_BYTES)))
    }

    fn finish(&mut self, writer: &mut SegmentWriter<'_>) -> Result<(), CommandError> {
        writer.flush()?;
        self.record(writer);
        while self.archiver.arguments.once && !self.obsolete.is_empty() {
            self.remove_obsolete();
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
            if self.archiver.may_pause() {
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

    /// Takes a backup if the chain has no base backup, or none newer than `keep`. Also finds the segments that are no
    /// longer needed.
    fn upkeep(&mut self) -> Result<(), CommandError> {
        let (arguments, output) = (self.archiver.arguments, self.archiver.output);
        let keep = self.archiver.configuration.spec.backup.archive.keep.as_duration();
        self.upkeep_due = clock::now() + (keep / 2).min(UPKEEP_INTERVAL_MAX);
        let position = self.member.position().map_err(BackupError::from)?;
        // After a move, a backup must say which machine writes the archive.
        let machine = self.host().author.machine.unwrap_or_default();
        let since = (UnixTime(position.now) - keep).max(machine.archives_from.unwrap_or_default());
        let lineage = self.find_obsolete(&position)?;
        let own = lineage.get(position.storage_prefix());
        let newest = own.and_then(|own| own.starts_of(own.chains.last()?).pop());
        let newest = newest.map(|start| start.time());
        if newest > Some(since) {
            self.archiver.backup_failed = None;
            return Ok(());
        }
        let failed = self.archiver.backup_failed.as_ref();
        if failed.is_none_or(|(at, _)| at.elapsed() >= BACKUP_RETRY) {
            let (has_room, local) = (self.has_room_for_base()?, self.archiver.local_backups());
            if !has_room && newest.is_some() {
                return Ok(());
            }
            let mut maintenance = Maintenance::new(self.archiver, &mut self.member);
            if !maintenance.try_lock()? {
                // The other command may be making the backup.
                self.upkeep_due = clock::now() + LOCK_RETRY;
                return Ok(());
            }
            if !has_room {
                // Segments that continue no backup would only make a recovery ask about them.
                local.remove_archive(output)?;
                return Err(no_room(local).into());
            }
            let made = maintenance.make_base();
            drop(maintenance);
            self.archiver.backup_failed = match made {
                Ok(()) => None,
                // A member error may be transient, so do not delay the next attempt.
                Err(error)
                    if member_error(&error).is_some()
                        || matches!(error.downcast_ref(), Some(MemberError::Unreachable { .. })) =>
                {
                    return Err(error);
                }
                Err(error) if arguments.once => return Err(error),
                Err(error) if self.archiver.may_pause() && super::is_cause_for_pause(&error) => return Err(error),
                Err(error) => Some((
                    clock::now(),
                    format!("the backup that the archive needs has failed: {error}"),
                )),
            };
        }
        if self.archiver.backup_failed.is_some() {
            self.upkeep_due = self.upkeep_due.min(clock::now() + IDLE_INTERVAL);
        }
        Ok(())
    }

    /// Finds the segments that are no longer needed, and returns this host's lineage.
    fn find_obsolete(&mut self, position: &LogPosition) -> Result<Lineage, BackupError> {
        let (spec, directory) = (self.archiver.local_backups().spec, self.archiver.local_backups().dir);
        let (repository, host) = (self.repository()?, self.host());
        let mut lineage = repository.lineage(&host)?;
        // An archive in a bucket must not depend on this host's disk, so only backups that are stored in the same place
        // as the archive count as base backups.
        lineage.retain_bases(|base| base.remote.is_some() == spec.backup.remote.is_some());

        let own = position.storage_prefix();
        let since = match lineage.get(own) {
            Some(own) => {
                let since = keep_segments_since(&repository, own, UnixTime(position.now))?;
                match own.newest_backup() {
                    Some(newest) if self.is_bucket_full && spec.backup.archive.is_default => {
                        since.max(newest.meta.usable_from().min(UnixTime(position.now)))
                    }
                    _ => since,
                }
            }
            None => UnixTime::MIN,
        };

        // Another host may have found data that is ahead, or the operator may have given it up there.
        let mut records = self.archiver.records(position);
        records.fetch(&spec.backup)?;
        ahead::adopt_decision(&mut self.member, &mut records)?;
        let is_shared = spec.backup.remote.is_some() || Place::of_dir(directory) == Place::Shared;
        let moved_at = host.unconfirmed_move(UnixTime(position.now)).filter(|_| is_shared);
        let protected_until = Records::protected_until(directory, || position.incarnation).max(moved_at.map(|at| at.0));

        self.obsolete.clear();
        // A predecessor may be the source of a clone, which still runs and has its own retention.
        let own_ids = repository.own_ids(&host);
        let is_own = |incarnation: &&Incarnation| {
            let has_only_own_backups = own_ids.contains(&incarnation.id) || incarnation.bases.is_empty();
            incarnation.id == own || (spec.backup.remote.is_none() && has_only_own_backups)
        };
        for incarnation in lineage.incarnations.iter().filter(is_own) {
            let all = repository.storage(incarnation.id)?.list()?;
            let obsolete = incarnation
                .obsolete_segments(&all, since)
                .into_iter()
                .filter(|segment| Some(segment.end().0) > protected_until);
            self.obsolete.extend(obsolete.map(|it| (incarnation.id, it)));
        }
        self.obsolete.reverse();
        Ok(lineage)
    }

    /// Removes obsolete segments. A bucket may refuse deletes by design, so a failed removal does not count as a
    /// failure of the archive.
    fn remove_obsolete(&mut self) {
        let spec = &self.archiver.configuration.spec;
        let directory = self.archiver.arguments.backup_dir.dir(spec);
        let count = if spec.backup.remote.is_some() {
            REMOVALS_MAX
        } else {
            100 * REMOVALS_MAX
        };
        let now = self.obsolete.split_off(self.obsolete.len().saturating_sub(count));
        let removed = now.iter().rev().try_for_each(|(id, segment)| {
            if *id == self.position.storage_prefix() {
                self.storage.remove(*segment)
            } else {
                archive::open(&spec.backup, directory, *id)?.remove(*segment)
            }
        });
        if let Err(error) = removed {
            self.obsolete.clear();
            if !std::mem::replace(&mut self.archiver.has_reported_pruning, true) {
                self.archiver
                    .warn(&format!("old segments stay in the archive: {}", error.with_advice()));
            }
        }
    }
}

/// The time from which on all segments stay. That is the start of the retention period, unless the backup before
/// that start could not be read: the segments that continue it are needed once it is readable again.
fn keep_segments_since(
    repository: &BackupRepository<'_>,
    own: &Incarnation,
    now: UnixTime,
) -> Result<UnixTime, BackupError> {
    let since = own.retained_since(&repository.settings.archive, now);
    let Some(remote) = &repository.remote else {
        return Ok(since);
    };

    // A read may fail only once, so this listing is compared with the one from which `own` was built.
    for backup in remote.list(Some(own.id))?.iter().rev() {
        let time = UnixTime(BackupName::parse(&backup.name).map_or(0, |name| name.unix_seconds));
        match own.bases.iter().find(|base| base.meta.name == backup.name) {
            Some(base) if base.meta.usable_from() <= since => break,
            None if backup.may_be_valid() && time <= since => return Ok(time - IDLE_INTERVAL),
            _ => {}
        }
    }
    Ok(since)
}

/// The failed call, if a backup or the archive has failed because of a member.
pub(super) fn member_error(error: &CommandError) -> Option<&MemberError> {
    match error.downcast_ref()? {
        BackupError::Member(error) => Some(error),
        _ => None,
    }
}
