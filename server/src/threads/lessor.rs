//! Lease timers: `state_machine::LeaseClocks`, driven by this member's clock.
//!
//! Connection threads take the lessor's lock to renew leases, so every method holds that lock only for a bounded amount
//! of work.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use consensus::{NodeId, Term};
use mvcc::LeaseId;
use state_machine::{LeaseChange, LeaseClocks, LeaseRenewal, Leases, LogPosition};
use tokio::sync::oneshot;

use crate::sys::clock;
use crate::telemetry::metrics::Metrics;
use crate::threads::views::ConsensusState;

/// The remaining time of leases, by the clock of this member.
pub(crate) struct Lessor {
    config: LessorConfig,
    id: NodeId,
    consensus: Arc<ConsensusState>,
    /// The zero point of the clocks.
    start: Instant,
    /// [`LeaseClocks::leader_term`], readable without the lock; 0 for none.
    primary_term: AtomicU64,
    state: Mutex<LessorState>,
    metrics: Arc<Metrics>,
    /// Renewals to forward to the leader while another member leads.
    pub(crate) forwarded: ForwardedRenewals,
}

/// A lease, and the caller that waits for its TTL.
type ForwardedRenewal = (LeaseId, oneshot::Sender<i64>);

/// The renewals that wait to be forwarded to the leader in the next batch. The list is bounded because each stream has
/// a limit for its renewals in flight.
#[derive(Default)]
pub(crate) struct ForwardedRenewals {
    waiting: Mutex<Vec<ForwardedRenewal>>,
    /// Held while a batch is in flight.
    in_flight: tokio::sync::Mutex<()>,
}

impl ForwardedRenewals {
    /// Queues a renewal. Returns the receiver for its TTL, and whether the renewal is the first of its batch. If it is
    /// the first, the caller must make sure that [`ForwardedRenewals::take`] is called.
    pub(crate) fn add(&self, id: LeaseId) -> (oneshot::Receiver<i64>, bool) {
        let (caller, ttl) = oneshot::channel();
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.push((id, caller));
        (ttl, waiting.len() == 1)
    }

    /// Waits until the guard of the previous batch is dropped, and takes all queued renewals.
    pub(crate) async fn take(&self) -> (tokio::sync::MutexGuard<'_, ()>, Vec<ForwardedRenewal>) {
        let in_flight = self.in_flight.lock().await;
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        (in_flight, std::mem::take(&mut waiting))
    }
}

/// The intervals of a lessor.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LessorConfig {
    /// A new leader adds this time to every lease, since no lease could be renewed during the election.
    pub election_timeout: Duration,
    /// The delay before a failed revocation is retried.
    pub retry: Duration,
    /// Whether checkpoints are written.
    pub checkpoints: bool,
}

struct LessorState {
    clocks: LeaseClocks,
    /// Callers that wait for an expired lease to be revoked. If this member loses leadership, the senders are dropped
    /// and the callers check again.
    waiting: HashMap<LeaseId, Vec<oneshot::Sender<()>>>,
}

impl Lessor {
    /// Creates a lessor with the existing leases. No lease expires before this member, `id`, becomes the leader.
    pub(crate) fn new(
        leases: &Leases,
        config: LessorConfig,
        id: NodeId,
        consensus: Arc<ConsensusState>,
        metrics: Arc<Metrics>,
    ) -> Lessor {
        let state = LessorState {
            clocks: LeaseClocks::new(leases),
            waiting: HashMap::new(),
        };
        Lessor {
            config,
            id,
            consensus,
            start: clock::monotonic(),
            primary_term: AtomicU64::new(0),
            state: Mutex::new(state),
            metrics,
            forwarded: ForwardedRenewals::default(),
        }
    }

    fn now(&self) -> Duration {
        clock::monotonic() - self.start
    }

    /// Resets to the leases in a leader's snapshot. This member is a follower at that point.
    pub(crate) fn reset(&self, leases: &Leases) {
        let new = LessorState {
            clocks: LeaseClocks::new(leases),
            waiting: HashMap::new(),
        };
        let mut state = self.lock();
        self.primary_term.store(0, Ordering::Release);
        let old = std::mem::replace(&mut *state, new);
        drop(state);
        drop(old);
    }

    /// Applies the changes that the log has made to leases up to `applied`.
    pub(crate) fn apply_changes(&self, changes: Vec<LeaseChange>, applied: LogPosition) {
        if changes.is_empty() {
            return;
        }
        // Leases granted by a new leader are no older than its term and need no extra time for the election, so the
        // promotion comes before they are added.
        if self.consensus.leader() == self.id.0 && self.consensus.term() == applied.term {
            self.promote(Term(applied.term));
        }
        let now = self.now();
        for change in changes {
            let mut state = self.lock();
            state.clocks.apply_change(change, now);
            match change {
                LeaseChange::Granted { ttl, .. } => {
                    let ttl = Duration::from_secs(ttl.unsigned_abs());
                    self.metrics.lease.granted.inc();
                    self.metrics.lease.ttl.observe(ttl.as_secs_f64());
                }
                LeaseChange::Checkpointed { .. } => {}
                LeaseChange::Revoked(id) => {
                    self.metrics.lease.revoked.inc();
                    for waiting in state.waiting.remove(&id).unwrap_or_default() {
                        // The caller may have stopped waiting, so a send error is ignored.
                        let _ = waiting.send(());
                    }
                }
            }
        }
    }

    /// Starts the clocks when this member becomes leader in `term`.
    pub(crate) fn promote(&self, term: Term) {
        if self.is_primary_in(term) {
            return;
        }
        let mut state = self.lock();
        if state.clocks.leader_term() != Some(term.0) {
            let start = self.now() + self.config.election_timeout;
            state.waiting.clear();
            state.clocks.start_leading(term.0, start);
            self.primary_term.store(term.0, Ordering::Release);
        }
    }

    /// Whether this member's clocks determine when leases expire.
    pub(crate) fn is_primary(&self) -> bool {
        self.primary_term.load(Ordering::Acquire) != 0
    }

    /// Whether this member's clocks determine when leases expire, because this member is the leader of `term`.
    pub(crate) fn is_primary_in(&self, term: Term) -> bool {
        self.primary_term.load(Ordering::Acquire) == term.0
    }

    /// Stops the lease clocks, because this member no longer leads.
    pub(crate) fn demote(&self) {
        if self.is_primary() {
            let mut state = self.lock();
            state.waiting.clear();
            state.clocks.stop_leading();
            self.primary_term.store(0, Ordering::Release);
        }
    }

    /// Gives a lease its full TTL again.
    pub(crate) fn renew(&self, id: LeaseId) -> LeaseRenewal {
        let renewal = self.lock().clocks.renew(id, self.now());
        if matches!(renewal, LeaseRenewal::Renewed(_)) {
            self.metrics.lease.renewed.inc();
        }
        renewal
    }

    /// Waits until an expired lease is revoked, or this member stops leading.
    pub(crate) async fn await_revocation(&self, id: LeaseId) {
        let (sender, gone) = oneshot::channel();
        {
            let mut state = self.lock();
            if !state.clocks.has_expired(id, self.now()) {
                return;
            }
            state.waiting.entry(id).or_default().push(sender);
        }
        let _ = gone.await;
    }

    /// The remaining TTL of a lease in whole seconds (negative once it has expired), and its granted TTL. `None` if
    /// there is no such lease, or if this member does not lead.
    pub(crate) fn time_to_live(&self, id: LeaseId) -> Option<(i64, i64)> {
        self.lock().clocks.time_to_live(id, self.now())
    }

    /// All leases, ordered by remaining time; unordered while this member does not lead.
    pub(crate) fn by_remaining_time(&self) -> Vec<LeaseId> {
        let mut leases = Vec::new();
        let mut after = None;
        loop {
            let mut step = self.lock().clocks.expiries(after);
            let Some(&(_, last)) = step.last() else {
                break;
            };
            after = Some(last);
            // Sorting each chunk here, outside the lock, lets other threads take the lock between chunks; the final
            // sort only merges.
            step.sort_unstable();
            leases.append(&mut step);
        }
        leases.sort();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the term in which this member leads, and the next batch of leases to revoke, which may be empty. Returns
    /// `None` if nothing is due.
    pub(crate) fn expired(&self) -> Option<(Term, Vec<LeaseId>)> {
        let now = self.now();
        let clocks = &mut self.lock().clocks;
        let term = clocks.leader_term().filter(|_| clocks.is_due(now))?;
        Some((Term(term), clocks.expired(now, self.config.retry)))
    }

    /// Returns the term in which this member leads, and the next batch of remaining times to checkpoint, which may be
    /// empty. Returns `None` if nothing is due.
    pub(crate) fn checkpoints(&self) -> Option<(Term, Vec<(LeaseId, i64)>)> {
        let clocks = &mut self.lock().clocks;
        let term = clocks.leader_term().filter(|_| self.config.checkpoints)?;
        Some((Term(term), clocks.checkpoints(self.now())?))
    }

    fn lock(&self) -> MutexGuard<'_, LessorState> {
        // A panic elsewhere stops the member. Until then the clocks stay consistent, so a poisoned lock can be used.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
