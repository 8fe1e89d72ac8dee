//! When each user was last served, and for how long it had been served without a break.
//!
//! A user is the common name of a client's certificate. Connections only set its flags, and a periodic sample turns the
//! flags into times.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::holdfastpb::ServedUser;

/// Bounds the memory. Beyond it, the user without a connection that has been silent for the longest time is dropped.
const USERS_MAX: usize = 512;
/// The limit of X.509 for a common name.
const NAME_CHARS_MAX: usize = 64;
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
}

impl User {
    fn new(now: Instant, longest_break: Duration) -> User {
        User {
            flags: Arc::default(),
            served: None,
            breaks: [longest_break, Duration::ZERO],
            period_start: now,
            is_connection_lost: false,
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
    pub(crate) fn connect(&self, name: &str, now: Instant) -> Option<Arc<UserFlags>> {
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        let mut users = self.users();
        if users.len() >= USERS_MAX && !users.contains_key(&name) {
            let disconnected = users.iter().filter(|(_, user)| Arc::strong_count(&user.flags) == 1);
            let (oldest, _) = disconnected.min_by_key(|(_, user)| user.served.map(|(_, last)| last))?;
            let oldest = oldest.clone();
            users.remove(&oldest);
        }
        let user = users.entry(name).or_insert_with(|| User::new(now, Duration::ZERO));
        Some(user.flags.clone())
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
            })
        });
        served.collect()
    }

    /// The longest break in seconds of each user that has had one.
    pub(crate) fn breaks(&self) -> BTreeMap<String, u64> {
        let users = self.users();
        let with_break = users.iter().filter(|(_, user)| user.break_seconds() > 0);
        with_break
            .map(|(name, user)| (name.clone(), user.break_seconds()))
            .collect()
    }

    /// Adds the [`ServedUsers::breaks`] of an earlier process.
    pub(crate) fn add_breaks(&self, breaks: &BTreeMap<String, u64>) {
        let mut users = self.users();
        for (name, seconds) in breaks {
            let length = Duration::from_secs(*seconds);
            if let Some(user) = users.get_mut(name) {
                user.breaks[0] = user.breaks[0].max(length);
            } else if users.len() < USERS_MAX {
                users.insert(name.clone(), User::new(self.started, length));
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
            let flags = users.connect("app", users.started).unwrap();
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
    fn break_survives_a_restart() {
        let (first, second) = (Member::start(), Member::start());
        first.serve(DAY, 600);
        second.users.add_breaks(&first.users.breaks());
        assert!(second.users.report(second.at(0)).is_empty());
        second.serve(10, 600);
        assert_eq!(second.report(610), (0, 600, DAY));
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
            let flags = member.users.connect(&number.to_string(), member.at(1));
            flags.unwrap().mark_served();
        }
        let report = member.users.report(member.at(2));
        assert_eq!(report.len(), USERS_MAX);
        assert!(report.iter().any(|user| user.name == "app"));
    }
}
