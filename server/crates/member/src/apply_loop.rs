//! Decides when applied entries are committed to disk, when that allows truncating the log, and when a compaction takes
//! its next step.

use std::sync::Arc;
use std::time::Duration;

use consensus::{
    ConfState, ConfigurationChange, Entry, EntryKind, Envelope, Index, NodeId, SnapshotMark, SnapshotReceived,
};
use mvcc::{CompactionState, CompactionStep, RECENT_BYTES_MAX, Revision, RevisionEvents, ScanResult};
use state_machine::{
    AppliedEntry, AuthChange, AuthoredRevisions, CommandError, CommandResult, KeyOperations, LeaseChange, LogPosition,
    MemberChange, MemberId, Members, RequestError, RequestId, StateMachine, StateMachineError, StateMachineSettings,
    decode_member_change,
};
use storage::raft_snapshot::RaftSnapshot;
use storage::{Batch, Committed, wal};

use crate::compaction_pacing::CompactionPacing;
use crate::membership::rebuild_members;

/// A raft snapshot is due after this much, however few the entries. With the default count, large ones would take
/// 15 GB, also if they all fail.
const LOG_BYTES_MAX: usize = 512 << 20;

/// The default interval of commits; etcd's value.
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);
/// The same while the changes are smaller than [`SMALL_BATCH_BYTES`]. The two syncs of such a commit cost more than its
/// pages, and the log has made the changes durable already.
const SMALL_BATCH_INTERVAL: Duration = Duration::from_millis(500);
const SMALL_BATCH_BYTES: usize = 256 << 10;

/// When to commit, and how fast to compact.
#[derive(Debug, Clone, Copy)]
pub struct ApplyOptions {
    /// Longest time that a change waits for its commit. With `None`, that depends on the size of the changes.
    pub commit_interval: Option<Duration>,
    /// A commit starts immediately once this many changes are pending.
    pub commit_operations: u64,
    /// Applied entries between two raft snapshots.
    pub snapshot_count: u64,
    /// Keys or records that one step of a compaction examines.
    pub compaction_step: usize,
    /// The shortest pause between two steps of a compaction.
    pub compaction_pause: Duration,
}

/// The state that the apply loop starts from.
pub struct ApplyStartState {
    /// The state found at startup.
    pub machine: StateMachine,
    /// The settings for opening a state machine.
    pub settings: StateMachineSettings,
    /// The raft configuration as of the last applied entry.
    pub configuration: ConfState,
    /// The index of the last raft snapshot.
    pub snapshot_index: u64,
    /// Whether the log after the last raft snapshot contains etcd v2 API requests.
    pub has_v2_requests: bool,
}

/// Whether the log must be truncated early, by a raft snapshot, so that etcd can start on the data directory. At
/// startup, etcd reads its log from the last snapshot on. An older etcd exits if it finds a newer cluster version in
/// those entries. etcd 3.6 and later exit if they find v2 API requests, which etcd 3.5 logs at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LogTruncation {
    Unneeded,
    /// Truncate when the member stops, before another binary opens the log. This is used for v2 requests, which can be
    /// too frequent to truncate the log after each request.
    AtStop,
    /// Truncate with the next commit.
    Now,
}

/// The state machine, and everything that waits for its commits. `W` is a waiting caller.
///
/// Only one disk write is in progress at a time, and entries continue to be applied during the write. When the disk is
/// idle, the caller takes a [`PendingCommit`], writes [`PendingCommit::batch`], and calls [`ApplyLoop::committed`].
/// Times are relative to an arbitrary epoch.
pub struct ApplyLoop<W> {
    machine: StateMachine,
    settings: StateMachineSettings,
    options: ApplyOptions,
    /// The raft configuration as of the last applied entry.
    configuration: ConfState,
    /// Index of the last raft snapshot, finished or in progress.
    snapshot_index: Index,
    /// The last entry that was applied since the start.
    last_entry: Index,
    /// The size of the entries after the last raft snapshot.
    log_bytes: usize,
    /// The cluster version after the last batch of entries.
    version: Option<(u64, u64)>,
    /// Whether the log after the last raft snapshot has entries that another version of etcd cannot read.
    truncation: LogTruncation,
    /// When the oldest uncommitted change was made, and when it must be committed.
    uncommitted_since: Option<Duration>,
    commit_due: Option<Duration>,
    pacing: CompactionPacing,
    /// Snapshot messages that wait for the next commit, because they carry the committed state.
    snapshots_to_send: Vec<Envelope>,
    /// Callers that wait for a commit.
    flushes: Vec<W>,
    /// Callers that wait until a compaction has durably deleted everything.
    compactions: Vec<(Revision, W)>,
}

/// The outcome of applying an entry.
pub enum ApplyOutcome {
    /// The entry was applied. The value is `None` if the entry had already been applied before.
    Applied(Option<AppliedEntry>),
    /// A membership change: pass [`PendingChange::change`] to consensus, and the resulting configuration to
    /// [`ApplyLoop::finish_member_change`].
    Configure(PendingChange),
}

/// A membership change that is not applied to consensus yet.
pub struct PendingChange {
    /// The change; `None` if it was rejected and has no effect.
    pub change: Option<ConfigurationChange>,
    id: RequestId,
    is_new: bool,
    members: MemberChange,
    result: Result<(), RequestError>,
}

/// The changes made by a batch of entries, for the components that track the state.
pub struct AppliedChanges {
    /// Leases that were granted, renewed or revoked.
    pub leases: Vec<LeaseChange>,
    /// Tokens that were issued or invalidated.
    pub auth: Vec<AuthChange>,
    /// Key changes, by revision.
    pub keys: Vec<RevisionEvents>,
    /// The users that made the changes.
    pub authors: Vec<AuthoredRevisions>,
}

/// A batch of changes that is ready to be committed to the database.
pub struct PendingCommit<W> {
    /// The changes.
    pub batch: Batch,
    /// The commit must wait until the log is durable up to this index. Neither Holdfast nor etcd starts with a database
    /// that is ahead of its log.
    pub log_index: Index,
    /// Actions to take once the changes are durable.
    pub after: AfterCommit<W>,
}

/// Actions that must wait until a commit is durable.
pub struct AfterCommit<W> {
    /// Snapshot messages to send, together with the committed state.
    pub to_send: Vec<Envelope>,
    /// Save this raft snapshot, and remove the log before it.
    pub snapshot: Option<RaftSnapshot>,
    /// Callers that receive the committed state.
    pub waiters: Vec<W>,
}

impl<W> AfterCommit<W> {
    /// Whether a snapshot message or a waiting caller will copy the committed state.
    #[must_use]
    pub fn has_readers(&self) -> bool {
        !self.to_send.is_empty() || !self.waiters.is_empty()
    }
}

/// The next action that a compaction needs.
pub enum CompactionAction {
    /// There is nothing to do now.
    Idle,
    /// Part of the index was compacted at this revision. The caller should publish the new state, because the
    /// previously published state keeps the old index in memory.
    IndexCompacted(Revision),
    /// Call [`CompactionStep::read`], which reads from disk, and pass the result to
    /// [`ApplyLoop::finish_compaction_step`].
    Scan(CompactionStep),
}

/// The result of a step that has deleted records.
pub struct CompactionProgress {
    /// The revision of the compaction.
    pub at: Revision,
    /// The number of records that the step deleted.
    pub records: usize,
    /// Whether there is nothing more to delete.
    pub is_last: bool,
}

/// The state before a leader's snapshot replaced it.
pub struct ReplacedState {
    /// The revision of the replaced state. Later changes were not published to watchers.
    pub revision: Revision,
    /// The members in the replaced state.
    pub members: Arc<Members>,
}

impl<W> ApplyLoop<W> {
    /// Starts with the state found at startup.
    #[must_use]
    pub fn new(start: ApplyStartState, options: ApplyOptions) -> ApplyLoop<W> {
        let ApplyStartState {
            machine,
            settings,
            configuration,
            snapshot_index,
            has_v2_requests,
        } = start;

        // The member may have stopped before it made the raft snapshot that an older etcd version needs, so make that
        // snapshot with the first commit.
        let truncation = if has_v2_requests || machine.downgrade().enabled {
            LogTruncation::Now
        } else {
            LogTruncation::Unneeded
        };

        ApplyLoop {
            version: machine.members().version_numbers(),
            machine,
            settings,
            options,
            configuration,
            snapshot_index: Index(snapshot_index),
            last_entry: Index(0),
            log_bytes: 0,
            truncation,
            uncommitted_since: None,
            commit_due: None,
            pacing: CompactionPacing::new(options.compaction_pause),
            snapshots_to_send: Vec::new(),
            flushes: Vec::new(),
            compactions: Vec::new(),
        }
    }

    /// The state machine.
    #[must_use]
    pub fn machine(&self) -> &StateMachine {
        &self.machine
    }

    /// The state machine, for draining its pending notifications. All other changes must go through
    /// [`ApplyLoop::apply`].
    pub fn machine_mut(&mut self) -> &mut StateMachine {
        &mut self.machine
    }

    /// The last applied entry.
    #[must_use]
    pub fn applied(&self) -> LogPosition {
        self.machine.applied()
    }

    /// Index of the last raft snapshot, finished or in progress.
    #[must_use]
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot_index.0
    }

    /// The raft configuration as of the last applied entry.
    #[must_use]
    pub fn configuration(&self) -> &ConfState {
        &self.configuration
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// When the entry cannot be applied, or the disk fails. The member must stop.
    pub fn apply(&mut self, entry: &Entry) -> Result<ApplyOutcome, StateMachineError> {
        let position = LogPosition {
            index: entry.index.0,
            term: entry.term.0,
        };
        self.last_entry = entry.index;
        self.log_bytes += entry.data.len();

        let entry_error = |source| StateMachineError::Entry {
            index: position.index,
            source,
        };
        match entry.kind {
            EntryKind::Normal => {
                let applied = self.machine.apply(position, &entry.data)?;
                Ok(ApplyOutcome::Applied(applied))
            }
            EntryKind::ConfChange => {
                let change = ConfigurationChange::decode(&entry.data)
                    .map_err(|error| entry_error(CommandError::Malformed(error.to_string())))?;
                self.change_members(position, change)
                    .map(ApplyOutcome::Configure)
                    .map_err(entry_error)
            }
            EntryKind::ConfChangeV2 => Err(entry_error(CommandError::Unsupported("configuration change V2"))),
        }
    }

    /// Applies a membership change to the state machine's member list if the change is valid. The caller applies it to
    /// consensus afterwards.
    fn change_members(
        &mut self,
        position: LogPosition,
        change: ConfigurationChange,
    ) -> Result<PendingChange, CommandError> {
        let context = change.context.clone().unwrap_or_default();
        let members = decode_member_change(change.kind as i32, change.node_id.0, &context)?;

        let is_new = position.index > self.machine.members_applied();
        let result = self.machine.apply_member_change(position, members.clone());
        Ok(PendingChange {
            id: RequestId(change.id),
            change: result.is_ok().then_some(change),
            is_new,
            members,
            result,
        })
    }

    /// Completes a membership change after consensus has applied it. Returns the result of the entry, and the change if
    /// it had an effect.
    pub fn finish_member_change(
        &mut self,
        pending: PendingChange,
        configuration: ConfState,
    ) -> (AppliedEntry, Option<MemberChange>) {
        self.configuration = configuration;

        // A rejected change has no effect, and a replayed one is already in the state.
        let is_effective = pending.is_new && pending.result.is_ok();
        if is_effective {
            let ids = |ids: &[NodeId]| ids.iter().map(|id| MemberId(id.0)).collect::<Vec<_>>();
            let ConfState { voters, learners, .. } = &self.configuration;
            self.machine.set_configuration(&ids(voters), &ids(learners));
        }

        let applied = AppliedEntry {
            id: pending.id,
            operation: None,
            key_operations: KeyOperations::default(),
            result: pending.result.map(|()| CommandResult::Done),
            revision: self.machine.store().revision(),
        };
        (applied, is_effective.then_some(pending.members))
    }

    /// Ends a batch of entries and returns their changes.
    pub fn take_changes(&mut self) -> AppliedChanges {
        self.check_log_truncation();

        // The records that clients write set the pace of a compaction.
        let keys = self.machine.take_changes();
        let written = keys.iter().map(|revision| revision.events.len()).sum();
        self.pacing.record_writes(written);

        AppliedChanges {
            leases: self.machine.take_lease_changes(),
            auth: self.machine.take_auth_changes(),
            keys,
            authors: self.machine.take_authors(),
        }
    }

    /// Checks whether the applied entries require a raft snapshot.
    fn check_log_truncation(&mut self) {
        if self.machine.take_v2_request_flag() {
            self.truncation = self.truncation.max(LogTruncation::AtStop);
        }

        // A cluster's first version replaces no other, so it needs no truncation.
        let version = self.machine.members().version_numbers();
        let before = std::mem::replace(&mut self.version, version);
        let has_version_changed = before.is_some() && before != version;
        if has_version_changed {
            self.truncation = LogTruncation::Now;
        }
    }

    /// Queues a snapshot message, to be sent with the state of the next commit.
    pub fn send_snapshot(&mut self, envelope: Envelope) {
        self.snapshots_to_send.push(envelope);
    }

    /// Queues `waiter` to receive the state of the next commit.
    pub fn flush(&mut self, waiter: W) {
        self.flushes.push(waiter);
    }

    /// Schedules a log truncation if another version of etcd would exit on the current log. `is_truncating` says
    /// whether the commit in progress already truncates the log. In both cases `waiter` waits for the next commit;
    /// otherwise it is dropped.
    pub fn truncate_log(&mut self, waiter: W, is_truncating: bool) {
        self.check_log_truncation();
        if self.truncation > LogTruncation::Unneeded {
            self.truncation = LogTruncation::Now;
            self.flushes.push(waiter);
        } else if is_truncating {
            self.flushes.push(waiter);
        }
    }

    /// Makes this caller wait until the compaction at this revision has durably deleted everything.
    pub fn await_compaction(&mut self, at: Revision, waiter: W) {
        self.compactions.push((at, waiter));
    }

    /// Removes and returns the waiters whose compactions have finished.
    pub fn take_compacted(&mut self) -> Vec<W> {
        let finished = self.machine.store().last_finished_compaction();
        let ended = self.compactions.extract_if(.., |(at, _)| Some(*at) <= finished);
        ended.map(|(_, waiting)| waiting).collect()
    }

    /// The time at which the loop must run next if no further input arrives. The commit deadline is ignored while the
    /// disk is busy.
    #[must_use]
    pub fn next_due(&self, is_disk_busy: bool) -> Option<Duration> {
        let commit_due = if is_disk_busy { None } else { self.commit_due };
        commit_due.into_iter().chain(self.compaction_due()).min()
    }

    fn compaction_due(&self) -> Option<Duration> {
        self.pacing.due(!self.compactions.is_empty())
    }

    /// The next commit, if one is due and the disk is idle.
    pub fn next_commit(&mut self, now: Duration, is_disk_busy: bool) -> Option<PendingCommit<W>> {
        // The interval begins with the oldest uncommitted change, so later changes do not postpone the commit.
        let is_compaction_blocked = self.machine.store().is_compaction_blocked_by_readers();
        if self.machine.has_batch() || is_compaction_blocked {
            let is_small = self.machine.store().batch().bytes() < SMALL_BATCH_BYTES && !is_compaction_blocked;
            let default = if is_small {
                SMALL_BATCH_INTERVAL
            } else {
                COMMIT_INTERVAL
            };
            let since = *self.uncommitted_since.get_or_insert(now);
            self.commit_due = Some(since.saturating_add(self.options.commit_interval.unwrap_or(default)));
        }

        let is_due = !is_disk_busy && self.is_commit_due(now);
        is_due.then(|| self.commit())
    }

    fn is_commit_due(&mut self, now: Duration) -> bool {
        // Commit immediately, so that the raft snapshot records the membership at the same entry at which etcd would
        // create the snapshot.
        let is_truncation_due = self.is_truncation_due() || self.is_log_long(self.machine.applied());
        let is_awaited = !self.flushes.is_empty() || !self.snapshots_to_send.is_empty();
        let is_interval_over = self.commit_due.is_some_and(|due| due <= now);

        let store = self.machine.store();
        let is_batch_large =
            store.wants_commit() || store.batch().operations() as u64 >= self.options.commit_operations;

        // A compaction has finished only when its last deletions are durable.
        let is_compaction_blocked = store.compaction_state() == CompactionState::AwaitingCommit;
        let ends_awaited_compaction = store.is_compaction_finishing() && !self.compactions.is_empty();
        let compaction_needs_commit = is_compaction_blocked || ends_awaited_compaction;

        is_truncation_due || is_awaited || is_interval_over || is_batch_large || compaction_needs_commit
    }

    /// Returns a commit that contains everything applied so far.
    pub fn commit(&mut self) -> PendingCommit<W> {
        let position = self.machine.applied();
        let snapshot = self.is_snapshot_due(position).then(|| self.begin_snapshot(position));

        (self.uncommitted_since, self.commit_due) = (None, None);
        PendingCommit {
            after: AfterCommit {
                to_send: self.take_snapshot_messages(position),
                snapshot,
                waiters: std::mem::take(&mut self.flushes),
            },
            batch: self.machine.take_batch(),
            log_index: self.last_entry,
        }
    }

    /// Returns the raft snapshot of the current state, and measures the log from its position on.
    fn begin_snapshot(&mut self, position: LogPosition) -> RaftSnapshot {
        let index = Index(position.index);
        assert!(index > self.snapshot_index, "raft snapshots advance");

        self.snapshot_index = index;
        self.log_bytes = 0;
        self.truncation = LogTruncation::Unneeded;

        RaftSnapshot {
            index,
            term: wal::Term(position.term),
            conf_state: self.configuration.clone(),
            data: self.machine.members().to_v2_tree(position.index),
        }
    }

    /// Whether the log must be truncated now, and has entries to truncate.
    fn is_truncation_due(&self) -> bool {
        self.truncation == LogTruncation::Now && Index(self.machine.applied().index) > self.snapshot_index
    }

    /// Whether the log after the last raft snapshot is longer than it should be.
    fn is_log_long(&self, position: LogPosition) -> bool {
        let entries = position.index.saturating_sub(self.snapshot_index.0);
        let has_too_many_entries = entries > self.options.snapshot_count;
        let has_too_many_bytes = entries > 0 && self.log_bytes > LOG_BYTES_MAX;
        has_too_many_entries || has_too_many_bytes
    }

    fn is_snapshot_due(&self, position: LogPosition) -> bool {
        // No raft snapshot is made while a database received from a leader is still ahead of the log.
        let has_gap = self.machine.members_applied() < position.index;
        !has_gap && (self.is_log_long(position) || self.is_truncation_due())
    }

    /// Attaches the current snapshot to the queued snapshot messages and returns them.
    fn take_snapshot_messages(&mut self, position: LogPosition) -> Vec<Envelope> {
        let mut waiting = std::mem::take(&mut self.snapshots_to_send);
        // The receiver would reject the message of an earlier term, but only after the whole transfer.
        waiting.retain(|envelope| envelope.term().0 >= position.term);
        if waiting.is_empty() {
            return waiting;
        }

        let mark = SnapshotMark {
            index: Index(position.index),
            term: consensus::Term(position.term),
            conf_state: self.configuration.clone(),
        };
        let data = self.machine.members().to_v2_tree(position.index);
        let attach_snapshot = |envelope: Envelope| envelope.with_snapshot(&mark, data.clone());
        waiting.into_iter().map(attach_snapshot).collect()
    }

    /// Reports that a commit is durable, so that readers may now read its changes from the database.
    ///
    /// # Errors
    /// When the disk fails. The member must stop.
    pub fn committed(&mut self, committed: Committed) -> Result<(), StateMachineError> {
        Ok(self.machine.store().batch_committed(committed)?)
    }

    /// Switches to a rewritten database file: the same content in different pages.
    ///
    /// # Errors
    /// When the disk fails. The member must stop.
    pub fn rewritten(&mut self, committed: Committed) -> Result<(), StateMachineError> {
        Ok(self.machine.store().file_rewritten(committed)?)
    }

    /// Whether so many uncommitted changes are in memory that no more entries should be applied now.
    pub fn is_full(&mut self) -> bool {
        self.machine.store().recent_bytes() >= RECENT_BYTES_MAX
    }

    /// Takes the next step of a compaction, if the pause after the last one is over.
    ///
    /// # Errors
    /// When the disk fails. The member must stop.
    pub fn compact(&mut self, now: Duration) -> Result<CompactionAction, StateMachineError> {
        // Without a step to take, the end of the pause must not wake the loop.
        let store = self.machine.store();
        let can_step =
            store.compaction_state() == CompactionState::Runnable && !store.is_compaction_blocked_by_readers();
        if !can_step {
            self.pacing.end_pause();
            return Ok(CompactionAction::Idle);
        }

        let is_pausing = self.compaction_due().is_some_and(|due| due > now);
        if is_pausing {
            return Ok(CompactionAction::Idle);
        }

        let store = self.machine.store();
        let at = store.compacting_revision().unwrap_or_default();
        match store.begin_compact_step(self.options.compaction_step)? {
            Some(step) => {
                self.pacing.end_pause();
                Ok(CompactionAction::Scan(step))
            }
            None => {
                self.pacing.start_pause(now, 0);
                Ok(CompactionAction::IndexCompacted(at))
            }
        }
    }

    /// Deletes the records that [`CompactionStep::read`] found.
    pub fn finish_compaction_step(&mut self, scanned: ScanResult, now: Duration) -> CompactionProgress {
        self.pacing.start_pause(now, scanned.deletions());

        // The progress is read first, because the last step ends the compaction.
        let store = self.machine.store();
        let deleted = CompactionProgress {
            at: store.compacting_revision().unwrap_or_default(),
            records: scanned.deletions(),
            is_last: scanned.is_last(),
        };

        store.end_compact_step(scanned);
        deleted
    }

    /// Whether a [`CompactionStep`] of the current state machine is reading its records.
    pub fn is_compaction_reading(&mut self) -> bool {
        self.machine.store().compaction_state() == CompactionState::Scanning
    }

    /// Replaces the state machine with a leader's snapshot, which is now the database. No applied entry is lost,
    /// because the leader has committed every entry that this member has applied.
    ///
    /// # Errors
    /// When the database cannot be used. The member must stop.
    pub fn install_snapshot(
        &mut self,
        received: &SnapshotReceived,
        committed: Committed,
    ) -> Result<ReplacedState, StateMachineError> {
        let SnapshotReceived { mark, data, .. } = received;
        let replaced = ReplacedState {
            revision: self.machine.view().revision(),
            members: self.machine.members(),
        };

        // The members in a database that etcd has written may be wrong, so the raft snapshot decides about them.
        self.machine = StateMachine::open(committed, self.settings)?;
        self.machine.start_at(LogPosition {
            index: mark.index.0,
            term: mark.term.0,
        });
        rebuild_members(&mut self.machine, &mark.conf_state, data, []);
        assert!(mark.index > self.last_entry, "a snapshot never undoes an entry");

        // The log now begins at the snapshot, and the uncommitted changes are gone with the old state.
        self.configuration = mark.conf_state.clone();
        self.snapshot_index = mark.index;
        self.log_bytes = 0;
        self.version = self.machine.members().version_numbers();
        self.truncation = LogTruncation::Unneeded;
        (self.uncommitted_since, self.commit_due) = (None, None);
        self.pacing.end_pause();
        Ok(replaced)
    }
}
