//! Owns the state machine: receives committed entries, sends responses, publishes new views.
//!
//! After each batch of entries it publishes the new state, and then sends the responses: a client that has its
//! response finds the effect in every later read. `commit_thread` gets the changes from time to time, and
//! compaction runs in small steps in between.
//!
//! [`member::ApplyLoop`], which the simulation also runs, decides when to apply and commit. This file adds the channels
//! and the clock, and notifies the components that track the state.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use consensus::{Entry, SnapshotReceived};
use member::{
    AfterCommit, ApplyLoop, Changes, Commit, Compaction, Deleted, PendingChange, Replaced, Step,
};
use mvcc::{Changed, CompactionStep, EventKind, Scanned};
use state_machine::{AlarmKind, Applied, AuthChange, Fault, MemberId};
use storage::{Committed, wal};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use crate::auth::Tokens;
use crate::chronicle::Chronicle;
use crate::clock;
use crate::compaction_report::CompactionReport;
use crate::config::SpaceReturnPace;
use crate::failure::Failure;
use crate::inputs::{ApplyInput, Done, Job, RaftInput};
use crate::lessor::Lessor;
use crate::metrics::Metrics;
use crate::peer::Transport;
use crate::raft_queue::RaftSender;
use crate::requests::Requests;
use crate::slow_request;
use crate::space_return::SpaceReturn;
use crate::trace::{CommittedEntries, Passed};
use crate::views::{ConsensusState, State, Views};
use crate::watch::Watches;

use alarm_report::AlarmReport;
use member_changes::MemberChanges;

mod alarm_report;
mod member_changes;

/// Batches of entries applied before the responses are sent and a new state is published.
const GATHERED_MAX: usize = 64;
/// How long to wait for input when nothing is due; any length would do.
const IDLE: Duration = Duration::from_secs(3600);

/// A caller that waits for a commit.
type Waiting = oneshot::Sender<Committed>;

pub struct ApplyThread {
    applying: ApplyLoop<Waiting>,
    /// Directory of the database and of databases received in a leader's snapshot.
    snapshot_folder: PathBuf,
    /// Entries that take longer to apply are logged.
    slow_apply: Duration,
    started: Instant,
    inbox: Receiver<ApplyInput>,
    raft: RaftSender,
    jobs: SyncSender<Job>,
    outcomes: Receiver<Result<Done, storage::Fault>>,
    requests: Arc<Requests>,
    views: Arc<Views>,
    consensus: Arc<ConsensusState>,
    lessor: Arc<Lessor>,
    watches: Arc<Watches>,
    tokens: Arc<Tokens>,
    metrics: Arc<Metrics>,
    chronicle: Arc<Chronicle>,
    transport: Transport,
    members: MemberChanges,
    alarms: AlarmReport,
    /// Consensus stopped before it reported the configuration after an entry. Uncommitted changes are then discarded.
    is_cut_off: bool,
    job: Option<RunningJob>,
    compaction_steps: SyncSender<CompactionStep>,
    compaction_found: Receiver<Result<Scanned, mvcc::Fault>>,
    compaction_report: CompactionReport,
    space_return: SpaceReturn,
}

/// The initial state and settings of the thread.
pub struct Beginning {
    /// This member.
    pub id: MemberId,
    /// The state recovered at startup, and the commit schedule.
    pub applying: ApplyLoop<oneshot::Sender<Committed>>,
    /// Folder of the database.
    pub snapshot_folder: PathBuf,
    /// When the database file is shrunk.
    pub space_return: SpaceReturnPace,
    /// Entries that take longer to apply are logged.
    pub slow_apply: Duration,
}

/// Channels to the other threads.
pub struct Channels {
    /// To the other members.
    pub transport: Transport,
    /// Reports the removal of this member.
    pub failure: UnboundedSender<Failure>,
    /// Requests from other threads.
    pub inbox: Receiver<ApplyInput>,
    /// To `raft_thread`.
    pub raft: RaftSender,
    /// To `commit_thread`, which takes one job at a time.
    pub jobs: SyncSender<Job>,
    /// From `commit_thread`.
    pub outcomes: Receiver<Result<Done, storage::Fault>>,
    /// To `compaction_thread`, which takes one step at a time.
    pub compaction_steps: SyncSender<CompactionStep>,
    /// From `compaction_thread`.
    pub compaction_found: Receiver<Result<Scanned, mvcc::Fault>>,
    /// The requests that wait for responses.
    pub requests: Arc<Requests>,
    /// Publishes the state for readers.
    pub views: Arc<Views>,
    /// The status of consensus.
    pub consensus: Arc<ConsensusState>,
    /// Tracks the remaining time of leases.
    pub lessor: Arc<Lessor>,
    /// Notifies watchers.
    pub watches: Arc<Watches>,
    /// The valid auth tokens.
    pub tokens: Arc<Tokens>,
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
    /// The times and authors of the changes.
    pub(crate) chronicle: Arc<Chronicle>,
}

/// The job running on `commit_thread`, with its follow-up actions.
enum RunningJob {
    Commit(AfterCommit<Waiting>),
    Replace,
    Vacuum { moved_before: u64 },
}

impl ApplyThread {
    pub fn new(beginning: Beginning, channels: Channels) -> ApplyThread {
        let Beginning {
            id,
            applying,
            snapshot_folder,
            space_return,
            slow_apply,
        } = beginning;
        let metrics = channels.metrics;
        let alarms = AlarmReport::new(applying.machine().alarms(), metrics.clone());
        ApplyThread {
            applying,
            snapshot_folder,
            slow_apply,
            started: clock::monotonic(),
            inbox: channels.inbox,
            raft: channels.raft,
            jobs: channels.jobs,
            outcomes: channels.outcomes,
            requests: channels.requests,
            views: channels.views,
            consensus: channels.consensus,
            lessor: channels.lessor,
            watches: channels.watches,
            tokens: channels.tokens,
            chronicle: channels.chronicle,
            members: MemberChanges::new(id, channels.transport.clone(), channels.failure),
            transport: channels.transport,
            alarms,
            is_cut_off: false,
            job: None,
            compaction_steps: channels.compaction_steps,
            compaction_found: channels.compaction_found,
            compaction_report: CompactionReport::new(metrics.clone()),
            space_return: SpaceReturn::new(space_return, metrics.clone()),
            metrics,
        }
    }

    fn now(&self) -> Duration {
        clock::monotonic() - self.started
    }

    /// Runs until it receives [`ApplyInput::Stop`].
    pub fn run(mut self) -> Result<(), Fault> {
        loop {
            match self.inbox.recv_timeout(self.next_wait()) {
                Ok(input) => {
                    if !self.gather(input)? {
                        return self.stop();
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return self.stop(),
            }
            self.finish_jobs()?;
            self.answer_compactions();
            self.compact()?;
            self.start_job();
            self.hold_back()?;
        }
    }

    fn next_wait(&self) -> Duration {
        let is_disk_busy = self.job.is_some();
        let due = self.applying.next_due(is_disk_busy);
        let wait = due.map(|due| due.saturating_sub(self.now()));
        let now = clock::monotonic();
        let vacuum_due = match is_disk_busy {
            true => None,
            false => self.space_return.next_due(now),
        };
        let vacuum_wait = vacuum_due.map(|due| due.saturating_duration_since(now));
        [wait, vacuum_wait]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(IDLE)
    }

    /// Takes the queued inputs, applies them, publishes the state and responds; false when the thread must stop.
    fn gather(&mut self, first: ApplyInput) -> Result<bool, Fault> {
        let mut answers = Vec::new();
        let mut pings = Vec::new();
        let mut next = Some(first);
        let mut taken = 0;
        let mut last = None;
        let mut going_on = true;
        let mut install = None;
        while let Some(input) = next.take() {
            match input {
                ApplyInput::Install(received) => install = Some(received),
                ApplyInput::SendSnapshot(envelope) => self.applying.send_snapshot(envelope),
                ApplyInput::Entries(committed) => {
                    self.apply_all(&committed, &mut answers)?;
                    if self.is_cut_off {
                        return Ok(false);
                    }
                    last = committed.entries.last().map(|entry| entry.index).or(last);
                }
                ApplyInput::Wake => {}
                ApplyInput::Flush(waiting) => self.applying.flush(waiting),
                ApplyInput::CutLog(waiting) => {
                    let is_cutting = self.is_cutting_log();
                    self.applying.cut_log(waiting, is_cutting);
                }
                ApplyInput::Shrink(waiting) => self.space_return.ask(waiting),
                ApplyInput::AwaitCompaction(at, waiting) => {
                    self.applying.await_compaction(at, waiting);
                }
                ApplyInput::Ping(reply) => pings.push(reply),
                ApplyInput::Stop => going_on = false,
            }
            taken += 1;
            if going_on && install.is_none() && taken < GATHERED_MAX {
                next = self.inbox.try_recv().ok();
            }
        }
        if let Some(last) = last {
            self.alarms.follow(self.applying.machine().alarms());
            let Changes {
                leases,
                auth,
                keys,
                authors,
            } = self.applying.take_changes();
            self.lessor.follow(leases, self.applying.applied());
            self.tokens.follow(auth);
            self.chronicle.authors.note(authors);
            self.publish();
            self.count_puts(&keys);
            self.watches.publish(self.views.load().view.clone(), keys);
            // Update this before responding: consensus accepts one membership change at a time, and a client may
            // request the next one as soon as it has its result. `raft_thread` polls this index whenever it wakes; it
            // needs a notification only while it is waiting to start an election.
            self.consensus.has_applied(last);
            if self.consensus.leader() == 0 {
                // `raft_thread` exits before this thread only during shutdown.
                self.raft.send(RaftInput::Applied(last));
            }
            let now = clock::monotonic();
            for (_, passed) in &mut answers {
                if let Some(passed) = passed {
                    passed.applied = now;
                }
            }
            self.requests.answer(answers);
        }
        for reply in pings {
            // The caller may have given up.
            let _ = reply.send(());
        }
        if let Some(received) = install {
            self.install(&received)?;
        }
        Ok(going_on)
    }

    fn count_puts(&self, changes: &[Changed]) {
        let events = changes.iter().flat_map(|changed| &changed.events);
        let puts = events.filter(|event| event.kind == EventKind::Put);
        let bytes: usize = puts
            .map(|event| event.pair.key().len() + event.pair.value().len())
            .sum();
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.metrics.mvcc.total_put_size.inc_by(bytes);
    }

    fn apply_all(
        &mut self,
        committed: &CommittedEntries,
        answers: &mut Vec<(Applied, Option<Passed>)>,
    ) -> Result<(), Fault> {
        let mut started = clock::monotonic();
        let mut logged = committed.logged.iter().peekable();
        for entry in &committed.entries {
            let is_new = entry.index.0 > self.applying.applied().index;
            let revision_before = self.revision();
            let applied = self.apply(entry)?;
            if self.is_cut_off {
                return Ok(());
            }
            if is_new {
                let revision = self.revision();
                self.chronicle.note(entry, revision_before, revision);
            }
            let ended = clock::monotonic();
            let took = ended - started;
            started = ended;
            if took > self.slow_apply {
                self.metrics.server.slow_apply.inc();
                slow_request::applied(took, self.slow_apply, entry, applied.as_ref());
            }
            let Some(applied) = applied else {
                continue;
            };
            if let Some(operation) = applied.operation {
                let success = applied.result.is_ok();
                let metric = self.metrics.server.apply_duration(operation, success);
                metric.observe(took);
            }
            while logged.next_if(|batch| batch.last < entry.index).is_some() {}
            let passed = logged.peek().map(|batch| Passed {
                logged: **batch,
                committed: committed.at,
                applied: ended,
            });
            answers.push((applied, passed));
        }
        Ok(())
    }

    fn revision(&mut self) -> i64 {
        self.applying.machine_mut().store().revision().0
    }

    fn apply(&mut self, entry: &Entry) -> Result<Option<Applied>, Fault> {
        match self.applying.apply(entry)? {
            Step::Applied(applied) => Ok(applied),
            Step::Configure(pending) => Ok(self.configure(pending)),
        }
    }

    /// Passes a change of the members to consensus, and waits for the configuration after it.
    fn configure(&mut self, mut pending: PendingChange) -> Option<Applied> {
        let (reply, configuration) = sync_channel(1);
        let change = pending.change.take();
        self.raft.send(RaftInput::Configuration { change, reply });
        let Ok(configuration) = configuration.recv() else {
            self.is_cut_off = true;
            return None;
        };
        let (applied, effective) = self.applying.configured(pending, configuration);
        if let Some(change) = effective {
            self.members.follow(change);
        }
        Some(applied)
    }

    /// Installs a snapshot received from the leader.
    fn install(&mut self, received: &SnapshotReceived) -> Result<(), Fault> {
        let mark = &received.mark;
        let applied_before = self.applying.applied().index;
        tracing::info!(
            "current-snapshot-index" = self.applying.snapshot_index(),
            "current-applied-index" = applied_before,
            "incoming-leader-snapshot-index" = mark.index.0,
            "incoming-leader-snapshot-term" = mark.term.0,
            "applying snapshot"
        );
        let in_progress = self.metrics.server.snapshot_apply_in_progress.clone();
        in_progress.set(1);
        // 1. Replace the database, once the job on the old one is finished.
        while self.job.is_some() {
            match self.outcomes.recv() {
                Ok(outcome) => self.finish_job(outcome?)?,
                Err(_) => return Ok(()),
            }
        }
        if self.applying.is_compaction_reading() {
            // Discard the result: it belongs to the state that is being replaced.
            let _ = self.compaction_found.recv();
        }
        let name = member::received_name(wal::Index(mark.index.0));
        let database = self.snapshot_folder.join(name);
        self.start(Job::Replace(database), RunningJob::Replace);
        let committed = match self.outcomes.recv() {
            Ok(outcome) => outcome?.committed,
            Err(_) => return Ok(()),
        };
        self.job = None;

        // 2. Open the state in it.
        let Replaced { revision, members } = self.applying.replace(received, committed)?;
        self.compaction_report.start_over();
        self.space_return.start_over();

        // 3. Update the components that track the state.
        self.members
            .replaced(&members, &self.applying.machine().members());
        self.lessor.start_over(self.applying.machine().leases());
        // The validity of tokens depends on entries that this member will never receive.
        self.tokens.follow(vec![AuthChange::AllTokensDropped]);
        self.alarms.follow(self.applying.machine().alarms());
        self.publish();
        let now_at = self.applying.machine().view().revision();
        self.chronicle.note_snapshot(mark.index.0, now_at.0);
        self.watches.skip_to(revision.next(), now_at);
        self.consensus.has_applied(mark.index);
        self.raft.send(RaftInput::Installed(mark.index));
        tracing::info!(
            "current-snapshot-index" = self.applying.snapshot_index(),
            "current-applied-index" = applied_before,
            "incoming-leader-snapshot-index" = mark.index.0,
            "incoming-leader-snapshot-term" = mark.term.0,
            revision = now_at.0,
            "applied snapshot"
        );
        in_progress.set(0);
        Ok(())
    }

    fn publish(&mut self) {
        self.metrics
            .server
            .proposals_applied
            .set(self.applying.applied().index);
        self.views.publish(State::of(self.applying.machine_mut()));
    }

    /// Processes the results of `commit_thread`.
    fn finish_jobs(&mut self) -> Result<(), Fault> {
        while let Ok(outcome) = self.outcomes.try_recv() {
            self.finish_job(outcome?)?;
        }
        Ok(())
    }

    fn finish_job(&mut self, done: Done) -> Result<(), Fault> {
        let Done {
            committed,
            vacuum,
            took,
        } = done;
        match self.job.take().expect("an outcome follows a job") {
            RunningJob::Replace => unreachable!("`install` waits for the replacement itself"),
            RunningJob::Commit(after) => {
                self.applying.committed(committed.clone())?;
                for envelope in after.to_send {
                    self.transport.send_snapshot(envelope, committed.clone());
                }
                if let Some(snapshot) = after.snapshot {
                    self.raft.send(RaftInput::SaveSnapshot(snapshot));
                }
                for waiting in after.waiting {
                    // The caller may have given up.
                    let _ = waiting.send(committed.clone());
                }
            }
            RunningJob::Vacuum { moved_before } => {
                self.applying.rewritten(committed.clone())?;
                let vacuum = vacuum.expect("the job was a vacuum");
                self.space_return.moved(vacuum.moved_pages() - moved_before);
                let now = clock::monotonic();
                // Publish first, so that callers waiting for the vacuum see the new size.
                self.publish();
                self.space_return.give(now, vacuum, took, &committed);
            }
        }
        self.publish();
        Ok(())
    }

    /// Notifies the callers of compactions whose deletions are durable.
    fn answer_compactions(&mut self) {
        for waiting in self.applying.take_compacted() {
            let committed = self.applying.machine_mut().store().committed().clone();
            // The caller may have given up.
            let _ = waiting.send(committed);
        }
    }

    /// Hands the next job to `commit_thread`, if it is idle and there is one.
    fn start_job(&mut self) {
        let now = self.now();
        let is_disk_busy = self.job.is_some();
        if let Some(commit) = self.applying.next_commit(now, is_disk_busy) {
            self.start_commit(commit);
            return;
        }
        if is_disk_busy {
            return;
        }
        let machine = self.applying.machine_mut();
        let alarms = machine.alarms();
        let is_scarce = alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        self.space_return.note_scarcity(is_scarce);
        let committed = machine.store().committed();
        if let Some((vacuum, pages)) = self.space_return.take(clock::monotonic(), committed) {
            let moved_before = vacuum.moved_pages();
            self.start(
                Job::Vacuum(vacuum, pages),
                RunningJob::Vacuum { moved_before },
            );
        }
    }

    fn start_commit(&mut self, commit: Commit<Waiting>) {
        let Commit { batch, after } = commit;
        let job = match after.is_copied() {
            true => Job::CommitForCopy(batch),
            false => Job::Commit(batch),
        };
        self.space_return.make_way(clock::monotonic());
        self.start(job, RunningJob::Commit(after));
    }

    /// Whether the commit in progress is followed by a raft snapshot.
    fn is_cutting_log(&self) -> bool {
        matches!(&self.job, Some(RunningJob::Commit(after)) if after.snapshot.is_some())
    }

    fn start(&mut self, job: Job, running: RunningJob) {
        // `commit_thread` ends early only after a fault, which arrives through `outcomes`.
        let _ = self.jobs.send(job);
        self.job = Some(running);
    }

    /// Runs the next step of a compaction, if one is due.
    fn compact(&mut self) -> Result<(), Fault> {
        if let Ok(found) = self.compaction_found.try_recv() {
            self.end_compact_step(found?);
        }
        let started = clock::monotonic();
        match self.applying.compact(self.now())? {
            Compaction::Waits => {}
            // `compaction_thread` ends before this one only if it panics, which ends the member.
            Compaction::Reads(step) => drop(self.compaction_steps.send(step)),
            // Without publishing, the old index would stay in memory until the next write, which would wait while it
            // is freed.
            Compaction::Forgot(at) => {
                self.compaction_report.forgot(at, started);
                self.publish();
            }
        }
        Ok(())
    }

    /// Processes a scan result from `compaction_thread`.
    fn end_compact_step(&mut self, found: Scanned) {
        let started = clock::monotonic();
        let now = self.now();
        let Deleted {
            at,
            records,
            is_last,
        } = self.applying.compacted(found, now);
        self.compaction_report.deleted(at, started, records);
        if is_last {
            self.publish();
            self.compaction_report.finished(&self.views.load());
        }
    }

    /// Waits for the commit in progress if too many uncommitted changes are in memory.
    fn hold_back(&mut self) -> Result<(), Fault> {
        while self.applying.is_full() && self.job.is_some() {
            match self.outcomes.recv() {
                Ok(outcome) => self.finish_job(outcome?)?,
                Err(_) => return Ok(()),
            }
            self.start_job();
        }
        Ok(())
    }

    /// Commits the applied changes, unless consensus stopped early: then the next start replays them from the log.
    fn stop(mut self) -> Result<(), Fault> {
        while !self.is_cut_off && (self.job.is_some() || self.applying.machine().has_batch()) {
            if self.job.is_none() {
                let commit = self.applying.commit();
                self.start_commit(commit);
            }
            match self.outcomes.recv() {
                Ok(outcome) => self.finish_job(outcome?)?,
                Err(_) => return Ok(()),
            }
        }
        self.requests.stop();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
