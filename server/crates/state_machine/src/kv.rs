//! Puts and deletions.

use bytes::Bytes;
use mvcc::{DeletedKey, KeyRange, LeaseId, WriteTxn};

use crate::command::{DeleteRange, Put, PutLease};
use crate::error::{ApplyError, RequestError};
use crate::lease::Leases;
use crate::operations::KeyOperations;
use crate::result::{DeleteRangeResult, PutResult};

/// A write transaction that also maintains the attachment of keys to leases.
pub(crate) struct KvWriter<'a> {
    pub(crate) change: WriteTxn<'a>,
    pub(crate) leases: &'a mut Leases,
    pub(crate) operations: &'a mut KeyOperations,
}

impl KvWriter<'_> {
    fn put(&mut self, key: &Bytes, value: &[u8], lease: Option<LeaseId>) {
        self.operations.puts += 1;
        self.change.put(key, value, lease);
        self.leases.attach(key, lease);
    }

    /// Deletes the keys of a range. Returns them with the positions of their last values.
    pub(crate) fn delete(&mut self, keys: &KeyRange) -> Vec<DeletedKey> {
        self.operations.deletes += 1;
        let removed = self.change.delete_range(keys);
        for key in &removed {
            self.leases.detach(&key.key);
        }
        removed
    }
}

/// Puts a key. If the put is rejected, nothing has been changed.
pub(crate) fn put(writer: &mut KvWriter<'_>, put: &Put) -> Result<PutResult, ApplyError> {
    check_lease(put, |id| writer.leases.get(id).is_some())?;
    let previous = if reads_previous(put) {
        writer.operations.previous_reads += 1;
        writer.change.get(&put.key)?
    } else {
        None
    };
    if needs_previous(put) && previous.is_none() {
        return Err(RequestError::KeyNotFound.into());
    }
    let kept = previous.as_ref();
    let value = match &put.value {
        Some(value) => value,
        None => kept.expect("checked above").value(),
    };
    let lease = match put.lease {
        PutLease::None => None,
        PutLease::Keep => kept.expect("checked above").lease,
        PutLease::Lease(id) => Some(id),
    };
    writer.put(&put.key, value, lease);
    Ok(PutResult {
        previous: if put.prev_kv { previous } else { None },
    })
}

/// Deletes the keys of a range.
pub(crate) fn delete_range(writer: &mut KvWriter<'_>, delete: &DeleteRange) -> Result<DeleteRangeResult, ApplyError> {
    let removed = writer.delete(&delete.keys);
    let deleted = removed.len() as u64;
    let previous = if delete.prev_kv {
        writer.operations.previous_reads += 1;
        removed
            .iter()
            .map(|key| writer.change.pair(key.previous))
            .collect::<Result<_, _>>()?
    } else {
        Vec::new()
    };
    Ok(DeleteRangeResult { deleted, previous })
}

/// Refuses a put with a lease that does not exist.
pub(crate) fn check_lease(put: &Put, exists: impl Fn(LeaseId) -> bool) -> Result<(), RequestError> {
    match put.lease {
        PutLease::Lease(id) if !exists(id) => Err(RequestError::LeaseNotFound),
        _ => Ok(()),
    }
}

/// Whether a put keeps the key's current value or lease, in which case the key must already exist.
pub(crate) fn needs_previous(put: &Put) -> bool {
    put.value.is_none() || put.lease == PutLease::Keep
}

/// Whether a put reads the key's current pair.
pub(crate) fn reads_previous(put: &Put) -> bool {
    put.prev_kv || needs_previous(put)
}

/// The next key in byte order.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The part of a range after `key`, which must be in the range.
pub(crate) fn range_after(keys: &KeyRange, key: &[u8]) -> KeyRange {
    let from = successor(key);
    match keys {
        KeyRange::Single(_) => KeyRange::Range {
            from: from.clone(),
            to: from,
        },
        KeyRange::Range { to, .. } => KeyRange::Range { from, to: to.clone() },
        KeyRange::From(_) | KeyRange::All => KeyRange::From(from),
    }
}
