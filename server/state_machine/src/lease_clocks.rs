//! The expiry times of leases, by the clock of one member.
//!
//! Only the leader expires leases. Expiry times are not in the log, so a new leader gives every lease the remaining
//! time of its last checkpoint, or the full time to live, plus an election timeout. All expiry times are in one ordered
//! set, so that leases need no timers of their own.
//!
//! No method but [`LeaseClocks::new`] does work in proportion to the number of leases, because renewals wait
//! meanwhile: scans go in steps, and a change of the leader touches no lease.
//!
//! Times are durations since an arbitrary fixed moment, chosen by the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use mvcc::LeaseId;

use crate::lease::{LeaseChange, Leases};

/// Maximum number of expired leases returned at once. They share a sync of the log.
const EXPIRED_AT_ONCE_MAX: usize = 128;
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
    /// A tree, because a hash table moves all entries when it grows.
    leases: BTreeMap<LeaseId, Clock>,
    /// When to check which lease, soonest first: no later than it expires, unless its revocation is to be retried. A
    /// check that comes too early finds the current expiry. Followers keep the set too: a new leader only postpones
    /// expiries, so it is valid from the start.
    looks: BTreeSet<(Duration, LeaseId)>,
}

#[derive(Debug, Clone, Copy)]
struct Leadership {
    term: u64,
    /// The number of this leadership in [`LeaseClocks::epochs`].
    epoch: u64,
    /// The time from which the TTLs of pre-existing leases run.
    start: Duration,
    /// When the last round of checkpoints began.
    checkpointed_at: Option<Duration>,
    /// The last lease that the current round has visited, if one is in progress.
    checkpointed_to: Option<LeaseId>,
}

#[derive(Debug)]
struct Clock {
    ttl: i64,
    /// Remaining seconds at the last checkpoint.
    remaining: Option<i64>,
    /// The expiry, and the epoch in which it was set; it means nothing in another.
    expiry: Option<(u64, Duration)>,
    /// Its time in [`LeaseClocks::checks`].
    look: Duration,
}

impl Clock {
    /// The time that a new leader gives the lease.
    fn left(&self) -> Duration {
        seconds(self.remaining.unwrap_or(self.ttl))
    }

    fn expiry(&self, leadership: &Leadership) -> Duration {
        match self.expiry {
            Some((epoch, expiry)) if epoch == leadership.epoch => expiry,
            _ => leadership.start + self.left(),
        }
    }

    fn set_look(&mut self, id: LeaseId, look: Duration, looks: &mut BTreeSet<(Duration, LeaseId)>) {
        looks.remove(&(self.look, id));
        looks.insert((look, id));
        self.look = look;
    }
}

/// The result of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseRenewal {
    /// The lease was renewed for this many seconds.
    Renewed(i64),
    /// The leader of this term must first reset the lease's checkpoint through the log.
    Checkpointed(u64),
    /// The lease has expired and will be revoked soon.
    Expired,
    /// There is no lease with this ID.
    Unknown,
    /// This member is not the leader.
    NotPrimary,
}

impl LeaseClocks {
    /// Starts with the existing leases. None of them expires before this member becomes the leader.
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
    pub fn follow(&mut self, change: LeaseChange, now: Duration) {
        match change {
            LeaseChange::Granted { id, ttl } => self.grant(id, ttl, now),
            LeaseChange::Checkpointed { id, remaining } => self.checkpoint(id, remaining, now),
            LeaseChange::Revoked(id) => self.end(id),
        }
    }

    fn grant(&mut self, id: LeaseId, ttl: i64, now: Duration) {
        let expiry = now + seconds(ttl);
        let clock = Clock {
            ttl,
            remaining: None,
            expiry: self.leadership.map(|leadership| (leadership.epoch, expiry)),
            look: expiry,
        };
        self.leases.insert(id, clock);
        self.looks.insert((expiry, id));
    }

    fn checkpoint(&mut self, id: LeaseId, remaining: i64, now: Duration) {
        let Some(clock) = self.leases.get_mut(&id) else {
            return;
        };
        // A checkpoint is for later leaders: the expiry under this one stays.
        if let Some(leadership) = &self.leadership {
            clock.expiry = Some((leadership.epoch, clock.expiry(leadership)));
        }
        clock.remaining = (remaining > 0).then_some(remaining);
        let earliest = now + clock.left();
        if earliest < clock.look {
            clock.set_look(id, earliest, &mut self.looks);
        }
    }

    fn end(&mut self, id: LeaseId) {
        if let Some(clock) = self.leases.remove(&id) {
            self.looks.remove(&(clock.look, id));
        }
    }

    /// Starts the clocks when this member becomes the leader in `term`. The time of all leases runs from `start` on,
    /// which must not be in the past.
    pub fn lead(&mut self, term: u64, start: Duration) {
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

    /// The term in which this member is the leader, if it is.
    pub fn leads_in(&self) -> Option<u64> {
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
            return LeaseRenewal::Checkpointed(leadership.term);
        }
        let expiry = now + seconds(clock.ttl);
        clock.expiry = Some((leadership.epoch, expiry));
        if expiry < clock.look {
            clock.set_look(id, expiry, &mut self.looks);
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
        let found = self.leases.get(&id).zip(self.leadership.as_ref());
        found.is_some_and(|(clock, leadership)| clock.expiry(leadership) <= now)
    }

    /// One step of a scan by ascending ID: the leases that follow `after`, with their expiries if this member is the
    /// leader. Empty at the end.
    pub fn expiries(&self, after: Option<LeaseId>) -> Vec<(Option<Duration>, LeaseId)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let step = self.leases.range((from, Bound::Unbounded));
        let expiry = |clock: &Clock| self.leadership.as_ref().map(|it| clock.expiry(it));
        let step = step.take(STEP_LEASES_MAX);
        step.map(|(id, clock)| (expiry(clock), *id)).collect()
    }

    /// Whether [`LeaseClocks::expired`] has leases to check.
    pub fn is_due(&self, now: Duration) -> bool {
        self.leadership.is_some() && self.looks.first().is_some_and(|(look, _)| *look <= now)
    }

    /// The next expired leases, in order of expiry, except those that were returned within the last `retry`. There may
    /// be more as long as [`LeaseClocks::is_due`].
    pub fn expired(&mut self, now: Duration, retry: Duration) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        let Some(leadership) = &self.leadership else {
            return expired;
        };
        for _ in 0..STEP_LEASES_MAX {
            let due = self.looks.first().filter(|(look, _)| *look <= now);
            let Some(&(look, id)) = due.filter(|_| expired.len() < EXPIRED_AT_ONCE_MAX) else {
                break;
            };
            let clock = self.leases.get_mut(&id).expect("each look has a lease");
            let expiry = clock.expiry(leadership);
            if expiry > look {
                clock.set_look(id, expiry, &mut self.looks);
            } else {
                clock.set_look(id, now + retry, &mut self.looks);
                expired.push(id);
            }
        }
        expired
    }

    /// One step of a round of checkpoints: the remaining seconds of leases that have more than a checkpoint interval
    /// left. `None` between the rounds, of which there is one per interval.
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

fn signed_seconds_until(moment: Duration, now: Duration) -> i64 {
    let whole = |duration: Duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    match moment.checked_sub(now) {
        Some(left) => whole(left),
        None => -whole(now - moment),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: Duration = Duration::from_secs(7);
    /// How often the leader checks for expired leases.
    const LOOK_INTERVAL: Duration = Duration::from_millis(500);
    const START: Duration = Duration::from_secs(1_000_000);

    fn leading(leases: &[(i64, i64)], now: Duration) -> LeaseClocks {
        let mut clocks = LeaseClocks::default();
        for &(id, ttl) in leases {
            clocks.grant(LeaseId(id), ttl, now);
        }
        clocks.lead(1, now);
        clocks
    }

    fn ids(leases: Vec<LeaseId>) -> Vec<i64> {
        leases.into_iter().map(|id| id.0).collect()
    }

    /// [LE-4], [E4]
    #[test]
    fn leases_are_handed_out_in_the_order_in_which_they_ran_out_and_again_after_a_while() {
        let now = START;
        let after = |seconds| now + Duration::from_secs(seconds);
        let mut clocks = leading(&[(1, 30), (2, 10), (3, 20)], now);
        assert!(clocks.expired(after(9), RETRY).is_empty());
        assert_eq!(ids(clocks.expired(after(20), RETRY)), [2, 3]);
        assert!(clocks.expired(after(26), RETRY).is_empty());
        clocks.end(LeaseId(2));
        assert_eq!(ids(clocks.expired(after(40), RETRY)), [3, 1]);
        clocks.end(LeaseId(1));
        clocks.end(LeaseId(3));
        assert!(clocks.leases.is_empty() && clocks.looks.is_empty());
    }

    /// [LE-4]
    #[test]
    fn expired_leases_are_found_in_bounded_steps_also_behind_renewed_ones() {
        const RENEWED: i64 = 2500;
        let after = |seconds| START + Duration::from_secs(seconds);
        let leases: Vec<(i64, i64)> = (1..=RENEWED + 900).map(|id| (id, 2)).collect();
        let mut clocks = leading(&leases, START);
        for id in 1..=RENEWED {
            clocks.renew(LeaseId(id), after(1));
        }
        let mut steps = Vec::new();
        while clocks.is_due(after(2)) {
            steps.push(ids(clocks.expired(after(2), RETRY)));
        }
        assert!(steps[0].is_empty() && steps[1].is_empty());
        assert!(steps.iter().all(|step| step.len() <= EXPIRED_AT_ONCE_MAX));
        assert_eq!(steps.concat(), Vec::from_iter(RENEWED + 1..=RENEWED + 900));
    }

    /// [LE-5]
    #[test]
    fn a_renewal_gives_the_whole_time_again_but_not_to_what_has_run_out() {
        let now = START;
        let after = |seconds| now + Duration::from_secs(seconds);
        let mut clocks = leading(&[(1, 10)], now);
        assert!(matches!(
            clocks.renew(LeaseId(1), after(9)),
            LeaseRenewal::Renewed(10)
        ));
        assert!(clocks.expired(after(18), RETRY).is_empty());
        assert_eq!(clocks.renew(LeaseId(1), after(19)), LeaseRenewal::Expired);
        clocks.end(LeaseId(1));
        assert!(matches!(
            clocks.renew(LeaseId(1), after(19)),
            LeaseRenewal::Unknown
        ));
    }

    /// [LE-11]
    #[test]
    fn a_new_leader_starts_from_the_last_checkpoint_and_an_old_one_stops() {
        let now = START;
        let after = |seconds| now + Duration::from_secs(seconds);
        let mut clocks = leading(&[(1, 100), (2, 100)], now);
        clocks.checkpoint(LeaseId(2), 40, now);
        assert_eq!(clocks.time_to_live(LeaseId(2), now), Some((100, 100)));
        clocks.stop_leading();
        assert!(clocks.expired(after(1000), RETRY).is_empty());
        assert!(matches!(
            clocks.renew(LeaseId(1), now),
            LeaseRenewal::NotPrimary
        ));
        clocks.lead(2, after(500));
        assert_eq!(ids(clocks.expired(after(540), RETRY)), [2]);
        assert_eq!(
            ids(clocks.expired(after(600), Duration::from_secs(1000))),
            [2, 1]
        );
    }

    /// [LE-11]
    #[test]
    fn a_new_leader_ignores_the_expiries_of_its_earlier_leadership() {
        let after = |seconds| START + Duration::from_secs(seconds);
        let mut clocks = leading(&[(1, 10)], START);
        clocks.renew(LeaseId(1), after(1));
        clocks.stop_leading();
        clocks.lead(3, after(50));
        assert!(clocks.expired(after(59), RETRY).is_empty());
        assert_eq!(ids(clocks.expired(after(60), RETRY)), [1]);
    }

    /// [LE-12]
    #[test]
    fn long_leases_are_checkpointed_once_an_interval_and_a_renewal_takes_it_back_first() {
        let now = START;
        let mut leases: Vec<(i64, i64)> = (1..=2500).map(|id| (id, 3600)).collect();
        leases[0].1 = 60;
        let mut clocks = leading(&leases, now);
        assert_eq!(clocks.checkpoints(now), None);
        let later = now + CHECKPOINT_INTERVAL;
        let steps: Vec<_> = std::iter::from_fn(|| clocks.checkpoints(later)).collect();
        assert_eq!(steps.len(), 3);
        let long = (2..=2500).map(|id| (LeaseId(id), 3300));
        assert_eq!(steps.concat(), Vec::from_iter(long));
        assert_eq!(clocks.checkpoints(later), None);
        clocks.checkpoint(LeaseId(2), 3300, later);
        assert!(matches!(
            clocks.renew(LeaseId(2), later),
            LeaseRenewal::Checkpointed(1)
        ));
    }

    /// The lease clocks of three members, which receive the same changes from the log.
    struct Cluster {
        clocks: [LeaseClocks; 3],
        leader: usize,
        term: u64,
        checkpoints: bool,
    }

    impl Cluster {
        /// The first member is the leader and grants a lease.
        fn with_lease(ttl: i64, checkpoints: bool, now: Duration) -> Cluster {
            let mut cluster = Cluster {
                clocks: [(); 3].map(|()| LeaseClocks::default()),
                leader: 0,
                term: 1,
                checkpoints,
            };
            cluster.clocks[0].lead(cluster.term, now);
            cluster.log(LeaseChange::Granted { id: LEASE, ttl }, now);
            cluster
        }

        fn log(&mut self, change: LeaseChange, now: Duration) {
            for clocks in &mut self.clocks {
                clocks.follow(change, now);
            }
        }

        /// The leader's check, twice a second. Returns whether the lease has expired.
        fn look(&mut self, now: Duration) -> bool {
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
            self.clocks[self.leader].lead(self.term, now + ELECTION);
        }

        /// Changes the leader `changes` times, each after `tenure`. Returns how long the lease existed.
        fn life(&mut self, reign: Duration, changes: u32, start: Duration) -> Duration {
            let (mut now, mut next, mut left) = (start, start + reign, changes);
            while !self.look(now) {
                now += LOOK_INTERVAL;
                if left > 0 && now >= next {
                    self.next_leader(now);
                    (next, left) = (now + reign, left - 1);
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
    fn a_lease_ends_in_time_however_often_the_leader_changes_if_there_are_checkpoints() {
        const CHANGES: u32 = 5;
        let ttl = Duration::from_secs(3600);
        for since_checkpoint in [1, 100, 299] {
            let since_checkpoint = Duration::from_secs(since_checkpoint);
            let reign = CHECKPOINT_INTERVAL + since_checkpoint;
            let start = START;
            let life = Cluster::with_lease(3600, true, start).life(reign, CHANGES, start);
            assert!(life >= ttl, "{life:?}");
            // Checkpoints round seconds up, and the leader checks only at intervals.
            let rounding = Duration::from_secs(1) + 2 * LOOK_INTERVAL;
            let late = CHANGES * (since_checkpoint + ELECTION + rounding) + LOOK_INTERVAL;
            assert!(life <= ttl + late, "{since_checkpoint:?}: {life:?}");

            let without = Cluster::with_lease(3600, false, start).life(reign, CHANGES, start);
            assert!(without >= ttl + CHANGES * reign, "{without:?}");
        }
    }

    /// [E2] A renewal is effective for later leaders, too: they do not use the remaining time from before it.
    #[test]
    fn a_renewed_lease_has_its_whole_time_with_the_next_leader() {
        let start = START;
        let mut cluster = Cluster::with_lease(3600, true, start);
        assert!(!cluster.look(start));
        let now = start + 2 * CHECKPOINT_INTERVAL;
        assert!(!cluster.look(now));
        cluster.next_leader(now);
        let renewal = cluster.clocks[cluster.leader].renew(LEASE, now);
        assert!(matches!(renewal, LeaseRenewal::Checkpointed(2)));
        let remaining = 0;
        cluster.log(
            LeaseChange::Checkpointed {
                id: LEASE,
                remaining,
            },
            now,
        );
        let renewal = cluster.clocks[cluster.leader].renew(LEASE, now);
        assert!(matches!(renewal, LeaseRenewal::Renewed(3600)));
        cluster.next_leader(now);
        let end = now + ELECTION + Duration::from_secs(3600);
        assert!(!cluster.look(end - LOOK_INTERVAL));
        assert!(cluster.look(end));
    }

    /// [E3] In any order and with repetitions: a lease can be renewed only if it was granted, not revoked, and has not
    /// expired.
    #[test]
    fn grants_renewals_and_revocations_may_come_in_every_order() {
        #[derive(Clone, Copy, Debug)]
        enum Step {
            Grant,
            Renew,
            Revoke,
            Wait,
        }
        const STEPS: [Step; 4] = [Step::Grant, Step::Renew, Step::Revoke, Step::Wait];
        const LENGTH: u32 = 7;
        let start = START;
        for number in 0..STEPS.len().pow(LENGTH) {
            let order =
                (0..LENGTH).map(|place| STEPS[number / STEPS.len().pow(place) % STEPS.len()]);
            let mut clocks = leading(&[], start);
            let mut now = start;
            // The expiry time, while the lease exists.
            let mut lives_until = None;
            for step in order.clone() {
                match step {
                    // The state machine refuses this while the lease exists.
                    Step::Grant if lives_until.is_some() => {}
                    Step::Grant => {
                        clocks.follow(LeaseChange::Granted { id: LEASE, ttl: 10 }, now);
                        lives_until = Some(now + Duration::from_secs(10));
                    }
                    Step::Revoke if lives_until.take().is_some() => {
                        clocks.follow(LeaseChange::Revoked(LEASE), now);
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
    fn seconds_left_are_cut_toward_zero() {
        let now = START;
        let half = Duration::from_millis(1500);
        assert_eq!(signed_seconds_until(now + half, now), 1);
        assert_eq!(signed_seconds_until(now, now + half), -1);
    }
}
