//! The expiry times of leases, by the clock of one member.
//!
//! Only the leader expires leases. Expiry times are not in the log, so a new leader gives every lease the remaining
//! time of its last checkpoint, or the full time to live, plus an election timeout. All expiry times are in one ordered
//! set, so that leases need no timers of their own.
//!
//! Renewals have to wait while any method runs, so only [`LeaseClocks::new`] does work in proportion to the number of
//! leases. Scans run in bounded steps, and a leader change updates no individual lease.
//!
//! Times are durations since an arbitrary fixed moment, chosen by the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use mvcc::LeaseId;

use crate::lease::{LeaseChange, Leases};

/// Maximum number of expired leases returned at once. Their revocations share one sync of the log.
const EXPIRED_BATCH_MAX: usize = 128;
/// Maximum number of leases that one step of a scan visits; also etcd's limit for the leases in a checkpoint.
const STEP_LEASES_MAX: usize = 1000;
/// Time between checkpoints of a lease; etcd's value.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The expiry times of all leases.
#[derive(Debug, Default)]
pub struct LeaseClocks {
    /// Set while this member is the leader.
    leadership: Option<Leadership>,
    /// How often this member has become the leader.
    epochs: u64,
    /// The clock of each lease. This is a B-tree because a hash table moves all its entries when it grows, which would
    /// delay renewals.
    leases: BTreeMap<LeaseId, LeaseClock>,
    /// The time at which each lease is next checked for expiry, soonest first. A check is scheduled no later than the
    /// lease's expiry, unless the check retries a revocation. A check that comes too early is rescheduled for the
    /// lease's current expiry.
    ///
    /// Followers maintain the set too. A leader change only postpones expiries, so the set is valid as soon as the
    /// member is elected.
    checks: BTreeSet<(Duration, LeaseId)>,
}

#[derive(Debug, Clone, Copy)]
struct Leadership {
    term: u64,
    /// The value of [`LeaseClocks::epochs`] that identifies this leadership.
    epoch: u64,
    /// The time at which the TTLs start to run for leases that existed before this leadership.
    start: Duration,
    /// When the last round of checkpoints began.
    checkpointed_at: Option<Duration>,
    /// The last lease that the current checkpoint round has visited; `None` if no round is in progress.
    checkpointed_to: Option<LeaseId>,
}

#[derive(Debug)]
struct LeaseClock {
    ttl: i64,
    /// Remaining seconds at the last checkpoint.
    remaining: Option<i64>,
    /// The leadership epoch in which the expiry time was set, and the expiry time. The time is valid only in that
    /// epoch.
    expiry: Option<(u64, Duration)>,
    /// The time of this lease's entry in [`LeaseClocks::checks`].
    check_at: Duration,
}

impl LeaseClock {
    /// The time to live that a new leader gives the lease: the checkpointed remainder, or else the full TTL.
    fn initial_ttl(&self) -> Duration {
        seconds(self.remaining.unwrap_or(self.ttl))
    }

    fn expiry(&self, leadership: &Leadership) -> Duration {
        match self.expiry {
            Some((epoch, expiry)) if epoch == leadership.epoch => expiry,
            _ => leadership.start + self.initial_ttl(),
        }
    }

    fn reschedule_check(&mut self, id: LeaseId, check_at: Duration, checks: &mut BTreeSet<(Duration, LeaseId)>) {
        let was_scheduled = checks.remove(&(self.check_at, id));
        debug_assert!(was_scheduled, "each lease has a check");
        checks.insert((check_at, id));
        self.check_at = check_at;
    }
}

/// The result of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseRenewal {
    /// The lease was renewed for this many seconds.
    Renewed(i64),
    /// The leader of this term must first reset the lease's checkpoint through the log.
    NeedsCheckpointReset(u64),
    /// The lease has expired and will be revoked soon.
    Expired,
    /// There is no lease with this ID.
    Unknown,
    /// This member is not the leader.
    NotPrimary,
}

impl LeaseClocks {
    /// Creates clocks for the existing leases. No lease expires before this member becomes the leader.
    pub fn new(leases: &Leases) -> LeaseClocks {
        let mut clocks = LeaseClocks::default();
        for (id, lease) in leases.iter() {
            clocks.grant(id, lease.ttl, Duration::ZERO);
            if let Some(remaining) = lease.remaining {
                clocks.checkpoint(id, remaining, Duration::ZERO);
            }
        }
        clocks
    }

    /// Applies a change of a lease from the log.
    pub fn apply_change(&mut self, change: LeaseChange, now: Duration) {
        match change {
            LeaseChange::Granted { id, ttl } => self.grant(id, ttl, now),
            LeaseChange::Checkpointed { id, remaining } => self.checkpoint(id, remaining, now),
            LeaseChange::Revoked(id) => self.remove(id),
        }

        // A lease without a check would never expire.
        debug_assert_eq!(self.checks.len(), self.leases.len(), "each lease has one check");
    }

    fn grant(&mut self, id: LeaseId, ttl: i64, now: Duration) {
        let expiry = now + seconds(ttl);
        let clock = LeaseClock {
            ttl,
            remaining: None,
            expiry: self.leadership.map(|leadership| (leadership.epoch, expiry)),
            check_at: expiry,
        };
        let replaced = self.leases.insert(id, clock);
        debug_assert!(replaced.is_none(), "a lease is revoked before its ID is granted again");
        self.checks.insert((expiry, id));
    }

    fn checkpoint(&mut self, id: LeaseId, remaining: i64, now: Duration) {
        let Some(clock) = self.leases.get_mut(&id) else {
            return;
        };
        // A checkpoint affects only later leaders: the expiry under the current leader does not change.
        if let Some(leadership) = &self.leadership {
            clock.expiry = Some((leadership.epoch, clock.expiry(leadership)));
        }
        clock.remaining = (remaining > 0).then_some(remaining);
        let earliest = now + clock.initial_ttl();
        if earliest < clock.check_at {
            clock.reschedule_check(id, earliest, &mut self.checks);
        }
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(clock) = self.leases.remove(&id) {
            self.checks.remove(&(clock.check_at, id));
        }
    }

    /// Starts the clocks when this member becomes the leader in `term`. Every lease starts to count down at `start`,
    /// which must not be in the past.
    pub fn start_leading(&mut self, term: u64, start: Duration) {
        self.epochs += 1;
        self.leadership = Some(Leadership {
            term,
            epoch: self.epochs,
            start,
            checkpointed_at: None,
            checkpointed_to: None,
        });
    }

    /// Stops the clocks when this member is no longer the leader.
    pub fn stop_leading(&mut self) {
        self.leadership = None;
    }

    /// The term in which this member is the leader; `None` if it is not the leader.
    pub fn leader_term(&self) -> Option<u64> {
        self.leadership.map(|leadership| leadership.term)
    }

    /// Renews a lease for its full time to live.
    pub fn renew(&mut self, id: LeaseId, now: Duration) -> LeaseRenewal {
        let Some(leadership) = &self.leadership else {
            return LeaseRenewal::NotPrimary;
        };
        let Some(clock) = self.leases.get_mut(&id) else {
            return LeaseRenewal::Unknown;
        };
        if clock.expiry(leadership) <= now {
            return LeaseRenewal::Expired;
        }
        if clock.remaining.is_some() {
            return LeaseRenewal::NeedsCheckpointReset(leadership.term);
        }
        let expiry = now + seconds(clock.ttl);
        clock.expiry = Some((leadership.epoch, expiry));
        if expiry < clock.check_at {
            clock.reschedule_check(id, expiry, &mut self.checks);
        }
        LeaseRenewal::Renewed(clock.ttl)
    }

    /// The remaining whole seconds of a lease, negative if it has expired, and its granted time to live. `None` if
    /// there is no lease with this ID, or if this member is not the leader.
    pub fn time_to_live(&self, id: LeaseId, now: Duration) -> Option<(i64, i64)> {
        let clock = self.leases.get(&id)?;
        let expiry = clock.expiry(self.leadership.as_ref()?);
        Some((signed_seconds_until(expiry, now), clock.ttl))
    }

    /// Whether this member is the leader, and the lease exists and has expired.
    pub fn has_expired(&self, id: LeaseId, now: Duration) -> bool {
        self.leases
            .get(&id)
            .zip(self.leadership.as_ref())
            .is_some_and(|(clock, leadership)| clock.expiry(leadership) <= now)
    }

    /// Runs one step of a scan over all leases by ascending ID. Returns the leases that follow `after`, with their
    /// expiry times if this member is the leader. The result is empty when the scan is complete.
    pub fn expiries(&self, after: Option<LeaseId>) -> Vec<(Option<Duration>, LeaseId)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let step = self.leases.range((from, Bound::Unbounded));
        let expiry = |clock: &LeaseClock| self.leadership.as_ref().map(|leadership| clock.expiry(leadership));
        let step = step.take(STEP_LEASES_MAX);
        step.map(|(id, clock)| (expiry(clock), *id)).collect()
    }

    /// Whether [`LeaseClocks::expired`] has leases to check.
    pub fn is_due(&self, now: Duration) -> bool {
        self.leadership.is_some() && self.checks.first().is_some_and(|(check_at, _)| *check_at <= now)
    }

    /// Returns the next expired leases in order of expiry. A lease that was already returned is returned again only
    /// after the interval `retry`. More expired leases may remain as long as [`LeaseClocks::is_due`] is true.
    pub fn expired(&mut self, now: Duration, retry: Duration) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        let Some(leadership) = &self.leadership else {
            return expired;
        };
        for _ in 0..STEP_LEASES_MAX {
            let Some(&(check_at, id)) = self.checks.first() else {
                break;
            };
            if check_at > now || expired.len() >= EXPIRED_BATCH_MAX {
                break;
            }

            let clock = self.leases.get_mut(&id).expect("each check has a lease");
            let expiry = clock.expiry(leadership);
            if expiry > check_at {
                clock.reschedule_check(id, expiry, &mut self.checks);
            } else {
                debug_assert!(expiry <= now, "no lease expires early");
                clock.reschedule_check(id, now + retry, &mut self.checks);
                expired.push(id);
            }
        }
        expired
    }

    /// Runs one step of a checkpoint round. Returns the remaining seconds of leases that have more than a checkpoint
    /// interval left, or `None` between rounds. There is one round per interval.
    pub fn checkpoints(&mut self, now: Duration) -> Option<Vec<(LeaseId, i64)>> {
        let leadership = self.leadership.as_mut()?;
        let after = leadership.checkpointed_to;
        if after.is_none() {
            let since = *leadership.checkpointed_at.get_or_insert(now);
            if now - since < CHECKPOINT_INTERVAL {
                return None;
            }
            leadership.checkpointed_at = Some(now);
        }
        let step = self.expiries(after);
        let last = step.last().map(|(_, id)| *id);
        self.leadership.as_mut()?.checkpointed_to = last;
        let long = step.into_iter().filter_map(|(expiry, id)| {
            let expiry = expiry.filter(|expiry| *expiry > now + CHECKPOINT_INTERVAL)?;
            let left = (expiry - now).as_nanos().div_ceil(1_000_000_000);
            Some((id, i64::try_from(left).unwrap_or(i64::MAX)))
        });
        last.map(|_| long.collect())
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

fn signed_seconds_until(deadline: Duration, now: Duration) -> i64 {
    let whole = |duration: Duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    match deadline.checked_sub(now) {
        Some(left) => whole(left),
        None => -whole(now - deadline),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: Duration = Duration::from_secs(7);
    /// How often the leader checks for expired leases.
    const CHECK_INTERVAL: Duration = Duration::from_millis(500);
    const START: Duration = Duration::from_secs(1_000_000);

    fn after(seconds: u64) -> Duration {
        START + Duration::from_secs(seconds)
    }

    /// A leader since [`START`] with these leases, given as ID and TTL.
    fn leader_with(leases: &[(i64, i64)]) -> LeaseClocks {
        let mut clocks = LeaseClocks::default();
        for &(id, ttl) in leases {
            clocks.grant(LeaseId(id), ttl, START);
        }
        clocks.start_leading(1, START);
        clocks
    }

    fn ids(leases: Vec<LeaseId>) -> Vec<i64> {
        leases.into_iter().map(|id| id.0).collect()
    }

    /// [LE-4], [E4]
    #[test]
    fn expired_leases_are_returned_in_order_and_retried() {
        let mut clocks = leader_with(&[(1, 30), (2, 10), (3, 20)]);
        assert!(clocks.expired(after(9), RETRY).is_empty());
        assert_eq!(ids(clocks.expired(after(20), RETRY)), [2, 3]);
        assert!(clocks.expired(after(26), RETRY).is_empty());
        clocks.remove(LeaseId(2));
        assert_eq!(ids(clocks.expired(after(40), RETRY)), [3, 1]);
        clocks.remove(LeaseId(1));
        clocks.remove(LeaseId(3));
        assert!(clocks.leases.is_empty() && clocks.checks.is_empty());
    }

    /// [LE-4]
    #[test]
    fn expiry_scan_skips_renewed_leases_in_bounded_steps() {
        const RENEWED: i64 = 2500;
        let leases: Vec<(i64, i64)> = (1..=RENEWED + 900).map(|id| (id, 2)).collect();
        let mut clocks = leader_with(&leases);
        for id in 1..=RENEWED {
            clocks.renew(LeaseId(id), after(1));
        }
        let mut steps = Vec::new();
        while clocks.is_due(after(2)) {
            steps.push(ids(clocks.expired(after(2), RETRY)));
        }
        assert!(steps[0].is_empty() && steps[1].is_empty());
        assert!(steps.iter().all(|step| step.len() <= EXPIRED_BATCH_MAX));
        assert_eq!(steps.concat(), Vec::from_iter(RENEWED + 1..=RENEWED + 900));
    }

    /// [LE-5]
    #[test]
    fn renewal_resets_ttl_unless_expired() {
        let mut clocks = leader_with(&[(1, 10)]);
        assert_eq!(clocks.renew(LeaseId(1), after(9)), LeaseRenewal::Renewed(10));
        assert!(clocks.expired(after(18), RETRY).is_empty());
        assert_eq!(clocks.renew(LeaseId(1), after(19)), LeaseRenewal::Expired);
        clocks.remove(LeaseId(1));
        assert_eq!(clocks.renew(LeaseId(1), after(19)), LeaseRenewal::Unknown);
    }

    /// [LE-11]
    #[test]
    fn new_leader_resumes_from_last_checkpoint() {
        let mut clocks = leader_with(&[(1, 100), (2, 100)]);
        clocks.checkpoint(LeaseId(2), 40, START);
        assert_eq!(clocks.time_to_live(LeaseId(2), START), Some((100, 100)));
        clocks.stop_leading();
        assert!(clocks.expired(after(1000), RETRY).is_empty());
        assert_eq!(clocks.renew(LeaseId(1), START), LeaseRenewal::NotPrimary);
        clocks.start_leading(2, after(500));
        assert_eq!(ids(clocks.expired(after(540), RETRY)), [2]);
        assert_eq!(ids(clocks.expired(after(600), Duration::from_secs(1000))), [2, 1]);
    }

    /// [LE-11]
    #[test]
    fn a_new_leader_ignores_the_expiries_of_its_earlier_leadership() {
        let mut clocks = leader_with(&[(1, 10)]);
        clocks.renew(LeaseId(1), after(1));
        clocks.stop_leading();
        clocks.start_leading(3, after(50));
        assert!(clocks.expired(after(59), RETRY).is_empty());
        assert_eq!(ids(clocks.expired(after(60), RETRY)), [1]);
    }

    /// [LE-12]
    #[test]
    fn long_leases_are_checkpointed_once_per_interval() {
        let mut leases: Vec<(i64, i64)> = (1..=2500).map(|id| (id, 3600)).collect();
        leases[0].1 = 60;
        let mut clocks = leader_with(&leases);
        assert_eq!(clocks.checkpoints(START), None);
        let later = START + CHECKPOINT_INTERVAL;
        let steps: Vec<_> = std::iter::from_fn(|| clocks.checkpoints(later)).collect();
        assert_eq!(steps.len(), 3);
        let long = (2..=2500).map(|id| (LeaseId(id), 3300));
        assert_eq!(steps.concat(), Vec::from_iter(long));
        assert_eq!(clocks.checkpoints(later), None);
        clocks.checkpoint(LeaseId(2), 3300, later);
        assert_eq!(clocks.renew(LeaseId(2), later), LeaseRenewal::NeedsCheckpointReset(1));
    }

    /// The lease clocks of three members, which receive the same changes from the log.
    struct Cluster {
        clocks: [LeaseClocks; 3],
        leader: usize,
        term: u64,
        checkpoints: bool,
    }

    impl Cluster {
        /// Creates a cluster whose first member is the leader and has granted one lease.
        fn with_lease(ttl: i64, checkpoints: bool, now: Duration) -> Cluster {
            let mut cluster = Cluster {
                clocks: [(); 3].map(|()| LeaseClocks::default()),
                leader: 0,
                term: 1,
                checkpoints,
            };
            cluster.clocks[0].start_leading(cluster.term, now);
            cluster.log(LeaseChange::Granted { id: LEASE, ttl }, now);
            cluster
        }

        fn log(&mut self, change: LeaseChange, now: Duration) {
            for clocks in &mut self.clocks {
                clocks.apply_change(change, now);
            }
        }

        /// Runs the expiry check that the leader makes twice a second. Returns whether the lease has expired.
        fn check_expiry(&mut self, now: Duration) -> bool {
            while self.checkpoints
                && let Some(step) = self.clocks[self.leader].checkpoints(now)
            {
                for (id, remaining) in step {
                    self.log(LeaseChange::Checkpointed { id, remaining }, now);
                }
            }
            !self.clocks[self.leader].expired(now, RETRY).is_empty()
        }

        fn next_leader(&mut self, now: Duration) {
            self.clocks[self.leader].stop_leading();
            self.leader = (self.leader + 1) % 3;
            self.term += 1;
            self.clocks[self.leader].start_leading(self.term, now + ELECTION);
        }

        /// Changes the leader `changes` times, each after `tenure`. Returns how long the lease existed.
        fn run_until_expiry(&mut self, tenure: Duration, changes: u32, start: Duration) -> Duration {
            let (mut now, mut next, mut left) = (start, start + tenure, changes);
            while !self.check_expiry(now) {
                now += CHECK_INTERVAL;
                if left > 0 && now >= next {
                    self.next_leader(now);
                    (next, left) = (now + tenure, left - 1);
                }
            }
            assert_eq!(left, 0, "the lease expired before the last change");
            now - start
        }
    }

    const LEASE: LeaseId = LeaseId(7);
    const ELECTION: Duration = Duration::from_secs(1);

    /// [E2] etcd #13508: from the second leader change on, a lease got its full time to live again.
    #[test]
    fn checkpointed_lease_expires_despite_leader_changes() {
        const CHANGES: u32 = 5;
        let ttl = Duration::from_secs(3600);
        for since_checkpoint in [1, 100, 299] {
            let since_checkpoint = Duration::from_secs(since_checkpoint);
            let tenure = CHECKPOINT_INTERVAL + since_checkpoint;
            let lifetime = Cluster::with_lease(3600, true, START).run_until_expiry(tenure, CHANGES, START);
            assert!(lifetime >= ttl, "{lifetime:?}");
            // Checkpoints round seconds up, and the leader checks only at intervals, so the lease may expire slightly
            // late.
            let rounding = Duration::from_secs(1) + 2 * CHECK_INTERVAL;
            let late = CHANGES * (since_checkpoint + ELECTION + rounding) + CHECK_INTERVAL;
            assert!(lifetime <= ttl + late, "{since_checkpoint:?}: {lifetime:?}");

            let without = Cluster::with_lease(3600, false, START).run_until_expiry(tenure, CHANGES, START);
            assert!(without >= ttl + CHANGES * tenure, "{without:?}");
        }
    }

    /// [E2] A renewal also holds under later leaders: they do not use a checkpoint from before the renewal.
    #[test]
    fn renewed_lease_keeps_full_ttl_after_leader_change() {
        let mut cluster = Cluster::with_lease(3600, true, START);
        assert!(!cluster.check_expiry(START));
        let now = START + 2 * CHECKPOINT_INTERVAL;
        assert!(!cluster.check_expiry(now));
        cluster.next_leader(now);
        let renewal = cluster.clocks[cluster.leader].renew(LEASE, now);
        assert!(matches!(renewal, LeaseRenewal::NeedsCheckpointReset(2)));
        let (id, remaining) = (LEASE, 0);
        cluster.log(LeaseChange::Checkpointed { id, remaining }, now);
        let renewal = cluster.clocks[cluster.leader].renew(LEASE, now);
        assert!(matches!(renewal, LeaseRenewal::Renewed(3600)));
        cluster.next_leader(now);
        let end = now + ELECTION + Duration::from_secs(3600);
        assert!(!cluster.check_expiry(end - CHECK_INTERVAL));
        assert!(cluster.check_expiry(end));
    }

    /// [E3] For any sequence of grants, renewals and revocations, a lease can be renewed only if it was granted, has
    /// not been revoked, and has not expired.
    #[test]
    fn any_grant_renew_revoke_order_matches_model() {
        #[derive(Clone, Copy, Debug)]
        enum Step {
            Grant,
            Renew,
            Revoke,
            Wait,
        }
        const STEPS: [Step; 4] = [Step::Grant, Step::Renew, Step::Revoke, Step::Wait];
        const LENGTH: u32 = 7;
        for number in 0..STEPS.len().pow(LENGTH) {
            let order = (0..LENGTH).map(|digit| STEPS[number / STEPS.len().pow(digit) % STEPS.len()]);
            let mut clocks = leader_with(&[]);
            let mut now = START;
            // The expected expiry time; `None` while the lease does not exist.
            let mut lives_until = None;
            for step in order.clone() {
                match step {
                    // The state machine refuses to grant a lease that already exists, so the clocks see no change.
                    Step::Grant if lives_until.is_some() => {}
                    Step::Grant => {
                        clocks.apply_change(LeaseChange::Granted { id: LEASE, ttl: 10 }, now);
                        lives_until = Some(now + Duration::from_secs(10));
                    }
                    Step::Revoke if lives_until.take().is_some() => {
                        clocks.apply_change(LeaseChange::Revoked(LEASE), now);
                    }
                    Step::Revoke => {}
                    Step::Wait => now += Duration::from_secs(6),
                    Step::Renew => match (clocks.renew(LEASE, now), lives_until) {
                        (LeaseRenewal::Unknown, None) => {}
                        (LeaseRenewal::Renewed(10), Some(until)) if now < until => {
                            lives_until = Some(now + Duration::from_secs(10));
                        }
                        (LeaseRenewal::Expired, Some(until)) if now >= until => {}
                        (renewal, _) => panic!("{renewal:?} in {:?}", order.collect::<Vec<_>>()),
                    },
                }
            }
            let is_expired = lives_until.is_some_and(|until| now >= until);
            assert_eq!(clocks.expired(now, RETRY).len(), usize::from(is_expired));
        }
    }

    /// [LE-6]
    #[test]
    fn remaining_seconds_truncate_toward_zero() {
        let now = START;
        let half = Duration::from_millis(1500);
        assert_eq!(signed_seconds_until(now + half, now), 1);
        assert_eq!(signed_seconds_until(now, now + half), -1);
    }
}
