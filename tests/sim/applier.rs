//! The applying side of a member: the server's [`ApplyLoop`] with a simulated disk.
//!
//! A disk job takes effect either when it begins or when it ends, chosen at random; applying continues in between.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ::member::{
    AfterCommit, AppliedChanges, ApplyLoop, ApplyOptions, ApplyOutcome, CompactionAction, PendingChange, PendingCommit,
    ReplacedState, snapshot_db_name,
};
use bytes::Bytes;
use consensus::{Entry, EntryKind, Index, SnapshotReceived};
use fastrand::Rng;
use holdfast_tests::random::{self, Choices};
use mvcc::{CompactionStep, View};
use state_machine::{AppliedEntry, LeaseClocks, MemberChange, StateMachineSettings, schema};
use storage::{Batch, Committed, DefragPass, StorageError, Store};

use crate::data_dir::paths;
use crate::member::{Effect, Member};
use crate::planted_bugs::Bug;
use crate::scenario::{CrashPoint, MILLISECOND, Micros, Scenario};
use crate::watches::Watches;
use crate::world::{Failure, MemberInstance, World};

/// Batches of entries that are applied before the responses are sent.
const APPLY_BATCHES_MAX: usize = 64;
/// The pause between two steps of a compaction, and also the time to read the records of one step.
const COMPACTION_PAUSE: Micros = 2 * MILLISECOND;
/// The number of changes that triggers an immediate commit.
const COMMIT_OPERATIONS: u64 = 10_000;
/// The number of pages that one step of a defrag pass writes.
const DEFRAG_PAGES: u64 = 4;
/// The number of entries between two comparisons of the whole state.
const DIGEST_EVERY: u64 = 16;

/// The settings of the state machine, the same on all members.
pub(crate) const SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 2,
    persist_lease_checkpoints: false,
    learners_max: 1,
    verifies_checksums: true,
};

/// The pace of commits, snapshots and compactions.
pub(crate) fn apply_pace(scenario: &Scenario) -> ApplyOptions {
    ApplyOptions {
        commit_interval: scenario.commit_interval.map(Duration::from_micros),
        commit_operations: COMMIT_OPERATIONS,
        snapshot_count: scenario.snapshot_count,
        compaction_step: scenario.compaction_step,
        compaction_pause: Duration::from_micros(COMPACTION_PAUSE),
    }
}

/// The state of the apply thread and of the threads downstream of it.
pub(crate) struct Applier {
    pub(crate) apply_loop: ApplyLoop<()>,
    store: Store,
    rng: Rng,
    /// Effects from consensus for the apply thread.
    pub(crate) inbox: VecDeque<Effect>,
    /// The disk job in progress, and its continuation.
    job: Option<(DiskJob, AfterJob)>,
    installing: Option<SnapshotReceived>,
    /// The compaction step in progress, and the time at which its records are read.
    reading: Option<(Micros, CompactionStep)>,
    pub(crate) watches: Watches,
    pub(crate) leases: LeaseClocks,
    /// The state for readers.
    pub(crate) view: View,
    /// The last entry in `view`.
    pub(crate) published_index: u64,
}

type DiskWork = Box<dyn FnOnce(&mut Store) -> Result<Committed, StorageError>>;

enum DiskJob {
    /// Takes effect at its end, but not before the log is durable up to this index.
    Deferred(DiskWork, Index),
    Done(Committed),
}

enum AfterJob {
    Committed(AfterCommit<()>),
    Rewritten,
    Replaced(SnapshotReceived),
}

impl Applier {
    pub(crate) fn new(
        instance: MemberInstance,
        store: Store,
        apply_loop: ApplyLoop<()>,
        scenario: &Arc<Scenario>,
    ) -> Applier {
        let machine = apply_loop.machine();
        let view = machine.view();
        Applier {
            store,
            rng: random::generator(scenario.seed ^ (instance.id << 32) ^ (instance.generation << 48)),
            inbox: VecDeque::new(),
            job: None,
            installing: None,
            reading: None,
            watches: Watches::new(scenario, view.revision()),
            leases: LeaseClocks::new(machine.leases()),
            view,
            published_index: machine.applied().index,
            apply_loop,
        }
    }

    /// The next time at which work is due without further input.
    pub(crate) fn next_due(&self) -> Option<Micros> {
        let due = self.apply_loop.next_due(self.job.is_some());
        let due = due.map(|due| due.as_micros() as Micros);
        let reads_at = self.reading.as_ref().map(|(at, _)| *at);
        due.into_iter().chain(reads_at).min()
    }

    /// The state that must be the same on all members, as text.
    pub(crate) fn digest(&self) -> Result<String, Failure> {
        let machine = self.apply_loop.machine();
        let mut leases: Vec<String> = machine
            .leases()
            .iter()
            .map(|(id, lease)| {
                let keys: Vec<_> = lease.keys().collect();
                format!("{id:?} for {} s with {keys:?}", lease.ttl)
            })
            .collect();
        leases.sort();
        let keys = machine.view().hash(None)?;
        let members = machine.members().to_json();
        let members = String::from_utf8_lossy(&members);
        let configuration = self.apply_loop.configuration();
        Ok(format!("{keys:?} {members} {leases:?} {configuration:?}"))
    }

    /// The database file, for a full integrity check.
    pub(crate) fn committed(&self) -> &Committed {
        self.store.committed()
    }

    fn publish(&mut self) {
        self.view = self.apply_loop.machine().view();
        self.published_index = self.apply_loop.applied().index;
    }
}

impl Member {
    /// Whether the apply thread can proceed: a membership change waits until the raft thread is idle.
    pub(crate) fn can_apply(&self) -> bool {
        let is_blocked = match self.applier.inbox.front() {
            None => true,
            Some(Effect::Apply(entries)) => entries[0].kind != EntryKind::Normal && self.is_raft_busy(),
            Some(_) => false,
        };
        !is_blocked && !self.is_apply_paused && self.applier.installing.is_none()
    }

    /// The body of `apply_thread`'s loop.
    pub(crate) fn apply(&mut self, world: &mut World) -> Result<(), Failure> {
        self.is_apply_due = false;
        if self.applier.installing.is_none() {
            if self.has_bug(Bug::IndexAheadOfData) {
                self.start_job(world)?;
            }
            self.apply_pending(world)?;
            self.compact(world)?;
        }
        self.start_job(world)
    }

    /// Applies the waiting entries, publishes the state and sends the responses. Stops before a membership change if
    /// raft is busy, and at a snapshot from the leader.
    fn apply_pending(&mut self, world: &mut World) -> Result<(), Failure> {
        let mut responses = Vec::new();
        let mut last = None;
        for _ in 0..APPLY_BATCHES_MAX {
            if !self.can_apply() {
                break;
            }
            match self.applier.inbox.pop_front().expect("not empty") {
                Effect::SendSnapshot(envelope) => self.applier.apply_loop.send_snapshot(envelope),
                Effect::Install(received) => self.applier.installing = Some(received),
                Effect::Apply(mut entries) => {
                    let is_change = |entry: &Entry| entry.kind != EntryKind::Normal;
                    let changes = entries[1..].iter().position(is_change);
                    let rest = entries.split_off(changes.map_or(entries.len(), |at| at + 1));
                    if !rest.is_empty() {
                        self.applier.inbox.push_front(Effect::Apply(rest));
                    }
                    for entry in &entries {
                        responses.extend(self.apply_entry(entry, world)?);
                    }
                    last = entries.last().map(|entry| entry.index);
                }
                _ => unreachable!("it is for the raft thread"),
            }
        }
        let Some(last) = last else {
            return Ok(());
        };
        let applier = &mut self.applier;
        let AppliedChanges { leases, keys, .. } = applier.apply_loop.take_changes();
        for change in leases {
            applier.leases.apply_change(change, world.time());
        }
        applier.publish();
        applier.watches.publish(applier.view.clone(), keys);
        self.notify_applied(last);
        // Every member applies a request; only the member that received it responds.
        responses.retain(|applied| self.waiting.remove(&applied.id.0));
        for applied in responses {
            world.clients.on_write_response(&applied, &world.model)?;
        }
        Ok(())
    }

    fn apply_entry(&mut self, entry: &Entry, world: &mut World) -> Result<Option<AppliedEntry>, Failure> {
        let is_new = entry.index.0 > self.applier.apply_loop.applied().index;
        let applied = match self.applier.apply_loop.apply(entry)? {
            ApplyOutcome::Applied(applied) => applied,
            ApplyOutcome::Configure(pending) => Some(self.configure(pending)?),
        };
        if is_new && entry.index.0.is_multiple_of(DIGEST_EVERY) {
            let digest = self.applier.digest()?;
            world.checks.compare(self.instance.id, entry.index.0, digest)?;
            let view = self.applier.apply_loop.machine().view();
            world.checks.scrub(self.instance.id, entry.index.0, &view)?;
        }
        Ok(applied)
    }

    fn configure(&mut self, pending: PendingChange) -> Result<AppliedEntry, Failure> {
        let configuration = self.raft.apply_configuration(pending.change.as_ref())?;
        let apply_loop = &mut self.applier.apply_loop;
        let (applied, effective) = apply_loop.finish_member_change(pending, configuration);
        self.is_removed |= matches!(effective, Some(MemberChange::Remove(id)) if id.0 == self.instance.id);
        Ok(applied)
    }

    /// Advances the compaction. A step's records are read only after a delay, during which later entries are applied.
    fn compact(&mut self, world: &World) -> Result<(), Failure> {
        let applier = &mut self.applier;
        if let Some((_, step)) = applier.reading.take_if(|(at, _)| *at <= world.now) {
            let found = step.read(self.scenario.compaction_step)?;
            applier.apply_loop.finish_compaction_step(found, world.time());
        }
        if let CompactionAction::Scan(step) = applier.apply_loop.compact(world.time())? {
            applier.reading = Some((world.now + COMPACTION_PAUSE, step));
        }
        Ok(())
    }

    fn start_job(&mut self, world: &mut World) -> Result<(), Failure> {
        let applier = &mut self.applier;
        let is_busy = applier.job.is_some();
        let installing = applier.installing.clone().filter(|_| !is_busy);
        let mut needs_log = Index(0);
        let (work, then): (DiskWork, AfterJob) = if let Some(received) = installing {
            let name = snapshot_db_name(received.mark.index);
            let replace = move |store: &mut Store| store.replace(&paths().snap.join(name));
            (Box::new(replace), AfterJob::Replaced(received))
        } else if let Some(commit) = applier.apply_loop.next_commit(world.time(), is_busy) {
            let PendingCommit {
                batch,
                log_index,
                mut after,
            } = commit;
            if !self.has_bug(Bug::DatabaseAheadOfLog) {
                needs_log = log_index;
            }
            let batch = self.corrupt_applied_index(batch);
            if self.has_bug(Bug::LogCutEarly)
                && let Some(snapshot) = after.snapshot.take()
            {
                self.save_snapshot(snapshot);
            }
            let commit = |store: &mut Store| store.commit(batch);
            (Box::new(commit), AfterJob::Committed(after))
        } else if !is_busy && self.scenario.defrag && applier.rng.one_in(40) {
            let is_dense = applier.rng.one_in(2);
            let defrag = move |store: &mut Store| {
                let mut defrag = DefragPass::new(store.committed(), is_dense);
                store.defrag_step(&mut defrag, DEFRAG_PAGES)
            };
            (Box::new(defrag), AfterJob::Rewritten)
        } else {
            return Ok(());
        };
        let applier = &mut self.applier;
        let job = if applier.rng.one_in(2) && needs_log <= self.durable {
            DiskJob::Done(work(&mut applier.store)?)
        } else {
            DiskJob::Deferred(work, needs_log)
        };
        applier.job = Some((job, then));
        world.after_disk_io(self.instance, CrashPoint::JobBegun, Member::job_done);
        Ok(())
    }

    /// Writes a wrong applied index, if such a bug is planted.
    fn corrupt_applied_index(&self, mut batch: Batch) -> Batch {
        let applied = self.applier.apply_loop.applied().index;
        let wrong_index = match self.scenario.bug {
            Some(Bug::IndexAheadOfData) => self.raft.status().commit.0.max(applied),
            Some(Bug::IndexBehindData) => applied.saturating_sub(1),
            _ => return batch,
        };
        let key = Bytes::from_static(schema::CONSISTENT_INDEX);
        batch.put(schema::META, key, schema::encode_u64(wrong_index));
        batch
    }

    fn job_done(&mut self, world: &mut World) -> Result<(), Failure> {
        if matches!(self.applier.job, Some((DiskJob::Deferred(_, index), _)) if index > self.durable) {
            world.after_disk_io(self.instance, CrashPoint::JobBegun, Member::job_done);
            return Ok(());
        }
        let (job, then) = self.applier.job.take().expect("a job was begun");
        let committed = match job {
            DiskJob::Done(committed) => committed,
            DiskJob::Deferred(work, _) => work(&mut self.applier.store)?,
        };
        match then {
            AfterJob::Committed(after) => {
                self.applier.apply_loop.committed(committed.clone())?;
                for envelope in after.to_send {
                    world.send_snapshot(self.instance, envelope, committed.clone());
                }
                if let Some(snapshot) = after.snapshot {
                    self.save_snapshot(snapshot);
                }
            }
            AfterJob::Rewritten => self.applier.apply_loop.rewritten(committed)?,
            AfterJob::Replaced(received) => self.install(&received, committed)?,
        }
        self.applier.publish();
        self.apply(world)
    }

    /// Replaces the state with that of a snapshot from the leader.
    fn install(&mut self, received: &SnapshotReceived, committed: Committed) -> Result<(), Failure> {
        let applier = &mut self.applier;
        let ReplacedState { revision, .. } = applier.apply_loop.install_snapshot(received, committed)?;
        applier.leases = LeaseClocks::new(applier.apply_loop.machine().leases());
        (applier.installing, applier.reading) = (None, None);
        applier.publish();
        applier.watches.skip_to(revision, applier.view.revision());
        self.notify_applied(received.mark.index);
        Ok(())
    }
}
