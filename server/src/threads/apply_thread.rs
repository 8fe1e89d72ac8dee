//! Owns the state machine: receives committed entries, sends responses, publishes new views.
//!
//! After each batch of entries, the thread publishes the new state before it sends the responses, so a client that has
//! its response sees the effect in every later read. The thread periodically passes the changes to `commit_thread`, and
//! runs compaction in small steps between batches.
//!
//! [`member::ApplyLoop`], which the simulation also runs, decides when to apply and commit. This file adds the channels
//! and the clock, and notifies the components that track the state.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use consensus::{Entry, SnapshotReceived};
use member::{
    AfterCommit, AppliedChanges, ApplyLoop, ApplyOutcome, CompactionAction, CompactionProgress, CopyMarker,
    PendingChange, PendingCommit, ReplacedState,
};
use mvcc::{CompactionStep, EventKind, RevisionEvents, ScanResult};
use state_machine::{AlarmKind, AppliedEntry, AuthChange, MemberId, RequestError, StateMachineError};
use storage::Committed;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use crate::auth::TokenProvider;
use crate::config::DefragPace;
use crate::peer::Transport;
use crate::revision_log::RevisionLog;
use crate::space::{Budgets, SpaceGuard};
use crate::sys::clock;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::slow_request;
use crate::telemetry::trace::{CommittedEntries, EntryTimings};
use crate::threads::checkpoints::Checkpoints;
use crate::threads::compaction_report::CompactionReport;
use crate::threads::defrag_scheduler::DefragScheduler;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::{ApplyInput, CommitJob, JobResult, RaftInput};
use crate::threads::lessor::Lessor;
use crate::threads::raft_queue::RaftSender;
use crate::threads::requests::{RequestTracker, is_request_of};
use crate::threads::views::{AppliedState, ConsensusState, Views};
use crate::threads::watch::WatchHub;

use alarm_report::AlarmReport;
use key_counts::KeyCounts;
use member_changes::MemberChanges;
pub(crate) use sharing::{ApplyThread, InlineApply, is_small_batch};

mod alarm_report;
mod key_counts;
mod member_changes;
mod sharing;

/// Maximum number of entry batches that are applied before a new state is published and the responses are sent.
const INPUT_BATCH_MAX: usize = 64;
/// How long to wait for input when no work is due. The exact value does not matter.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A caller that waits for a commit.
type CommitWaiter = oneshot::Sender<Committed>;

/// The state of the thread.
pub(crate) struct Applier {
    id: MemberId,
    apply_loop: ApplyLoop<CommitWaiter>,
    /// Directory of the database and of databases received in a leader's snapshot.
    snapshot_dir: PathBuf,
    /// Entries that take longer than this to apply are logged.
    slow_apply: Duration,
    started: Instant,
    raft: RaftSender,
    jobs: SyncSender<CommitJob>,
    outcomes: Receiver<Result<JobResult, storage::StorageError>>,
    requests: Arc<RequestTracker>,
    views: Arc<Views>,
    consensus: Arc<ConsensusState>,
    lessor: Arc<Lessor>,
    watches: Arc<WatchHub>,
    tokens: Arc<TokenProvider>,
    space: Arc<SpaceGuard>,
    /// See [`ApplyInput::PrepareBudgets`].
    prepared_budgets: Option<Budgets>,
    copy_marker: Arc<CopyMarker>,
    metrics: Arc<Metrics>,
    revision_log: Arc<RevisionLog>,
    transport: Transport,
    members: MemberChanges,
    alarms: AlarmReport,
    /// Set if consensus stopped before it reported the configuration that results from an entry. Uncommitted changes
    /// are then discarded.
    is_consensus_stopped: bool,
    job: Option<RunningJob>,
    compaction_steps: SyncSender<CompactionStep>,
    compaction_results: Receiver<Result<ScanResult, mvcc::MvccError>>,
    compaction_report: CompactionReport,
    defrag_scheduler: DefragScheduler,
    checkpoints: Checkpoints,
}

/// The initial state and settings of the thread.
pub(crate) struct ApplyThreadInit {
    /// This member.
    pub id: MemberId,
    /// The state recovered at startup, and the commit schedule.
    pub apply_loop: ApplyLoop<oneshot::Sender<Committed>>,
    /// Directory of the database.
    pub snapshot_dir: PathBuf,
    /// When the database file is shrunk.
    pub defrag_pace: DefragPace,
    /// Entries that take longer than this to apply are logged.
    pub slow_apply: Duration,
}

/// Channels to the other threads.
pub(crate) struct ApplyChannels {
    /// The transport to the other members.
    pub transport: Transport,
    /// Reports the removal of this member.
    pub failure: UnboundedSender<NodeFailure>,
    /// The channel to `raft_thread`.
    pub raft: RaftSender,
    /// The channel to `commit_thread`, which takes one job at a time.
    pub jobs: SyncSender<CommitJob>,
    /// The results of the jobs of `commit_thread`.
    pub outcomes: Receiver<Result<JobResult, storage::StorageError>>,
    /// The channel to `compaction_thread`, which takes one step at a time.
    pub compaction_steps: SyncSender<CompactionStep>,
    /// The results of the steps of `compaction_thread`.
    pub compaction_results: Receiver<Result<ScanResult, mvcc::MvccError>>,
    /// Schedules index checkpoints.
    pub checkpoints: Checkpoints,
    /// The requests that wait for responses.
    pub requests: Arc<RequestTracker>,
    /// Publishes the state for readers.
    pub views: Arc<Views>,
    /// The status of consensus.
    pub consensus: Arc<ConsensusState>,
    /// Tracks the remaining time of leases.
    pub lessor: Arc<Lessor>,
    /// Notifies watchers.
    pub watches: Arc<WatchHub>,
    /// Has the sizes of the prefixes with a budget.
    pub space: Arc<SpaceGuard>,
    pub copy_marker: Arc<CopyMarker>,
    /// The valid auth tokens.
    pub tokens: Arc<TokenProvider>,
    pub metrics: Arc<Metrics>,
    /// Records the time and author of each revision.
    pub(crate) revision_log: Arc<RevisionLog>,
}

/// The job running on `commit_thread`, with its follow-up actions.
enum RunningJob {
    Commit(AfterCommit<CommitWaiter>),
    Replace,
    Defrag { moved_before: u64 },
}

impl Applier {
    pub(crate) fn new(init: ApplyThreadInit, channels: ApplyChannels) -> Applier {
        let ApplyThreadInit {
            id,
            apply_loop,
            snapshot_dir,
            defrag_pace,
            slow_apply,
        } = init;
        let metrics = channels.metrics;
        let last_reclaim = channels.space.last_reclaim.clone();
        let alarms = AlarmReport::new(apply_loop.machine().alarms(), metrics.clone());
        Applier {
            id,
            apply_loop,
            snapshot_dir,
            slow_apply,
            started: clock::monotonic(),
            raft: channels.raft,
            jobs: channels.jobs,
            outcomes: channels.outcomes,
            requests: channels.requests,
            views: channels.views,
            consensus: channels.consensus,
            lessor: channels.lessor,
            watches: channels.watches,
            tokens: channels.tokens,
            space: channels.space,
            prepared_budgets: None,
            copy_marker: channels.copy_marker,
            revision_log: channels.revision_log,
            members: MemberChanges::new(id, channels.transport.clone(), channels.failure),
            transport: channels.transport,
            alarms,
            is_consensus_stopped: false,
            job: None,
            compaction_steps: channels.compaction_steps,
            compaction_results: channels.compaction_results,
            compaction_report: CompactionReport::new(metrics.clone()),
            defrag_scheduler: DefragScheduler::new(defrag_pace, metrics.clone(), last_reclaim),
            checkpoints: channels.checkpoints,
            metrics,
        }
    }

    fn now(&self) -> Duration {
        clock::monotonic() - self.started
    }

    fn prepare(&self) -> Result<(), StateMachineError> {
        self.space.budgets().measure(&self.views.load().view)?;
        Ok(self.update_quota_guard()?)
    }

    /// Follows each batch of inputs, and each timeout.
    fn run_background_work(&mut self) -> Result<(), StateMachineError> {
        self.finish_jobs()?;
        self.notify_compaction_waiters();
        self.compact()?;
        self.checkpoints.poll(self.apply_loop.machine_mut());
        self.start_job();
        self.apply_backpressure()
    }

    fn next_wait(&mut self) -> Duration {
        let is_disk_busy = self.job.is_some();
        let due = self.apply_loop.next_due(is_disk_busy);
        let wait = due.map(|due| due.saturating_sub(self.now()));
        let now = clock::monotonic();
        let defrag_due = if is_disk_busy {
            None
        } else {
            self.defrag_scheduler.next_due(now)
        };
        let checkpoint_due = self.checkpoints.next_due(self.apply_loop.machine_mut().store());
        let shortest = defrag_due
            .into_iter()
            .chain(checkpoint_due)
            .map(|due| due.saturating_duration_since(now))
            .chain(wait)
            .min();
        shortest.unwrap_or(IDLE_TIMEOUT)
    }

    /// Takes the queued inputs, applies them, publishes the state and responds. Returns false when the thread must
    /// stop.
    fn process_inputs(
        &mut self,
        first: ApplyInput,
        mut queued: impl FnMut() -> Option<ApplyInput>,
    ) -> Result<bool, StateMachineError> {
        let mut responses = Vec::new();
        let mut pings = Vec::new();
        let mut next = Some(first);
        let mut taken = 0;
        let mut last = None;
        let mut keep_running = true;
        let mut install = None;
        while let Some(input) = next.take() {
            match input {
                ApplyInput::Install(received) => install = Some(received),
                ApplyInput::SendSnapshot(envelope) => self.apply_loop.send_snapshot(envelope),
                ApplyInput::Entries(committed) => {
                    self.apply_all(&committed, &mut responses)?;
                    if self.is_consensus_stopped {
                        return Ok(false);
                    }
                    last = committed.entries.last().map(|entry| entry.index).or(last);
                }
                ApplyInput::Wake => {}
                ApplyInput::Flush(waiting) => self.apply_loop.flush(waiting),
                ApplyInput::TruncateLog(waiting) => {
                    let is_snapshot_pending = self.is_snapshot_pending();
                    self.apply_loop.truncate_log(waiting, is_snapshot_pending);
                }
                ApplyInput::Defragment(waiting) => self.defrag_scheduler.request_defrag(waiting),
                ApplyInput::AwaitCompaction(at, waiting) => {
                    self.apply_loop.await_compaction(at, waiting);
                }
                ApplyInput::PrepareBudgets(budgets, reply) => {
                    self.prepared_budgets = Some(Budgets::new(&budgets).plus_sizes_of(&self.space.budgets()));
                    // The changes of this batch are counted below, so they follow the published view too.
                    let _ = reply.send(self.views.load().view.clone());
                }
                ApplyInput::EnforceBudgets(added, reply) => {
                    let _ = reply.send(self.enforce_budgets(&added));
                }
                ApplyInput::Ping(reply) => pings.push(reply),
                ApplyInput::Stop => keep_running = false,
            }
            taken += 1;
            if keep_running && install.is_none() && taken < INPUT_BATCH_MAX {
                next = queued();
            }
        }
        if let Some(last) = last {
            self.alarms.update(self.apply_loop.machine().alarms());
            let AppliedChanges {
                leases,
                auth,
                keys,
                authors,
            } = self.apply_loop.take_changes();
            self.lessor.apply_changes(leases, self.apply_loop.applied());
            self.tokens.apply_changes(auth);
            self.revision_log.authors.record(authors);
            self.space.budgets().update(&self.views.load().view, &keys)?;
            if let Some(prepared) = &self.prepared_budgets {
                prepared.update(&self.views.load().view, &keys)?;
            }
            self.publish();
            self.update_quota_guard()?;
            self.count_put_bytes(&keys);
            // After the state, so that a stream sees a revocation before any event that follows it in the log.
            self.watches.publish(self.views.load().view.clone(), keys);
            // Update the applied index before responding: consensus accepts one membership change at a time, and a
            // client may request the next change as soon as it has its result. `raft_thread` polls this index whenever
            // it wakes, so that thread needs a notification only while it is waiting to start an election.
            self.consensus.set_applied(last);
            if self.consensus.leader() == 0 {
                // `raft_thread` exits before this thread only during shutdown, so a lost notification does not matter.
                self.raft.send(RaftInput::Applied);
            }
            let now = clock::monotonic();
            for (_, timings) in &mut responses {
                if let Some(timings) = timings {
                    timings.applied = now;
                }
            }
            self.requests.complete(responses);
        }
        for reply in pings {
            // The caller may have stopped waiting, so a send error is ignored.
            let _ = reply.send(());
        }
        if let Some(received) = install {
            self.install(&received)?;
        }
        Ok(keep_running)
    }

    fn update_quota_guard(&self) -> Result<(), mvcc::MvccError> {
        let state = self.views.load();
        self.space.observe(&state.view, &state.quota_record)
    }

    fn enforce_budgets(&mut self, added: &Budgets) -> bool {
        let Some(prepared) = self.prepared_budgets.take() else {
            return false;
        };
        self.space.set_budgets(prepared.plus_sizes_of(added));
        true
    }

    fn count_put_bytes(&self, changes: &[RevisionEvents]) {
        let bytes: usize = changes
            .iter()
            .flat_map(|changed| &changed.events)
            .filter(|event| event.kind == EventKind::Put)
            .map(|event| event.pair.key().len() + event.pair.value().len())
            .sum();
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.metrics.mvcc.total_put_size.inc_by(bytes);
    }

    fn apply_all(
        &mut self,
        committed: &CommittedEntries,
        responses: &mut Vec<(AppliedEntry, Option<EntryTimings>)>,
    ) -> Result<(), StateMachineError> {
        let mut started = clock::monotonic();
        let mut key_counts = KeyCounts::default();
        let mut logged = committed.logged.iter().peekable();
        for entry in &committed.entries {
            let is_new = entry.index.0 > self.apply_loop.applied().index;
            let revision_before = self.revision();
            let applied = self.apply(entry)?;
            if self.is_consensus_stopped {
                return Ok(());
            }
            if is_new {
                let revision = self.revision();
                self.revision_log.record_entry(entry, revision_before, revision);
            }
            let ended = clock::monotonic();
            let took = ended - started;
            started = ended;
            if took > self.slow_apply {
                self.metrics.server.slow_apply.inc();
                slow_request::log_apply(took, self.slow_apply, entry, applied.as_ref());
            }
            let Some(applied) = applied else {
                continue;
            };
            key_counts.add(applied.key_operations, is_request_of(self.id, applied.id));
            if let Some(operation) = applied.operation {
                // As in etcd, a compacted revision is no failure: several clients may compact the same revision.
                let success = matches!(applied.result, Ok(_) | Err(RequestError::Compacted));
                let metric = self.metrics.server.apply_duration(operation, success);
                metric.observe(took);
            }
            while logged.next_if(|batch| batch.last < entry.index).is_some() {}
            let timings = logged.peek().map(|batch| EntryTimings {
                logged: **batch,
                committed: committed.at,
                applied: ended,
            });
            responses.push((applied, timings));
        }
        key_counts.report(&self.metrics.mvcc);
        Ok(())
    }

    fn revision(&mut self) -> i64 {
        self.apply_loop.machine_mut().store().revision().0
    }

    fn apply(&mut self, entry: &Entry) -> Result<Option<AppliedEntry>, StateMachineError> {
        match self.apply_loop.apply(entry)? {
            ApplyOutcome::Applied(applied) => Ok(applied),
            ApplyOutcome::Configure(pending) => Ok(self.configure(pending)),
        }
    }

    /// Passes a membership change to consensus, and waits for the resulting configuration.
    fn configure(&mut self, mut pending: PendingChange) -> Option<AppliedEntry> {
        let (reply, configuration) = sync_channel(1);
        let change = pending.change.take();
        self.raft.send(RaftInput::Configuration { change, reply });
        let Ok(configuration) = configuration.recv() else {
            self.is_consensus_stopped = true;
            return None;
        };
        let (applied, effective) = self.apply_loop.finish_member_change(pending, configuration);
        if let Some(change) = effective {
            self.members.apply(change);
        }
        Some(applied)
    }

    /// Installs a snapshot received from the leader.
    fn install(&mut self, received: &SnapshotReceived) -> Result<(), StateMachineError> {
        let mark = &received.mark;
        let applied_before = self.apply_loop.applied().index;
        tracing::info!(
            "current-snapshot-index" = self.apply_loop.snapshot_index(),
            "current-applied-index" = applied_before,
            "incoming-leader-snapshot-index" = mark.index.0,
            "incoming-leader-snapshot-term" = mark.term.0,
            "applying snapshot"
        );
        let in_progress = self.metrics.server.snapshot_apply_in_progress.clone();
        in_progress.set(1);
        // 1. Replace the database, once the running job on the old database has finished.
        while self.job.is_some() {
            if !self.wait_for_job()? {
                return Ok(());
            }
        }
        if self.apply_loop.is_compaction_reading() {
            // Discard the result of the running compaction step, because it belongs to the state that is being
            // replaced.
            let _ = self.compaction_results.recv();
        }
        self.copy_marker
            .write(mark.index.0, received.sender.map_or(0, |id| id.0))?;
        let name = member::snapshot_db_name(mark.index);
        let database = self.snapshot_dir.join(name);
        self.start(CommitJob::Replace(database), RunningJob::Replace);
        let committed = match self.outcomes.recv() {
            Ok(outcome) => outcome?.committed,
            Err(_) => return Ok(()),
        };
        self.job = None;

        // 2. Load the state from the new database.
        let ReplacedState { revision, members } = self.apply_loop.install_snapshot(received, committed)?;
        self.compaction_report.reset();
        self.defrag_scheduler.reset();
        self.checkpoints.reset();

        // 3. Update the components that track the state.
        self.members
            .apply_snapshot(&members, &self.apply_loop.machine().members());
        self.lessor.reset(self.apply_loop.machine().leases());
        // The validity of tokens depends on entries that this member will never receive, so all tokens are revoked.
        self.tokens.apply_changes(vec![AuthChange::AllTokensRevoked]);
        self.alarms.update(self.apply_loop.machine().alarms());
        self.publish();
        self.space.budgets().measure(&self.views.load().view)?;
        self.update_quota_guard()?;
        self.prepared_budgets = None;
        let current_revision = self.apply_loop.machine().view().revision();
        self.revision_log.record_snapshot(mark.index.0, current_revision.0);
        self.watches.skip_to(revision.next(), current_revision);
        self.consensus.set_applied(mark.index);
        self.raft.send(RaftInput::Installed(mark.index));
        tracing::info!(
            "current-snapshot-index" = self.apply_loop.snapshot_index(),
            "current-applied-index" = applied_before,
            "incoming-leader-snapshot-index" = mark.index.0,
            "incoming-leader-snapshot-term" = mark.term.0,
            revision = current_revision.0,
            "applied snapshot"
        );
        in_progress.set(0);
        Ok(())
    }

    fn publish(&mut self) {
        let applied = self.apply_loop.applied().index;
        self.metrics.server.proposals_applied.set(applied);
        let state = AppliedState::from_machine(self.apply_loop.machine_mut());
        self.views.publish(state);
    }

    /// Processes the results of `commit_thread`.
    fn finish_jobs(&mut self) -> Result<(), StateMachineError> {
        while let Ok(outcome) = self.outcomes.try_recv() {
            self.finish_job(outcome?)?;
        }
        Ok(())
    }

    fn finish_job(&mut self, done: JobResult) -> Result<(), StateMachineError> {
        let JobResult {
            committed,
            defrag,
            took,
        } = done;
        match self.job.take().expect("an outcome follows a job") {
            RunningJob::Replace => unreachable!("`install` waits for the replacement itself"),
            RunningJob::Commit(after) => {
                self.apply_loop.committed(committed.clone())?;
                self.checkpoints.finish_commit();
                for envelope in after.to_send {
                    self.transport.send_snapshot(envelope, committed.clone());
                }
                if let Some(snapshot) = after.snapshot {
                    self.raft.send(RaftInput::SaveSnapshot(snapshot));
                }
                for waiting in after.waiters {
                    // The caller may have stopped waiting, so a send error is ignored.
                    let _ = waiting.send(committed.clone());
                }
            }
            RunningJob::Defrag { moved_before } => {
                self.apply_loop.rewritten(committed.clone())?;
                let defrag = defrag.expect("the job was a defrag");
                self.defrag_scheduler
                    .record_moved_pages(defrag.moved_pages() - moved_before);
                let now = clock::monotonic();
                // Publish first, so that callers waiting for the defrag see the new size.
                self.publish();
                self.defrag_scheduler.finish_step(now, defrag, took, &committed);
            }
        }
        self.publish();
        Ok(())
    }

    /// Notifies the callers of compactions whose deletions are durable.
    fn notify_compaction_waiters(&mut self) {
        for waiting in self.apply_loop.take_compacted() {
            let committed = self.apply_loop.machine_mut().store().committed().clone();
            // The caller may have stopped waiting, so a send error is ignored.
            let _ = waiting.send(committed);
        }
    }

    /// Hands the next job to `commit_thread`, if that thread is idle and a job is due.
    fn start_job(&mut self) {
        let now = self.now();
        let is_disk_busy = self.job.is_some();
        if let Some(commit) = self.apply_loop.next_commit(now, is_disk_busy) {
            self.start_commit(commit);
            return;
        }
        if is_disk_busy {
            return;
        }
        if self.checkpoints.wants_commit() {
            let commit = self.apply_loop.commit();
            return self.start_commit(commit);
        }
        let machine = self.apply_loop.machine_mut();
        let alarms = machine.alarms();
        let is_out_of_space = alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        let committed = machine.store().committed();
        self.defrag_scheduler
            .set_out_of_space(is_out_of_space || self.space.is_file_near_quota(committed.size()));
        let now = clock::monotonic();
        if let Some((defrag, pages)) = self.defrag_scheduler.take_due_pass(now, committed) {
            let moved_before = defrag.moved_pages();
            let job = CommitJob::Defrag(defrag, pages);
            self.start(job, RunningJob::Defrag { moved_before });
        }
    }

    fn start_commit(&mut self, commit: PendingCommit<CommitWaiter>) {
        let PendingCommit {
            batch,
            log_index,
            after,
        } = commit;
        let job = CommitJob::Commit {
            batch,
            log_index,
            is_for_copy: after.has_readers(),
            checkpoint: self.checkpoints.begin_commit(),
        };
        self.defrag_scheduler.record_write(clock::monotonic());
        self.start(job, RunningJob::Commit(after));
    }

    /// Whether the commit in progress is followed by a raft snapshot.
    fn is_snapshot_pending(&self) -> bool {
        matches!(&self.job, Some(RunningJob::Commit(after)) if after.snapshot.is_some())
    }

    fn start(&mut self, job: CommitJob, running: RunningJob) {
        // `commit_thread` ends early only after a fault, which arrives through `outcomes`, so a send error is ignored.
        let _ = self.jobs.send(job);
        self.job = Some(running);
    }

    /// Runs the next step of a compaction, if one is due.
    fn compact(&mut self) -> Result<(), StateMachineError> {
        if let Ok(scanned) = self.compaction_results.try_recv() {
            self.finish_compaction_step(scanned?);
        }
        self.apply_loop.machine_mut().store().set_quota(self.space.hard_limit());
        let started = clock::monotonic();
        match self.apply_loop.compact(self.now())? {
            CompactionAction::Idle => {}
            // `compaction_thread` ends before this thread only if it panics. That panic stops the member, so a send
            // error is ignored.
            CompactionAction::Scan(step) => drop(self.compaction_steps.send(step)),
            // Publish now. Otherwise the old index would stay in memory until the next write, and freeing it would
            // delay that write.
            CompactionAction::IndexCompacted(at) => {
                self.compaction_report.record_index_step(at, started);
                self.publish();
            }
        }
        Ok(())
    }

    /// Processes a scan result from `compaction_thread`.
    fn finish_compaction_step(&mut self, scanned: ScanResult) {
        let started = clock::monotonic();
        let now = self.now();
        let CompactionProgress { at, records, is_last } = self.apply_loop.finish_compaction_step(scanned, now);
        self.compaction_report.record_deletions(at, started, records);
        if is_last {
            self.publish();
            self.compaction_report.record_finished(&self.views.load());
        }
    }

    /// Waits for the commit in progress if too many uncommitted changes are in memory.
    fn apply_backpressure(&mut self) -> Result<(), StateMachineError> {
        while self.apply_loop.is_full() && self.job.is_some() {
            if !self.wait_for_job()? {
                return Ok(());
            }
            self.start_job();
        }
        Ok(())
    }

    /// Blocks until the running job has finished. Returns false if `commit_thread` has ended.
    fn wait_for_job(&mut self) -> Result<bool, StateMachineError> {
        self.consensus.database.set_blocks_apply(true);
        let outcome = self.outcomes.recv();
        self.consensus.database.set_blocks_apply(false);
        let Ok(outcome) = outcome else {
            return Ok(false);
        };
        self.finish_job(outcome?)?;
        Ok(true)
    }

    /// Commits the applied changes before the thread exits. If consensus stopped early, the changes are not committed,
    /// and the next start replays them from the log.
    fn stop(mut self) -> Result<(), StateMachineError> {
        if self.commit_all()? {
            self.checkpoints.write_before_stop(self.apply_loop.machine_mut());
            self.commit_all()?;
        }
        self.requests.stop();
        Ok(())
    }

    /// Returns whether everything is committed.
    fn commit_all(&mut self) -> Result<bool, StateMachineError> {
        while !self.is_consensus_stopped
            && (self.job.is_some() || self.apply_loop.machine().has_batch() || self.checkpoints.wants_commit())
        {
            if self.job.is_none() {
                let commit = self.apply_loop.commit();
                self.start_commit(commit);
            }
            if !self.wait_for_job()? {
                return Ok(false);
            }
        }
        Ok(!self.is_consensus_stopped)
    }
}

#[cfg(test)]
mod tests;
