//! When each user was last served, and from which addresses it has connected.
//!
//! A user is the common name of a client's certificate. Connections only set its flag, and a periodic sample turns the flag
//! into a time.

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
/// A shorter silence is stored as none, because that of a steady user would change the file with every sample.
const STORED_SILENCE_MIN: u64 = 30;

/// Whether a connection of a user has been served since the last sample.
#[derive(Debug, Default)]
pub(crate) struct ServedFlag {
    anywhere: AtomicBool,
    on_gateway: AtomicBool,
}

impl ServedFlag {
    pub(crate) fn mark_served(&self) {
        raise(&self.anywhere);
    }

    pub(crate) fn mark_served_on_gateway(&self) {
        raise(&self.on_gateway);
    }
}

fn raise(flag: &AtomicBool) {
    // A store by every call would move the cache line between the CPUs.
    if !flag.load(Ordering::Relaxed) {
        flag.store(true, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
struct User {
    /// Each open connection holds a clone.
    flag: Arc<ServedFlag>,
    last_served: Option<Instant>,
    last_on_gateway: Option<Instant>,
    /// The most recent first.
    addresses: VecDeque<IpAddr>,
}

/// What a restart keeps of a user. The time in which the member is down does not count as silence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredUser {
    silent_seconds: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway_silent_seconds: Option<u64>,
    addresses: BTreeSet<IpAddr>,
}

/// Rounds down by less than a quarter, so that a growing time seldom changes what is stored.
fn coarse(seconds: u64) -> u64 {
    if seconds < STORED_SILENCE_MIN {
        return 0;
    }
    let dropped_bits = seconds.ilog2() - 2;
    seconds >> dropped_bits << dropped_bits
}

#[derive(Debug, Default)]
pub(crate) struct ServedUsers(Mutex<BTreeMap<String, User>>);

impl ServedUsers {
    /// The flag for a new connection; `None` if too many other users are connected.
    pub(crate) fn connect(&self, name: &str, from: Option<IpAddr>) -> Option<Arc<ServedFlag>> {
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        let mut users = self.users();
        if users.len() >= USERS_MAX && !users.contains_key(&name) {
            let disconnected = users.iter().filter(|(_, user)| Arc::strong_count(&user.flag) == 1);
            let (oldest, _) = disconnected.min_by_key(|(_, user)| user.last_served)?;
            let oldest = oldest.clone();
            users.remove(&oldest);
        }
        let user = users.entry(name).or_default();
        if let Some(from) = from {
            user.addresses.retain(|known| *known != from);
            user.addresses.push_front(from);
            user.addresses.truncate(ADDRESSES_MAX);
        }
        Some(user.flag.clone())
    }

    /// Whether a user has recently connected from `address`.
    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.users().values().any(|user| user.addresses.contains(&address))
    }

    pub(crate) fn sample(&self, now: Instant) {
        for user in self.users().values_mut() {
            if user.flag.anywhere.swap(false, Ordering::Relaxed) {
                user.last_served = Some(now);
            }
            if user.flag.on_gateway.swap(false, Ordering::Relaxed) {
                user.last_on_gateway = Some(now);
            }
        }
    }

    /// The users that have been served, ordered by name.
    pub(crate) fn report(&self, now: Instant) -> Vec<ServedUser> {
        self.sample(now);
        let users = self.users();
        let served = users.iter().filter_map(|(name, user)| {
            Some(ServedUser {
                name: name.clone(),
                silent_seconds: (now - user.last_served?).as_secs(),
                gateway_silent_seconds: user.last_on_gateway.map(|last| (now - last).as_secs()),
                addresses: user.addresses.iter().map(IpAddr::to_string).collect(),
            })
        });
        served.collect()
    }

    /// The users that have been served, by name.
    pub(crate) fn to_stored(&self, now: Instant) -> BTreeMap<String, StoredUser> {
        let users = self.users();
        let stored = users.iter().filter_map(|(name, user)| {
            let stored = StoredUser {
                silent_seconds: coarse((now - user.last_served?).as_secs()),
                gateway_silent_seconds: user.last_on_gateway.map(|last| coarse((now - last).as_secs())),
                addresses: user.addresses.iter().copied().collect(),
            };
            Some((name.clone(), stored))
        });
        stored.collect()
    }

    /// Adds the [`ServedUsers::to_stored`] of an earlier process. A user may have connected already.
    pub(crate) fn resume(&self, stored: &BTreeMap<String, StoredUser>, now: Instant) {
        let mut users = self.users();
        for (name, stored) in stored {
            if users.len() >= USERS_MAX && !users.contains_key(name) {
                continue;
            }
            let user = users.entry(name.clone()).or_default();
            let ago = |seconds| now.checked_sub(Duration::from_secs(seconds));
            user.last_served = user.last_served.or(ago(stored.silent_seconds));
            user.last_on_gateway = user.last_on_gateway.or(stored.gateway_silent_seconds.and_then(ago));
            if user.addresses.is_empty() {
                user.addresses.extend(stored.addresses.iter().take(ADDRESSES_MAX));
            }
        }
    }

    fn users(&self) -> MutexGuard<'_, BTreeMap<String, User>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock;

    #[test]
    fn restart_keeps_the_silence_and_the_addresses() {
        let (first, second, start) = (ServedUsers::default(), ServedUsers::default(), clock::monotonic());
        let at = |second| start + Duration::from_secs(second);
        let flag = first.connect("app", Some([10, 0, 0, 7].into())).unwrap();
        flag.mark_served();
        flag.mark_served_on_gateway();
        first.sample(at(0));

        let mut versions = Vec::from_iter((0..86_400).step_by(5).map(|second| first.to_stored(at(second))));
        versions.dedup();
        assert!(versions.len() < 60, "{}", versions.len());

        second.resume(&first.to_stored(at(80)), at(100));
        assert_eq!(second.report(at(160))[0].silent_seconds, 140);
        assert_eq!(second.report(at(160))[0].gateway_silent_seconds, Some(140));
        assert!(second.has_address([10, 0, 0, 7].into()));
    }

    #[test]
    fn connected_user_stays_at_the_limit() {
        let users = ServedUsers::default();
        let connected = users.connect("app", None).unwrap();
        connected.mark_served();
        for number in 0..2 * USERS_MAX {
            users.connect(&number.to_string(), None).unwrap().mark_served();
        }
        let report = users.report(clock::monotonic());
        assert_eq!(report.len(), USERS_MAX);
        assert!(report.iter().any(|user| user.name == "app"));
    }
}
