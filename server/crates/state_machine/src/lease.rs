//! Leases: groups of keys that expire together.
//!
//! Leases are granted, checkpointed and revoked through the log, with the same result on every member. This module does
//! not decide when a lease expires: the leader decides that by its own clock, and then proposes to revoke the lease.
//! The attachment of a key to a lease is stored only in the key's record. Everything else is stored in one record per
//! lease in bucket [`schema::LEASE`]. The record's key is the lease ID in 8 bytes, big endian, and its value is a
//! `leasepb.Lease`.

use std::ops::Bound;

use bytes::Bytes;
use mvcc::LeaseId;
use prost::Message;
use proto::leasepb;
use rpds::{HashTrieMapSync, RedBlackTreeSetSync};
use storage::{Batch, Committed};

use crate::error::{RequestError, StateMachineError};
use crate::schema;

/// Maximum time to live, in seconds. This is etcd's limit, about 285 years.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// A lease.
#[derive(Debug, Clone)]
pub struct Lease {
    /// Time to live without a renewal, in seconds.
    pub ttl: i64,
    /// Remaining seconds at the last checkpoint; `None` if there has been no checkpoint since the lease was granted or
    /// renewed.
    pub remaining: Option<i64>,
    keys: RedBlackTreeSetSync<Bytes>,
    key_bytes: usize,
}

impl Lease {
    /// The attached keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter()
    }

    /// Copies of the attached keys, in one allocation. Sharing a key would cost an atomic operation on cold memory.
    pub fn copy_keys(&self) -> Vec<Bytes> {
        let (mut all, mut lengths) = (Vec::with_capacity(self.key_bytes), Vec::with_capacity(self.key_count()));
        for key in &self.keys {
            all.extend_from_slice(key);
            lengths.push(key.len());
        }
        let mut all = Bytes::from(all);
        lengths.into_iter().map(|length| all.split_to(length)).collect()
    }

    /// The number of attached keys.
    pub fn key_count(&self) -> usize {
        self.keys.size()
    }

    /// The total length of the attached keys.
    pub fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// The first attached key that is not less than `from`.
    pub(crate) fn first_key_from(&self, from: &Bytes) -> Option<&Bytes> {
        let from = (Bound::Included(from), Bound::Unbounded);
        self.keys.range::<Bytes, _>(from).next()
    }

    fn to_record(&self, id: LeaseId) -> Bytes {
        let record = leasepb::Lease {
            id: id.0,
            ttl: self.ttl,
            remaining_ttl: self.remaining.unwrap_or(0),
        };
        record.encode_to_vec().into()
    }
}

/// A change of a lease that the lease clocks must be told about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was granted.
    Granted {
        /// The lease.
        id: LeaseId,
        /// The time to live in seconds.
        ttl: i64,
    },
    /// The remaining time was recorded.
    Checkpointed {
        /// The lease.
        id: LeaseId,
        /// The remaining seconds; 0 means the full time to live.
        remaining: i64,
    },
    /// The lease was revoked and its keys were deleted.
    Revoked(LeaseId),
}

/// All leases and their attached keys. Cloning is cheap, and a clone does not change.
#[derive(Debug, Clone, Default)]
pub struct Leases {
    by_id: HashTrieMapSync<LeaseId, Lease>,
    /// The lease of each attached key.
    lease_by_key: HashTrieMapSync<Bytes, LeaseId>,
}

impl Leases {
    /// Loads the leases from the database. A time to live below `ttl_min` seconds is raised to `ttl_min`.
    pub(crate) fn load(committed: &Committed, ttl_min: i64) -> Result<Leases, StateMachineError> {
        let mut leases = Leases::default();
        let Some(bucket) = committed.bucket(schema::LEASE)? else {
            return Ok(leases);
        };
        for record in bucket.range(&[])? {
            let (key, value) = record?;
            let malformed =
                |reason: &dyn std::fmt::Display| StateMachineError::invalid_record(schema::LEASE, &key, reason);
            let id = schema::decode_u64(&key).ok_or_else(|| malformed(&"the key is not an ID of eight bytes"))?;
            let record = leasepb::Lease::decode(value).map_err(|error| malformed(&error))?;
            let lease = Lease {
                ttl: record.ttl.max(ttl_min),
                remaining: (record.remaining_ttl > 0).then_some(record.remaining_ttl),
                keys: RedBlackTreeSetSync::default(),
                key_bytes: 0,
            };
            leases.by_id.insert_mut(LeaseId(id.cast_signed()), lease);
        }
        Ok(leases)
    }

    /// The lease with this ID.
    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    /// The lease to which a key is attached.
    pub fn lease_of(&self, key: &[u8]) -> Option<LeaseId> {
        // Saves hashing the key.
        if self.lease_by_key.is_empty() {
            return None;
        }
        self.lease_by_key.get(key).copied()
    }

    /// All leases, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease))
    }

    /// Number of leases.
    pub fn len(&self) -> usize {
        self.by_id.size()
    }

    /// Whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Adds a lease with a time to live of at least `ttl_min` seconds. Returns the time to live.
    pub(crate) fn grant(
        &mut self,
        id: LeaseId,
        ttl: i64,
        ttl_min: i64,
        batch: &mut Batch,
    ) -> Result<i64, RequestError> {
        if id.0 == 0 {
            return Err(RequestError::LeaseNotFound);
        }
        if ttl > LEASE_TTL_MAX {
            return Err(RequestError::LeaseTtlTooLarge);
        }
        if self.by_id.contains_key(&id) {
            return Err(RequestError::LeaseExists);
        }
        let lease = Lease {
            ttl: ttl.max(ttl_min),
            remaining: None,
            keys: RedBlackTreeSetSync::default(),
            key_bytes: 0,
        };
        let ttl = lease.ttl;
        batch.put(schema::LEASE, record_key(id), lease.to_record(id));
        self.by_id.insert_mut(id, lease);
        Ok(ttl)
    }

    /// Removes a lease. The lease must have no attached keys.
    pub(crate) fn remove(&mut self, id: LeaseId, batch: &mut Batch) {
        if let Some(lease) = self.by_id.get(&id) {
            assert!(lease.keys.is_empty(), "the keys of a lease must be deleted first");
            assert_eq!(lease.key_bytes, 0);
            self.by_id.remove_mut(&id);
            batch.delete(schema::LEASE, record_key(id));
        }
    }

    /// Records the remaining seconds of a lease; 0 means the full time to live. The checkpoint is persisted only if a
    /// `batch` is given.
    pub(crate) fn checkpoint(&mut self, id: LeaseId, remaining: i64, batch: Option<&mut Batch>) {
        let Some(lease) = self.by_id.get_mut(&id) else {
            return;
        };
        lease.remaining = (remaining > 0).then_some(remaining);
        if let Some(batch) = batch {
            batch.put(schema::LEASE, record_key(id), lease.to_record(id));
        }
    }

    /// Detaches a key from its previous lease and, unless `lease` is `None`, attaches the key to that existing lease.
    pub(crate) fn attach(&mut self, key: &Bytes, lease: Option<LeaseId>) {
        if lease.is_some() && self.lease_by_key.get(key) == lease.as_ref() {
            return;
        }
        self.detach(key);
        let Some(id) = lease else {
            return;
        };
        // The database of a damaged cluster may refer to leases that do not exist. Ignore such references, as etcd
        // does.
        if let Some(lease) = self.by_id.get_mut(&id) {
            debug_assert!(!lease.keys.contains(key), "a key is attached once");

            // Copy `key`: it is a slice of its log entry and would keep the whole entry in memory.
            let key = Bytes::copy_from_slice(key);
            lease.key_bytes += key.len();
            lease.keys.insert_mut(key.clone());
            self.lease_by_key.insert_mut(key, id);
        }
    }

    /// Detaches a key from its lease, if it has one.
    pub(crate) fn detach(&mut self, key: &Bytes) {
        let Some(id) = self.lease_of(key) else {
            return;
        };
        debug_assert!(self.by_id.contains_key(&id), "the lease of an attached key exists");

        self.lease_by_key.remove_mut(key);
        if let Some(lease) = self.by_id.get_mut(&id) {
            let was_attached = lease.keys.remove_mut(key);
            assert!(was_attached, "both maps have the same attachments");
            lease.key_bytes -= key.len();
        }
    }
}

fn record_key(id: LeaseId) -> Bytes {
    schema::encode_u64(id.0.cast_unsigned())
}
