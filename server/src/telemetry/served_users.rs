//! When each user was last served, and for how long it had been served without a break.
//!
//! A user is the common name of a client's certificate. Connections only set its flags, and a periodic sample turns the
//! flags into times.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::holdfastpb::ServedUser;
use serde::{Deserialize, Serialize};

/// Bounds the memory. Beyond it, the user without a connection that has been silent for the longest time is dropped.
const USERS_MAX: usize = 512;
/// The limit of X.509 for a common name.
const NAME_CHARS_MAX: usize = 64;
/// How many addresses of a user are remembered.
const ADDRESSES_MAX: usize = 8;
/// A longer pause is a break.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A break is remembered for one or two such periods: longer than the pause of a weekly job.
const BREAK_MEMORY: Duration = Duration::from_hours(8 * 24);
/// No daily job runs for this long, so the earlier breaks of such a user were outages.
const STEADY_AFTER: Duration = Duration::from_hours(25);
/// A connection that is lost later than this after the last request is not why the user is silent.
const LOSS_DELAY_MAX: Duration = Duration::from_secs(90);

/// What the connections of a user have seen since the last sample.
#[derive(Debug, Default)]
pub(crate) struct UserFlags {
    is_served: AtomicBool,
    has_lost_connection: AtomicBool,
}

impl UserFlags {
    pub(crate) fn mark_served(&self) {
        // A store by every call would move the cache line between the CPUs.
        if !self.is_served.load(Ordering::Relaxed) {
            self.is_served.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn mark_connection_lost(&self) {
        self.has_lost_connection.store(true, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct User {
    /// Each open connection holds a clone.
    flags: Arc<UserFlags>,
    /// The start and the end of its last service without a break.
    served: Option<(Instant, Instant)>,
    /// The longest breaks in the current and in the previous period of [`BREAK_MEMORY`].
    breaks: [Duration; 2],
    period_start: Instant,
    is_connection_lost: bool,
    /// The most recent first.
    addresses: VecDeque<IpAddr>,
}

/// What a restart keeps of a user, so that it does not pass for the cure of a lockout. The time in which the member is
/// down counts as neither service nor silence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredUser {
    silent_seconds: u64,
    served_seconds: u64,
    break_seconds: u64,
    is_connection_lost: bool,
    addresses: BTreeSet<IpAddr>,
}

/// Rounds down by less than a quarter, so that a growing time seldom changes what is stored.
fn coarse(seconds: u64) -> u64 {
    let dropped_bits = seconds.checked_ilog2().unwrap_or(0).saturating_sub(2);
    seconds >> dropped_bits << dropped_bits
}

impl User {
    fn new(now: Instant) -> User {
        User {
            flags: Arc::default(),
            served: None,
            breaks: Default::default(),
            period_start: now,
            is_connection_lost: false,
            addresses: VecDeque::new(),
        }
    }

    /// Continues `stored` from `started`. The user may have connected already.
    fn resume(&mut self, stored: &StoredUser, started: Instant) {
        let last = started.checked_sub(Duration::from_secs(stored.silent_seconds));
        let since = last.and_then(|last| last.checked_sub(Duration::from_secs(stored.served_seconds)));
        self.served = since.zip(last);
        self.breaks[0] = Duration::from_secs(stored.break_seconds);
        self.is_connection_lost = stored.is_connection_lost;
        if self.addresses.is_empty() {
            self.addresses.extend(stored.addresses.iter().take(ADDRESSES_MAX));
        }
    }

    fn sample(&mut self, started: Instant, now: Instant) {
        // The wait for the first request is a break too: a nightly job begins with one.
        let (since, last) = self.served.unwrap_or((now, started));
        let pause = now.saturating_duration_since(last);
        let has_lost_connection = self.flags.has_lost_connection.swap(false, Ordering::Relaxed);
        if !self.flags.is_served.swap(false, Ordering::Relaxed) {
            self.is_connection_lost |= has_lost_connection && pause <= LOSS_DELAY_MAX;
            return;
        }

        if now.saturating_duration_since(self.period_start) > BREAK_MEMORY {
            (self.breaks, self.period_start) = ([Duration::ZERO, self.breaks[0]], now);
        }
        if pause > PAUSE_MAX {
            self.breaks[0] = self.breaks[0].max(pause);
            self.served = Some((now, now));
        } else {
            if now.saturating_duration_since(since) >= STEADY_AFTER {
                self.breaks = Default::default();
            }
            self.served = Some((since, now.max(last)));
        }
        self.is_connection_lost = false;
    }

    fn break_seconds(&self) -> u64 {
        self.breaks[0].max(self.breaks[1]).as_secs()
    }
}

#[derive(Debug)]
pub(crate) struct ServedUsers {
    started: Instant,
    users: Mutex<BTreeMap<String, User>>,
}

impl ServedUsers {
    pub(crate) fn new(started: Instant) -> ServedUsers {
        ServedUsers {
            started,
            users: Mutex::default(),
        }
    }

    /// The flags for a new connection; `None` if too many other users are connected.
    pub(crate) fn connect(&self, name: &str, from: Option<IpAddr>, now: Instant) -> Option<Arc<UserFlags>> {
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        let mut users = self.users();
        if users.len() >= USERS_MAX && !users.contains_key(&name) {
            let disconnected = users.iter().filter(|(_, user)| Arc::strong_count(&user.flags) == 1);
            let (oldest, _) = disconnected.min_by_key(|(_, user)| user.served.map(|(_, last)| last))?;
            let oldest = oldest.clone();
            users.remove(&oldest);
        }
        let user = users.entry(name).or_insert_with(|| User::new(now));
        if let Some(from) = from {
            user.addresses.retain(|known| *known != from);
            user.addresses.push_front(from);
            user.addresses.truncate(ADDRESSES_MAX);
        }
        Some(user.flags.clone())
    }

    /// Whether a user has recently connected from `address`.
    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.users().values().any(|user| user.addresses.contains(&address))
    }

    /// Must be called several times within [`PAUSE_MAX`].
    pub(crate) fn sample(&self, now: Instant) {
        for user in self.users().values_mut() {
            user.sample(self.started, now);
        }
    }

    /// The users that have been served, ordered by name.
    pub(crate) fn report(&self, now: Instant) -> Vec<ServedUser> {
        self.sample(now);
        let users = self.users();
        let served = users.iter().filter_map(|(name, user)| {
            let (since, last) = user.served?;
            Some(ServedUser {
                name: name.clone(),
                silent_seconds: now.saturating_duration_since(last).as_secs(),
                served_seconds: last.saturating_duration_since(since).as_secs(),
                break_seconds: user.break_seconds(),
                is_connection_lost: user.is_connection_lost,
                addresses: user.addresses.iter().map(IpAddr::to_string).collect(),
            })
        });
        served.collect()
    }

    /// The users that have been served, by name.
    pub(crate) fn to_stored(&self, now: Instant) -> BTreeMap<String, StoredUser> {
        let users = self.users();
        let stored = users.iter().filter_map(|(name, user)| {
            let (since, last) = user.served?;

            // The silence between the requests of a steady user would change with every sample.
            let silence = now.saturating_duration_since(last);
            let stored = StoredUser {
                silent_seconds: if silence > PAUSE_MAX {
                    coarse(silence.as_secs())
                } else {
                    0
                },
                served_seconds: coarse(last.saturating_duration_since(since).as_secs()),
                break_seconds: user.break_seconds(),
                is_connection_lost: user.is_connection_lost,
                addresses: user.addresses.iter().copied().collect(),
            };
            Some((name.clone(), stored))
        });
        stored.collect()
    }

    /// Adds the [`ServedUsers::to_stored`] of an earlier process. A user that has been sampled since keeps only its break.
    pub(crate) fn resume(&self, stored: &BTreeMap<String, StoredUser>) {
        let mut users = self.users();
        for (name, stored) in stored {
            if users.len() >= USERS_MAX && !users.contains_key(name) {
                continue;
            }
            let user = users.entry(name.clone()).or_insert_with(|| User::new(self.started));
            if user.served.is_none() {
                user.resume(stored, self.started);
            } else {
                user.breaks[0] = user.breaks[0].max(Duration::from_secs(stored.break_seconds));
            }
        }
    }

    fn users(&self) -> MutexGuard<'_, BTreeMap<String, User>> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock;

    const DAY: u64 = 86_400;

    struct Member {
        users: ServedUsers,
        flags: Arc<UserFlags>,
    }

    impl Member {
        fn start() -> Member {
            let users = ServedUsers::new(clock::monotonic());
            let flags = users.connect("app", None, users.started).unwrap();
            Member { users, flags }
        }

        fn at(&self, second: u64) -> Instant {
            self.users.started + Duration::from_secs(second)
        }

        fn serve(&self, from: u64, seconds: u64) {
            for second in (from..=from + seconds).step_by(10) {
                self.flags.mark_served();
                self.users.sample(self.at(second));
            }
        }

        /// The seconds of silence, of service and of the longest break.
        fn report(&self, second: u64) -> (u64, u64, u64) {
            let user = self.users.report(self.at(second)).remove(0);
            (user.silent_seconds, user.served_seconds, user.break_seconds)
        }
    }

    #[test]
    fn nightly_job_always_has_its_break_despite_short_ones() {
        let member = Member::start();
        for day in 1..=40 {
            member.serve(day * DAY, 600);
            member.serve(day * DAY + 700, 300);
            let (silent, served, longest_break) = member.report(day * DAY + 1500);
            assert_eq!((silent, served), (500, 300));
            assert!(longest_break >= DAY - 1000, "day {day}");
        }
    }

    #[test]
    fn outage_is_forgotten_after_a_day_of_service() {
        let member = Member::start();
        member.serve(10, 600);
        assert_eq!(member.report(700), (90, 600, 0));
        member.serve(4000, 600);
        assert_eq!(member.report(4600), (0, 600, 3390));
        member.serve(4610, 2 * DAY);
        assert_eq!(member.report(4610 + 2 * DAY).2, 0);
    }

    #[test]
    fn restart_ends_neither_a_service_nor_a_silence() {
        let first = Member::start();
        first.users.connect("app", Some([10, 0, 0, 7].into()), first.at(0));
        first.serve(DAY, 640);
        let restarted_at = |second| {
            let second_process = Member::start();
            second_process.users.resume(&first.users.to_stored(first.at(second)));
            second_process
        };

        let served_again = restarted_at(DAY + 650);
        served_again.serve(10, 50);
        assert_eq!(served_again.report(60), (0, 700, DAY));

        let locked_out = restarted_at(DAY + 640 + 80);
        assert_eq!(locked_out.report(60), (140, 640, DAY));
        assert!(locked_out.users.has_address([10, 0, 0, 7].into()));
    }

    #[test]
    fn steady_user_seldom_changes_what_is_stored() {
        let member = Member::start();
        let mut versions = Vec::new();
        for second in (0..DAY).step_by(20) {
            member.serve(second, 0);
            versions.push(member.users.to_stored(member.at(second + second % 15)));
        }
        versions.dedup();
        assert!(versions.len() < 60, "{}", versions.len());
    }

    #[test]
    fn lost_connection_counts_only_at_the_start_of_a_silence() {
        for (delay, expected) in [(60, true), (600, false)] {
            let member = Member::start();
            member.serve(0, 600);
            member.flags.mark_connection_lost();
            let is_lost = |second| member.users.report(member.at(second))[0].is_connection_lost;
            assert_eq!((is_lost(600 + delay), is_lost(2000)), (expected, expected));
            member.serve(3000, 0);
            assert!(!is_lost(3000));
        }
    }

    #[test]
    fn connected_user_stays_at_the_limit() {
        let member = Member::start();
        member.serve(0, 0);
        for number in 0..2 * USERS_MAX {
            let flags = member.users.connect(&number.to_string(), None, member.at(1));
            flags.unwrap().mark_served();
        }
        let report = member.users.report(member.at(2));
        assert_eq!(report.len(), USERS_MAX);
        assert!(report.iter().any(|user| user.name == "app"));
    }
}
