//! A running member: the server's [`RaftLoop`] and [`Journal`] with a simulated clock and disk.
//!
//! [`Member::turn`] is the body of `raft_thread`'s loop. A sync takes simulated time, during which further turns
//! run, as on the standby thread; [`Member::synced`] ends it. `applier.rs` has the other threads.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use consensus::{Envelope, EnvelopeError, HardState, Index, Node, Role, Term};
use member::{
    HoldLimits, Journal, LogBatch, LogReader, LogWrite, ProposalContent, ProposalFailure, RaftLoop, ReadBatcher,
};
use mvcc::LeaseId;
use proto::etcdserverpb::LeaseRevokeRequest;
use state_machine::{LeaseRenewal, MemberId, RequestId};
use storage::raft_snapshot::RaftSnapshot;

use crate::applier::Applier;
use crate::clients;
use crate::planted_bugs::{Bug, report_only_durable_index, unbind_proposals};
use crate::scenario::{CrashPoint, MILLISECOND, Micros, Scenario, TICK};
use crate::world::{Failure, MemberInstance, World};

/// The interval at which a leader looks for expired leases.
const LEASE_CHECK_INTERVAL: Micros = 500 * MILLISECOND;
/// The time after which a leader retries a revocation.
const REVOCATION_RETRY: Duration = Duration::from_secs(1);
/// The timeout is below that of the clients, so that requests expire.
const HOLD_LIMITS: HoldLimits = HoldLimits {
    proposals: 1024,
    timeout: Duration::from_millis(2500),
};
/// The id of proposals whose result nobody waits for.
pub(crate) const UNTRACKED_ID: u64 = 0;

/// The id of a client's linearizable read or keepalive. For a keepalive, the second field is the lease to renew.
pub(crate) type ReadRequest = (u64, Option<i64>);

/// An action that consensus requests.
pub(crate) type Effect = member::Effect<ReadRequest, ()>;

/// An input of the raft thread, as the closure that handles it.
type Input = Box<dyn FnOnce(&mut Member) -> Result<(), Failure>>;

pub(crate) struct Member {
    pub(crate) instance: MemberInstance,
    pub(crate) scenario: Arc<Scenario>,
    pub(crate) raft: RaftLoop<ReadRequest, ()>,
    raft_effects: Vec<Effect>,
    journal: Journal,
    log_reader: LogReader,
    /// For a planted bug: the last hard state that consensus has stored.
    stored_state: HardState,
    inbox: VecDeque<Input>,
    /// The context of the next ReadIndex request.
    next_context: Arc<AtomicU64>,
    /// For a planted bug: reads that wait for a leader.
    unconfirmed: Vec<ReadRequest>,
    /// Confirmed reads that wait for their index to be applied.
    confirmed: Vec<(ReadRequest, Index)>,
    /// A state that has applied this index serves linearizable reads without ReadIndex.
    local_reads_from: Option<Index>,
    /// The batch that is written but not synced yet.
    persisting: Option<LogBatch>,
    /// How far the log on disk has the committed entries.
    pub(crate) durable: Index,
    is_tick_due: bool,
    /// Whether a broadcast of the commit index is scheduled.
    is_commit_due: bool,
    /// The deadline of the group commit for which a turn is scheduled.
    round_due: Option<Duration>,
    /// When to look for expired leases next.
    leases_due: Micros,
    /// The ids of the requests whose clients are waiting for a response.
    pub(crate) waiting: BTreeSet<u64>,
    pub(crate) applier: Applier,
    pub(crate) is_apply_paused: bool,
    /// Whether this member refuses requests because of its disk.
    pub(crate) is_refusing: bool,
    /// Whether this member has learned that it was removed.
    pub(crate) is_removed: bool,
    /// Whether a call of [`Member::turn`] is scheduled.
    pub(crate) is_turn_due: bool,
    /// Whether a call of [`Member::apply`] is scheduled for pending inputs. `timer` is the time of the next timed call.
    pub(crate) is_apply_due: bool,
    pub(crate) timer: Option<Micros>,
}

impl Member {
    pub(crate) fn new(
        instance: MemberInstance,
        scenario: Arc<Scenario>,
        node: Node,
        journal: Journal,
        stored_state: HardState,
        applier: Applier,
    ) -> Member {
        let next_context = Arc::new(AtomicU64::new(instance.id << 48 | instance.generation << 32 | 1));
        // Each ReadIndex context is used only once, unless the planted bug reuses contexts.
        let step = u64::from(scenario.bug != Some(Bug::ReadContextUsedTwice));
        let next = next_context.clone();
        let reads = ReadBatcher::new(Box::new(move || next.fetch_add(step, Ordering::Relaxed)));
        Member {
            instance,
            scenario,
            raft: RaftLoop::new(node, reads, HOLD_LIMITS),
            raft_effects: Vec::new(),
            log_reader: LogReader::new(journal.files().disk.clone(), crate::data_dir::paths().wal),
            journal,
            stored_state,
            inbox: VecDeque::new(),
            next_context,
            unconfirmed: Vec::new(),
            confirmed: Vec::new(),
            local_reads_from: None,
            persisting: None,
            durable: Index(0),
            is_tick_due: false,
            is_commit_due: false,
            round_due: None,
            leases_due: 0,
            waiting: BTreeSet::new(),
            applier,
            is_apply_paused: false,
            is_refusing: false,
            is_removed: false,
            is_turn_due: false,
            is_apply_due: false,
            timer: None,
        }
    }

    pub(crate) fn has_bug(&self, bug: Bug) -> bool {
        self.scenario.bug == Some(bug)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.status().role == Role::Leader
    }

    /// Queues an input for the raft thread.
    pub(crate) fn enqueue(&mut self, input: impl FnOnce(&mut Member) + 'static) {
        self.inbox.push_back(Box::new(|member| {
            input(member);
            Ok(())
        }));
    }

    /// Queues a message of another member.
    pub(crate) fn receive(&mut self, envelope: Envelope) {
        self.inbox
            .push_back(Box::new(|member| match member.raft.step(envelope) {
                // A member that has just started may not know the sender yet. Nothing else is rejected in a cluster
                // whose disks keep what they have synced.
                Ok(()) | Err(EnvelopeError::UnknownMember(_)) => Ok(()),
                // A leader drops the response of a follower with a longer log, and reports the conflict to it.
                Err(EnvelopeError::Inconsistent { .. }) if member.scenario.has_rollback => Ok(()),
                Err(error) => Err(error.into()),
            }));
    }

    /// Whether the raft thread has unhandled inputs.
    pub(crate) fn is_raft_busy(&self) -> bool {
        !self.inbox.is_empty()
    }

    pub(crate) fn wants_turn(&self) -> bool {
        self.is_tick_due || !self.inbox.is_empty()
    }

    /// Handles a clock tick.
    pub(crate) fn tick(&mut self, world: &mut World) -> Result<(), Failure> {
        self.is_tick_due = true;
        if world.now >= self.leases_due {
            self.leases_due = world.now + LEASE_CHECK_INTERVAL;
            self.revoke_expired_leases(world);
        }
        self.turn(world)
    }

    /// Handles all inputs and executes the work of consensus, up to the next sync.
    pub(crate) fn turn(&mut self, world: &mut World) -> Result<(), Failure> {
        self.is_turn_due = false;
        if std::mem::take(&mut self.is_tick_due) {
            let is_waiting = |id| has_waiter(&self.waiting, id);
            let effects = &mut self.raft_effects;
            self.raft.tick(world.time(), &is_waiting, effects);
        }
        while let Some(input) = self.inbox.pop_front() {
            input(self)?;
        }
        self.work(world)
    }

    /// Ends the sync.
    fn synced(&mut self, world: &mut World) -> Result<(), Failure> {
        let batch = self.persisting.take().expect("a sync was begun");
        if batch.must_sync {
            self.journal.sync()?;
        }
        for snapshot in &batch.snapshots {
            let needed_from = self.journal.save_snapshot(snapshot, |_| {})?.needed_from;
            if self.has_bug(Bug::PurgeBeyondCommitIndex) {
                let write = LogWrite {
                    hard_state: Some(self.stored_state),
                    ..LogWrite::default()
                };
                self.journal.write(&write, |_| {})?;
            }
            self.raft.compact_log(needed_from);
            self.journal.purge_snapshots()?;
        }
        if !self.finishes_early(&batch) {
            self.finish_write(world);
        }
        self.work(world)
    }

    /// Whether a planted bug reports the batch as durable before its sync.
    fn finishes_early(&self, batch: &LogBatch) -> bool {
        self.has_bug(if has_entries(batch) {
            Bug::UnsyncedEntryCounted
        } else {
            Bug::VoteBeforeSync
        })
    }

    fn finish_write(&mut self, world: &World) {
        let is_waiting = |id| has_waiter(&self.waiting, id);
        self.raft
            .finish_write(world.time(), &is_waiting, &mut self.raft_effects);
    }

    /// Executes the effects of consensus, and starts the next write if the disk is idle.
    fn work(&mut self, world: &mut World) -> Result<(), Failure> {
        self.read_without_quorum();
        let is_waiting = |id| has_waiter(&self.waiting, id);
        self.raft.process(world.time(), &is_waiting, &mut self.raft_effects);
        for effect in std::mem::take(&mut self.raft_effects) {
            self.execute(effect, world)?;
        }
        if self.raft.has_unsent_commit() && !std::mem::replace(&mut self.is_commit_due, true) {
            world.send_input_soon(self.instance, |member| {
                member.is_commit_due = false;
                member.raft.broadcast_commit();
            });
        }
        let round_due = self.raft.next_round_due();
        if std::mem::replace(&mut self.round_due, round_due) != round_due
            && let Some(due) = round_due
        {
            let wait = (due - world.time()).as_micros() as Micros;
            world.step_after(wait, self.instance, Member::work);
        }
        if self.persisting.is_some() {
            return Ok(());
        }
        let Some(batch) = self.raft.start_write(world.time()) else {
            return Ok(());
        };
        for write in &batch.writes {
            self.journal.write(write, |_| {})?;
            self.stored_state = write.hard_state.unwrap_or(self.stored_state);
        }
        let moment = if has_entries(&batch) {
            CrashPoint::EntriesWritten
        } else {
            CrashPoint::VoteWritten
        };
        let needs_disk = batch.must_sync || !batch.snapshots.is_empty();
        let finishes_early = self.finishes_early(&batch);
        self.persisting = Some(batch);
        if finishes_early {
            self.finish_write(world);
            self.work(world)?;
        }
        if !needs_disk {
            return self.synced(world);
        }
        world.after_disk_io(self.instance, moment, Member::synced);
        Ok(())
    }

    fn execute(&mut self, effect: Effect, world: &mut World) -> Result<(), Failure> {
        if let Effect::Reject(id, failure) = effect {
            world.check_failure(id.0, failure)?;
        }
        match effect {
            Effect::Send(envelopes) if self.has_bug(Bug::OnlyDurableIndexReported) => {
                world.send(report_only_durable_index(envelopes, self.durable));
            }
            Effect::Send(envelopes) if self.has_bug(Bug::RetryWithoutTerm) => world.send(unbind_proposals(envelopes)),
            Effect::ReadLog(read) => {
                let entries = self.log_reader.read(read).unwrap_or_default();
                world.log(|| format!("{} reads {} entries for {read:?}", self.instance.id, entries.len()));
                world.send_input_soon(self.instance, move |member| member.raft.send_stored(read, &entries));
            }
            Effect::Send(envelopes) => world.send(envelopes),
            Effect::SendSnapshot(ref envelope) => {
                world.check_snapshot(&self.raft.status(), envelope.to().0)?;
                self.applier.inbox.push_back(effect);
            }
            Effect::Install(_) => self.applier.inbox.push_back(effect),
            Effect::Apply(ref committed) => {
                world.committed(self.instance.id, committed)?;
                self.applier.inbox.push_back(effect);
            }
            Effect::ReadIndexReady(reads, index) => {
                if self.has_bug(Bug::ReadContextUsedTwice) {
                    self.next_context.fetch_add(1, Ordering::Relaxed);
                }
                let reads = reads.into_iter().map(|read| (read, index));
                self.confirmed.extend(reads);
            }
            // The proposal may still be applied, so its client keeps waiting.
            Effect::Reject(_, ProposalFailure::LeaderFailed | ProposalFailure::Abandoned) => {}
            Effect::Reject(RequestId(id), _) => {
                if self.waiting.remove(&id) {
                    world.abort_request(id);
                }
            }
            Effect::LocalReads(from) => self.local_reads_from = from,
            Effect::Status { now, .. } => self.durable = self.durable.max(now.durable),
            Effect::DiskHealth(health) => self.is_refusing = health.is_refusing,
            Effect::Proposed(()) | Effect::HandingOver(_) => {}
        }
        Ok(())
    }

    /// Proposes an entry. If `as_leader_in` is set, the entry is proposed only if this member is the leader in that
    /// term.
    pub(crate) fn propose(&mut self, id: u64, content: ProposalContent, as_leader_in: Option<Term>) {
        let proposal = member::Proposal {
            id: RequestId(id),
            is_repeatable: matches!(content, ProposalContent::Request(_)),
            content,
            required_leader_term: as_leader_in,
            trace: None,
        };
        self.raft.propose(proposal, &mut self.raft_effects);
    }

    pub(crate) fn read(&mut self, read: ReadRequest) {
        if self.has_bug(Bug::ReadWithoutQuorum) {
            self.unconfirmed.push(read);
        } else {
            self.raft.read(read);
        }
    }

    /// Whether the published state can serve linearizable reads without ReadIndex, as in the server.
    pub(crate) fn reads_locally(&self) -> bool {
        if self.has_bug(Bug::LocalReadDuringPromotion) {
            let status = self.raft.status();
            let is_current = self.applier.apply_loop.applied().term == status.term.0;
            return status.role == Role::Leader && status.voters == [status.id] && is_current;
        }
        let from = self.local_reads_from;
        from.is_some_and(|from| from.0 <= self.applier.published_index)
    }

    /// Whether this member is a voter according to its applied state. Non-voters serve only serializable reads.
    pub(crate) fn is_voter(&self) -> bool {
        let members = self.applier.apply_loop.machine().members();
        let own = members.get(MemberId(self.instance.id));
        own.is_some_and(|own| !own.learner)
    }

    /// Implements a planted bug: a leader serves the waiting reads without asking a quorum. Without that bug, there are
    /// no such reads.
    fn read_without_quorum(&mut self) {
        let status = self.raft.status();
        if status.leader.is_some() {
            for read in std::mem::take(&mut self.unconfirmed) {
                if status.role == Role::Leader {
                    self.confirmed.push((read, status.commit));
                } else {
                    self.raft.read(read);
                }
            }
        }
    }

    /// Notifies the raft thread that everything up to an index was applied.
    pub(crate) fn notify_applied(&mut self, index: Index) {
        self.enqueue(move |member| member.raft.applied(index));
    }

    /// Asks the raft thread to save a raft snapshot and truncate the log.
    pub(crate) fn save_snapshot(&mut self, snapshot: RaftSnapshot) {
        self.enqueue(move |member| member.raft.save_snapshot(snapshot));
    }

    /// Serves the reads whose index is applied.
    pub(crate) fn serve_ready_reads(&mut self, world: &mut World) -> Result<(), Failure> {
        let applied = if self.has_bug(Bug::ReadBeforeApplied) {
            u64::MAX
        } else {
            self.applier.published_index
        };
        let is_ready = |(_, index): &mut (ReadRequest, Index)| index.0 <= applied;
        let ready: Vec<_> = self.confirmed.extract_if(.., is_ready).collect();
        for ((read, renewed), _) in ready {
            match renewed {
                Some(lease) => self.renew(read, lease, world)?,
                None => self.serve_read(read, true, world)?,
            }
        }
        Ok(())
    }

    /// Whether this member's clock decides lease expiry, as in the server.
    fn is_primary_lessor(&mut self, now: Micros) -> bool {
        let status = self.raft.status();
        let (term, applied) = (status.term.0, self.applier.apply_loop.applied());
        let leads = status.role == Role::Leader && applied.term == term;
        let clocks = &mut self.applier.leases;
        if !leads {
            clocks.stop_leading();
        } else if clocks.leader_term() != Some(term) {
            let start = now + self.scenario.election_ticks as u64 * TICK;
            clocks.start_leading(term, Duration::from_micros(start));
        }
        leads
    }

    /// Revokes the leases that expired by the clock of this member, if it leads.
    fn revoke_expired_leases(&mut self, world: &mut World) {
        if !self.is_primary_lessor(world.now) {
            return;
        }
        let term = (!self.has_bug(Bug::DeposedLeaderRevokes)).then_some(self.raft.status().term);
        let clocks = &mut self.applier.leases;
        for LeaseId(id) in clocks.expired(world.time(), REVOCATION_RETRY) {
            let data = clients::encode(UNTRACKED_ID, |request| {
                request.lease_revoke = Some(LeaseRevokeRequest { id });
            });
            world.send_input_soon(self.instance, move |member| {
                member.propose(UNTRACKED_ID, ProposalContent::Request(data), term);
            });
        }
    }

    /// Serves a keepalive.
    pub(crate) fn renew(&mut self, id: u64, lease: i64, world: &mut World) -> Result<(), Failure> {
        let renewed = if self.is_primary_lessor(world.now) {
            let clocks = &mut self.applier.leases;
            clocks.renew(LeaseId(lease), world.time())
        } else {
            LeaseRenewal::NotPrimary
        };
        match renewed {
            LeaseRenewal::Renewed(ttl) => world.clients.on_renewal_response(id, lease, ttl)?,
            LeaseRenewal::Unknown => world.clients.on_renewal_response(id, lease, 0)?,
            // The request is aborted, so the client will try another member or retry later.
            _ => world.abort_request(id),
        }
        Ok(())
    }
}

fn has_entries(batch: &LogBatch) -> bool {
    batch.writes.iter().any(|write| !write.entries.is_empty())
}

fn has_waiter(waiting: &BTreeSet<u64>, RequestId(id): RequestId) -> bool {
    id == UNTRACKED_ID || waiting.contains(&id)
}
