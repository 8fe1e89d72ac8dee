//! What clients can rely on for leases: a lease lives as long as it is renewed in time, whichever member leads, and
//! expires when it is not.

use std::collections::BTreeMap;

use crate::scenario::{Micros, SECOND};

/// The guaranteed lifetime of each lease, and when it ended.
#[derive(Default)]
pub(crate) struct LeaseChecker {
    /// The earliest time at which each lease may expire, unless a client revokes it.
    until: BTreeMap<i64, Micros>,
    /// The time at which each lease ended.
    ended: BTreeMap<i64, Micros>,
}

impl LeaseChecker {
    /// Handles a successful grant or keepalive that began at `since`.
    ///
    /// # Errors
    /// If the lease had already ended.
    pub(crate) fn renewed(&mut self, lease: i64, since: Micros, ttl: i64) -> Result<(), String> {
        if self.ended.get(&lease).is_some_and(|ended| *ended < since) {
            return Err(format!("lease {lease:x} was renewed after its end"));
        }
        let until = since + ttl as u64 * SECOND;
        let promised = self.until.entry(lease).or_default();
        *promised = until.max(*promised);
        Ok(())
    }

    /// Handles a response saying that the lease does not exist.
    ///
    /// # Errors
    /// If the lease still exists.
    pub(crate) fn check_gone(&self, lease: i64) -> Result<(), String> {
        if self.until.contains_key(&lease) && !self.ended.contains_key(&lease) {
            Err(format!("lease {lease:x} exists, but a keepalive did not find it"))
        } else {
            Ok(())
        }
    }

    /// Handles a committed revocation, by a client or by a leader whose clock expired the lease.
    ///
    /// # Errors
    /// If the leader revoked the lease too early.
    pub(crate) fn end(&mut self, lease: i64, expired: bool, now: Micros) -> Result<(), String> {
        self.ended.insert(lease, now);
        match self.until.get(&lease) {
            Some(until) if expired && *until > now => {
                Err(format!("lease {lease:x} expired {} us too early", until - now))
            }
            _ => Ok(()),
        }
    }
}
