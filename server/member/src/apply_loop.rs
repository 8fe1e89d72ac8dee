//! Decides when applied entries are committed to disk, when that allows truncating the log, and when a compaction takes
//! its next step.

use std::sync::Arc;
use std::time::Duration;

use consensus::{
    ConfState, ConfigurationChange, Entry, EntryKind, Envelope, NodeId, SnapshotMark,
    SnapshotReceived,
};
use mvcc::{Changed, CompactionState, CompactionStep, RECENT_BYTES_MAX, Revision, Scanned};
use state_machine::{
    Answer, Applied, AuthChange, Authored, CommandError, Fault, LeaseChange, MemberChange,
    MemberId, Members, Position, Refusal, RequestId, Settings, StateMachine, member_change,
};
use storage::raft_snapshot::RaftSnapshot;
use storage::{Batch, Committed, wal};

use crate::log_form::{recount_members, to_log_configuration};

/// When to commit, and how fast to compact.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// Longest time that a change waits for its commit.
    pub commit_interval: Duration,
    /// Number of changes that triggers a commit at once.
    pub commit_operations: u64,
    /// Applied entries between two raft snapshots.
    pub snapshot_count: u64,
    /// Keys or records that one step of a compaction examines.
    pub compaction_step: usize,
    /// Pause between two such steps.
    pub compaction_pause: Duration,
}

/// The state that the apply loop starts from.
pub struct Beginning {
    /// The state found at startup.
    pub machine: StateMachine,
    /// The settings to open a state with.
    pub settings: Settings,
    /// Consensus' configuration as of the last applied entry.
    pub configuration: ConfState,
    /// The index of the last raft snapshot.
    pub snapshot_index: u64,
    /// Whether the log after it holds requests of etcd's v2 API.
    pub has_old_requests: bool,
}

/// Whether a raft snapshot must truncate the log early. At startup, etcd reads its log from the last snapshot on. An
/// older version exits if it finds the newer cluster version there; from 3.6 on, etcd exits if it finds requests of the
/// v2 API, which 3.5 logs at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cut {
    Unneeded,
    /// When the member stops, before another program opens the log: such requests can be frequent.
    AtStop,
    /// With the next commit.
    Now,
}

/// The state machine, and everything that waits for its commits. `W` is a waiting caller.
///
/// The disk does one job at a time, and entries are applied meanwhile: the caller takes a [`PendingCommit`] when the
/// disk is idle, writes [`PendingCommit::batch`], and calls [`ApplyLoop::committed`]. Times are relative to an
/// arbitrary epoch.
pub struct ApplyLoop<W> {
    machine: StateMachine,
    settings: Settings,
    pace: Pace,
    /// Consensus' configuration as of the last applied entry.
    configuration: ConfState,
    /// Index of the last raft snapshot, finished or in progress.
    snapshot_index: u64,
    /// The cluster version after the last batch of entries.
    version: Option<(u64, u64)>,
    /// Whether the log since that snapshot holds something that another version of etcd cannot read.
    cut: Cut,
    /// When the oldest uncommitted change must be committed.
    commit_due: Option<Duration>,
    compaction_due: Option<Duration>,
    /// Messages that wait for a committed state to be sent with them.
    snapshots_to_send: Vec<Envelope>,
    /// Callers that wait for a commit.
    flushes: Vec<W>,
    /// Callers that wait until a compaction has durably deleted everything.
    compactions: Vec<(Revision, W)>,
}

/// The outcome of applying an entry.
pub enum Step {
    /// It was applied. There is no result if it had been applied before.
    Applied(Option<Applied>),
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
    result: Result<(), Refusal>,
}

/// The changes made by a batch of entries, for the components that track the state.
pub struct Changes {
    /// Leases that were granted, renewed or revoked.
    pub leases: Vec<LeaseChange>,
    /// Tokens that were issued or invalidated.
    pub auth: Vec<AuthChange>,
    /// Keys, by revision.
    pub keys: Vec<Changed>,
    /// The users that made the changes.
    pub authors: Vec<Authored>,
}

/// Changes for the disk.
pub struct Commit<W> {
    /// The changes.
    pub batch: Batch,
    /// Actions to take once they are durable.
    pub after: AfterCommit<W>,
}

/// Actions that must wait until a commit is durable.
pub struct AfterCommit<W> {
    /// Messages to be sent with the committed state.
    pub to_send: Vec<Envelope>,
    /// Save this raft snapshot, and remove the log before it.
    pub snapshot: Option<RaftSnapshot>,
    /// Callers that receive the committed state.
    pub waiting: Vec<W>,
}

impl<W> AfterCommit<W> {
    /// Whether a snapshot message or a waiting caller will copy the committed state.
    #[must_use]
    pub fn is_copied(&self) -> bool {
        !self.to_send.is_empty() || !self.waiting.is_empty()
    }
}

/// The next action that a compaction needs.
pub enum Compaction {
    /// Nothing now.
    Waits,
    /// Part of the index was compacted at this revision. Publish the state: the previous one keeps the old index in
    /// memory.
    Forgot(Revision),
    /// Call [`CompactionStep::read`], which reads from disk, and pass the result to
    /// [`ApplyLoop::finish_compaction_step`].
    Reads(CompactionStep),
}

/// The result of a step that has deleted records.
pub struct Deleted {
    /// The revision of the compaction.
    pub at: Revision,
    /// The number of records.
    pub records: usize,
    /// Whether there is nothing more to delete.
    pub is_last: bool,
}

/// The state before a leader's snapshot replaced it.
pub struct Replaced {
    /// Its revision. Later changes were not published to watchers.
    pub revision: Revision,
    /// Its members.
    pub members: Arc<Members>,
}

impl<W> ApplyLoop<W> {
    /// Starts with the state found at startup.
    #[must_use]
    pub fn new(beginning: Beginning, pace: Pace) -> ApplyLoop<W> {
        let Beginning {
            machine,
            settings,
            configuration,
            snapshot_index,
            has_old_requests,
        } = beginning;
        // The member may have stopped before it made the raft snapshot that a lower version needs.
        let cut = match has_old_requests || machine.downgrade().enabled {
            true => Cut::Now,
            false => Cut::Unneeded,
        };
        ApplyLoop {
            version: machine.members().version_numbers(),
            machine,
            settings,
            pace,
            configuration,
            snapshot_index,
            cut,
            commit_due: None,
            // An interrupted compaction resumes at once; the next input may be hours away.
            compaction_due: Some(Duration::ZERO),
            snapshots_to_send: Vec::new(),
            flushes: Vec::new(),
            compactions: Vec::new(),
        }
    }

    /// The state.
    #[must_use]
    pub fn machine(&self) -> &StateMachine {
        &self.machine
    }

    /// The state, for draining its pending notifications. Changes go through [`ApplyLoop::apply`].
    pub fn machine_mut(&mut self) -> &mut StateMachine {
        &mut self.machine
    }

    /// The last applied entry.
    #[must_use]
    pub fn applied(&self) -> Position {
        self.machine.applied()
    }

    /// Index of the last raft snapshot, finished or in progress.
    #[must_use]
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot_index
    }

    /// Consensus' configuration as of the last applied entry.
    #[must_use]
    pub fn configuration(&self) -> &ConfState {
        &self.configuration
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// When it cannot be applied, or the disk fails. The member must stop.
    pub fn apply(&mut self, entry: &Entry) -> Result<Step, Fault> {
        let position = Position {
            index: entry.index.0,
            term: entry.term.0,
        };
        let fault = |source| Fault::Entry {
            index: position.index,
            source,
        };
        match entry.kind {
            EntryKind::Normal => {
                let applied = self.machine.apply(position, &entry.data)?;
                Ok(Step::Applied(applied))
            }
            EntryKind::ConfigurationChange => {
                let change = ConfigurationChange::decode(&entry.data)
                    .map_err(|error| fault(CommandError::Malformed(error.to_string())))?;
                self.change_members(position, change)
                    .map(Step::Configure)
                    .map_err(fault)
            }
            EntryKind::ConfigurationChangeV2 => {
                Err(fault(CommandError::Unsupported("configuration change V2")))
            }
        }
    }

    /// A change applies to the members first, if it is valid, then to consensus.
    fn change_members(
        &mut self,
        position: Position,
        change: ConfigurationChange,
    ) -> Result<PendingChange, CommandError> {
        let context = change.context.clone().unwrap_or_default();
        let members = member_change(change.kind as i32, change.node_id.0, &context)?;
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

    /// Continues after a change of the members. Returns its result, and the change if it had an effect.
    pub fn configured(
        &mut self,
        pending: PendingChange,
        configuration: ConfState,
    ) -> (Applied, Option<MemberChange>) {
        self.configuration = configuration;
        let is_effective = pending.is_new && pending.result.is_ok();
        if is_effective {
            let ids = |ids: &[NodeId]| ids.iter().map(|id| MemberId(id.0)).collect::<Vec<_>>();
            let ConfState {
                voters, learners, ..
            } = &self.configuration;
            self.machine.set_configuration(&ids(voters), &ids(learners));
        }
        let applied = Applied {
            id: pending.id,
            operation: None,
            result: pending.result.map(|()| Answer::Done),
            revision: self.machine.store().revision(),
        };
        (applied, is_effective.then_some(pending.members))
    }

    /// Ends a batch of entries and returns their changes.
    pub fn take_changes(&mut self) -> Changes {
        self.look_at_log();
        Changes {
            leases: self.machine.take_lease_changes(),
            auth: self.machine.take_auth_changes(),
            keys: self.machine.take_changes(),
            authors: self.machine.take_authors(),
        }
    }

    /// Checks whether the applied entries require a raft snapshot.
    fn look_at_log(&mut self) {
        if self.machine.take_old_requests() {
            self.cut = self.cut.max(Cut::AtStop);
        }
        let version = self.machine.members().version_numbers();
        let before = std::mem::replace(&mut self.version, version);
        if before.is_some() && before != version {
            self.cut = Cut::Now;
        }
    }

    /// Sends this message with the state of the next commit.
    pub fn send_snapshot(&mut self, envelope: Envelope) {
        self.snapshots_to_send.push(envelope);
    }

    /// Gives this caller the state of the next commit.
    pub fn flush(&mut self, waiting: W) {
        self.flushes.push(waiting);
    }

    /// Truncates the log if another version of etcd would exit on it; otherwise drops the waiter. `is_truncating` says
    /// whether the commit in progress truncates it.
    pub fn cut_log(&mut self, waiting: W, is_cutting: bool) {
        self.look_at_log();
        if self.cut > Cut::Unneeded {
            self.cut = Cut::Now;
            self.flushes.push(waiting);
        } else if is_cutting {
            self.flushes.push(waiting);
        }
    }

    /// Makes this caller wait until the compaction at this revision has durably deleted everything.
    pub fn await_compaction(&mut self, at: Revision, waiting: W) {
        self.compactions.push((at, waiting));
    }

    /// Removes and returns the waiters whose compactions have finished.
    pub fn take_compacted(&mut self) -> Vec<W> {
        let finished = self.machine.store().compaction_finished();
        let ended = self
            .compactions
            .extract_if(.., |(at, _)| Some(*at) <= finished);
        ended.map(|(_, waiting)| waiting).collect()
    }

    /// The next deadline, if no further input arrives. Nothing is committed while the disk is busy.
    #[must_use]
    pub fn next_due(&self, is_disk_busy: bool) -> Option<Duration> {
        let commit_due = self.commit_due.filter(|_| !is_disk_busy);
        [commit_due, self.compaction_due]
            .into_iter()
            .flatten()
            .min()
    }

    /// The next commit, if one is due and the disk is idle.
    pub fn next_commit(&mut self, now: Duration, is_disk_busy: bool) -> Option<Commit<W>> {
        if self.commit_due.is_none() && self.machine.has_batch() {
            self.commit_due = Some(now + self.pace.commit_interval);
        }
        let is_due = !is_disk_busy && self.is_commit_due(now);
        is_due.then(|| self.commit())
    }

    fn is_commit_due(&mut self, now: Duration) -> bool {
        // At once, so that a raft snapshot has the members as of the entry at which etcd would create it.
        let is_cut_due = self.is_cut_due() || self.is_log_long(self.machine.applied());
        let store = self.machine.store();
        is_cut_due
            || !self.flushes.is_empty()
            || !self.snapshots_to_send.is_empty()
            || store.wants_commit()
            || store.batch().operations() as u64 >= self.pace.commit_operations
            || store.compaction_state() == CompactionState::WaitsForCommit
            || (store.compaction_finishes() && !self.compactions.is_empty())
            || self.commit_due.is_some_and(|due| due <= now)
    }

    /// Everything applied so far, as a commit.
    pub fn commit(&mut self) -> Commit<W> {
        let position = self.machine.applied();
        let snapshot = self.is_snapshot_due(position).then(|| {
            self.snapshot_index = position.index;
            RaftSnapshot {
                index: wal::Index(position.index),
                term: wal::Term(position.term),
                conf_state: to_log_configuration(&self.configuration),
                data: self.machine.members().to_v2_tree(position.index),
            }
        });
        self.commit_due = None;
        Commit {
            after: AfterCommit {
                to_send: self.snapshots_of(position),
                snapshot,
                waiting: std::mem::take(&mut self.flushes),
            },
            batch: self.machine.take_batch(),
        }
    }

    /// Whether the log must be truncated now, and has entries to truncate.
    fn is_cut_due(&self) -> bool {
        self.cut == Cut::Now && self.machine.applied().index > self.snapshot_index
    }

    /// Whether the log after the last raft snapshot is longer than it should be.
    fn is_log_long(&self, position: Position) -> bool {
        position.index > self.snapshot_index.saturating_add(self.pace.snapshot_count)
    }

    fn is_snapshot_due(&mut self, position: Position) -> bool {
        // A database received from a leader is still ahead of the log.
        let has_gap = self.machine.members_applied() < position.index;
        let is_due = !has_gap && (self.is_log_long(position) || self.is_cut_due());
        if is_due {
            self.cut = Cut::Unneeded;
        }
        is_due
    }

    /// Attaches the current snapshot to the queued snapshot messages and returns them.
    fn snapshots_of(&mut self, position: Position) -> Vec<Envelope> {
        let waiting = std::mem::take(&mut self.snapshots_to_send);
        if waiting.is_empty() {
            return waiting;
        }
        let mark = SnapshotMark {
            index: consensus::Index(position.index),
            term: consensus::Term(position.term),
            conf_state: self.configuration.clone(),
        };
        let data = self.machine.members().to_v2_tree(position.index);
        let with = |envelope: Envelope| envelope.with_snapshot(&mark, data.clone());
        waiting.into_iter().map(with).collect()
    }

    /// The changes of a commit are durable, and readers may see them there.
    ///
    /// # Errors
    /// When the disk fails. The member must stop.
    pub fn committed(&mut self, committed: Committed) -> Result<(), Fault> {
        Ok(self.machine.store().batch_committed(committed)?)
    }

    /// Switches to a rewritten database file: the same content in different pages.
    ///
    /// # Errors
    /// When the disk fails. The member must stop.
    pub fn rewritten(&mut self, committed: Committed) -> Result<(), Fault> {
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
    pub fn compact(&mut self, now: Duration) -> Result<Compaction, Fault> {
        let store = self.machine.store();
        if store.compaction_state() != CompactionState::Runs {
            self.compaction_due = None;
            return Ok(Compaction::Waits);
        }
        if self.compaction_due.is_some_and(|due| due > now) {
            return Ok(Compaction::Waits);
        }
        let at = store.compacting().unwrap_or_default();
        match store.begin_compact_step(self.pace.compaction_step)? {
            Some(step) => {
                self.compaction_due = None;
                Ok(Compaction::Reads(step))
            }
            None => {
                self.compaction_due = Some(now + self.pace.compaction_pause);
                Ok(Compaction::Forgot(at))
            }
        }
    }

    /// Deletes the records that [`CompactionStep::read`] found.
    pub fn compacted(&mut self, found: Scanned, now: Duration) -> Deleted {
        self.compaction_due = Some(now + self.pace.compaction_pause);
        let store = self.machine.store();
        let deleted = Deleted {
            at: store.compacting().unwrap_or_default(),
            records: found.deletions(),
            is_last: found.is_last(),
        };
        store.end_compact_step(found);
        deleted
    }

    /// Whether a [`CompactionStep`] of this state is being read.
    pub fn is_compaction_reading(&mut self) -> bool {
        self.machine.store().compaction_state() == CompactionState::Reads
    }

    /// Continues from a leader's snapshot, which is now the database. Nothing applied here is lost: the leader has
    /// committed everything that this member has.
    ///
    /// # Errors
    /// When the database cannot be used. The member must stop.
    pub fn replace(
        &mut self,
        received: &SnapshotReceived,
        committed: Committed,
    ) -> Result<Replaced, Fault> {
        let SnapshotReceived { mark, data } = received;
        let replaced = Replaced {
            revision: self.machine.view().revision(),
            members: self.machine.members(),
        };
        self.machine = StateMachine::open(committed, self.settings)?;
        self.machine.begin_at(Position {
            index: mark.index.0,
            term: mark.term.0,
        });
        recount_members(&mut self.machine, &mark.conf_state, data, []);
        self.configuration = mark.conf_state.clone();
        self.snapshot_index = mark.index.0;
        self.version = self.machine.members().version_numbers();
        self.cut = Cut::Unneeded;
        self.commit_due = None;
        self.compaction_due = None;
        Ok(replaced)
    }
}
