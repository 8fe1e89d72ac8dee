//! Lease revocations that are committed but not applied yet.
//!
//! A renewal must fail once the revocation of its lease is committed, because a follower may already have acknowledged
//! the revocation. Unrelated entries do not affect a renewal. With this list, the leader can renew leases while it
//! applies a slow entry.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use consensus::{Entry, EntryKind, Index, Term};
use mvcc::LeaseId;
use prost::Message;
use proto::etcdserverpb::LeaseRevokeRequest;

/// The list of pending revocations. `raft_thread` writes the list, because that thread sees committed entries before
/// `apply_thread` does.
#[derive(Default)]
pub(crate) struct PendingRevocations(Mutex<RevocationList>);

#[derive(Default)]
struct RevocationList {
    /// The last committed entry that was recorded.
    last: Option<(Term, Index)>,
    /// The index and lease of each pending entry, sorted by index. A lease of `None` means that the entry affects all
    /// leases. The limit on unapplied entries bounds the length of this list.
    entries: VecDeque<(Index, Option<LeaseId>)>,
}

/// The fields of an `InternalRaftRequest` that affect renewals. Decoding skips all others.
#[derive(Message)]
struct LeaseFields {
    #[prost(message, optional, tag = "9")]
    lease_revoke: Option<LeaseRevokeRequest>,
    /// Set if the entry is a lease checkpoint. A renewal must reset the checkpoint of its lease, so the renewal has to
    /// wait for pending checkpoints.
    #[prost(message, optional, tag = "11")]
    lease_checkpoint: Option<()>,
}

impl PendingRevocations {
    /// Records committed entries, and forgets those up to the index `applied`.
    pub(crate) fn record(&self, entries: &[Entry], applied: u64) {
        let normal = entries.iter().filter(|it| it.kind == EntryKind::Normal);
        let found: Vec<_> = normal
            .filter_map(|entry| match LeaseFields::decode(&entry.data[..]) {
                Ok(fields) if fields.lease_checkpoint.is_none() => {
                    Some((entry.index, Some(LeaseId(fields.lease_revoke?.id))))
                }
                _ => Some((entry.index, None)),
            })
            .collect();
        let mut pending = self.lock();
        let done = pending.entries.partition_point(|(at, _)| at.0 <= applied);
        pending.entries.drain(..done);
        pending.entries.extend(found);
        pending.last = entries.last().map(|last| (last.term, last.index));
    }

    /// The index that the leader of `term` must have applied before it renews a lease, given the `read_index`.
    pub(crate) fn required_index(&self, id: LeaseId, term: Term, read_index: Index) -> Index {
        let pending = self.lock();
        let is_recorded = |(of, last)| of == term && last >= read_index;
        if !pending.last.is_some_and(is_recorded) {
            return read_index;
        }
        let found = pending
            .entries
            .iter()
            .rev()
            .find(|(_, lease)| lease.is_none_or(|lease| lease == id));
        found.map_or(Index(0), |(index, _)| *index)
    }

    fn lock(&self) -> MutexGuard<'_, RevocationList> {
        // A panic elsewhere stops the member, so lock poisoning is ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{InternalRaftRequest, LeaseCheckpointRequest, PutRequest};

    use super::*;

    /// [E3]
    #[test]
    fn a_renewal_waits_only_for_entries_that_affect_its_lease() {
        let entry = |index, fill: &dyn Fn(&mut InternalRaftRequest)| {
            let mut request = InternalRaftRequest::default();
            fill(&mut request);
            Entry {
                kind: EntryKind::Normal,
                term: Term(2),
                index: Index(index),
                data: request.encode_to_vec().into(),
            }
        };
        let put = |index| entry(index, &|it| it.put = Some(PutRequest::default()));
        let revoke = entry(6, &|it| {
            it.lease_revoke = Some(LeaseRevokeRequest { id: 1 });
        });
        let pending = PendingRevocations::default();
        let required = |id, term, index| {
            let required = pending.required_index(LeaseId(id), Term(term), Index(index));
            required.0
        };
        pending.record(&[put(5), revoke, put(7)], 4);
        assert_eq!(required(1, 2, 7), 6, "revoked");
        assert_eq!(required(2, 2, 7), 0, "not affected");
        assert_eq!(required(2, 2, 8), 8, "an entry is not recorded yet");
        assert_eq!(required(2, 1, 7), 7, "there is a newer leader");
        pending.record(&[put(8)], 6);
        assert_eq!(required(1, 2, 8), 0, "applied");
        let checkpoint = entry(9, &|it| {
            it.lease_checkpoint = Some(LeaseCheckpointRequest::default());
        });
        pending.record(&[checkpoint], 6);
        assert_eq!(required(2, 2, 9), 9, "checkpointed");
    }
}
