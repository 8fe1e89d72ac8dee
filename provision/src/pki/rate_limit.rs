//! A token bucket per address, to limit the connection rate.

use std::collections::HashMap;
use std::net::IpAddr;

/// The number of connections that an address may open in a burst. It allows for several hosts that join from the same
/// address.
const BURST: f64 = 20.0;
/// Connections that an address may open per second once its burst is used up.
const PER_SECOND: f64 = 1.0;
/// The number of addresses to remember. When this limit is reached, idle addresses are forgotten.
const ADDRESSES_MAX: usize = 4096;

/// Tracks how many more connections each address may open.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    /// For each address: the tokens left in its bucket, and the Unix time of the last refill.
    left: HashMap<IpAddr, (f64, u64)>,
}

impl RateLimiter {
    /// Whether `from` may connect now; `now` is in seconds since 1970.
    pub(super) fn try_acquire(&mut self, from: IpAddr, now: u64) -> bool {
        if self.left.len() >= ADDRESSES_MAX {
            self.left.retain(|_, (left, at)| refilled(*left, *at, now) < BURST);
            if self.left.len() >= ADDRESSES_MAX && !self.left.contains_key(&from) {
                return false;
            }
        }
        let (left, at) = self.left.entry(from).or_insert((BURST, now));
        *left = refilled(*left, *at, now);
        *at = now;
        if *left < 1.0 {
            return false;
        }
        *left -= 1.0;
        true
    }
}

fn refilled(left: f64, at: u64, now: u64) -> f64 {
    (left + now.saturating_sub(at) as f64 * PER_SECOND).min(BURST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_applies_per_address() {
        let mut limiter = RateLimiter::default();
        let [one, other] = ["10.0.0.1", "10.0.0.2"].map(|ip| ip.parse().expect("address"));
        let admitted = (0..100).filter(|_| limiter.try_acquire(one, 5)).count();
        assert_eq!(admitted, 20);
        assert!(limiter.try_acquire(other, 5));
        assert!(!limiter.try_acquire(one, 5));
        assert!(limiter.try_acquire(one, 6) && !limiter.try_acquire(one, 6));
        assert_eq!((0..100).filter(|_| limiter.try_acquire(one, 1000)).count(), 20);
    }

    #[test]
    fn tracked_addresses_are_bounded_and_expire() {
        let mut limiter = RateLimiter::default();
        for number in 0..10_000_u32 {
            limiter.try_acquire(IpAddr::V4(number.into()), 5);
        }
        assert!(limiter.left.len() <= ADDRESSES_MAX);
        assert!(limiter.try_acquire("192.0.2.1".parse().expect("address"), 100));
    }
}
