//! Finds the keys of a request for which its caller lacks the permission. The state machine only says that there are some.

use bytes::Bytes;
use mvcc::LeaseId;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use state_machine::{RequestError, key_range};

use crate::handle::caller::Caller;
use crate::threads::views::AppliedState;

pub(in crate::api) enum Denied<'a> {
    /// The `key` and the `range_end` of a part of a request.
    Keys(&'a [u8], &'a [u8]),
    /// The keys that are attached to the lease of a put.
    Lease,
}

pub(in crate::api) struct Permissions<'a> {
    pub(super) caller: &'a Caller,
    pub(super) state: &'a AppliedState,
}

impl Permissions<'_> {
    pub(super) fn denied_in_put<'r>(&self, put: &'r PutRequest) -> Option<Denied<'r>> {
        if self.denies(&put.key, &Bytes::new(), put.prev_kv, true) {
            return Some(Denied::Keys(&put.key, &[]));
        }
        let AppliedState { auth, leases, .. } = self.state;
        let check_lease = || auth.check_lease(self.caller.identity(), leases, LeaseId(put.lease));
        (put.lease != 0 && check_lease() == Err(RequestError::PermissionDenied)).then_some(Denied::Lease)
    }

    pub(super) fn denied_in_delete<'r>(&self, delete: &'r DeleteRangeRequest) -> Option<Denied<'r>> {
        let is_denied = self.denies(&delete.key, &delete.range_end, delete.prev_kv, true);
        is_denied.then_some(Denied::Keys(&delete.key, &delete.range_end))
    }

    pub(super) fn denied_in_txn<'r>(&self, txn: &'r TxnRequest) -> Option<Denied<'r>> {
        let in_read =
            |key: &'r Bytes, end: &'r Bytes| self.denies(key, end, true, false).then_some(Denied::Keys(key, end));
        let mut operations = txn.success.iter().chain(&txn.failure);
        let in_compares = txn.compare.iter().find_map(|it| in_read(&it.key, &it.range_end));
        in_compares.or_else(|| {
            operations.find_map(|operation| match operation.request.as_ref()? {
                Operation::RequestRange(range) => in_read(&range.key, &range.range_end),
                Operation::RequestPut(put) => self.denied_in_put(put),
                Operation::RequestDeleteRange(delete) => self.denied_in_delete(delete),
                Operation::RequestTxn(txn) => self.denied_in_txn(txn),
            })
        })
    }

    fn denies(&self, key: &Bytes, end: &Bytes, reads: bool, writes: bool) -> bool {
        let (auth, identity, keys) = (
            &self.state.auth,
            self.caller.identity(),
            key_range(key.clone(), end.clone()),
        );
        let is_denial = |checked| matches!(checked, Err(RequestError::PermissionDenied));
        (writes && is_denial(auth.check_write(identity, &keys)))
            || (reads && is_denial(auth.check_read(identity, &keys)))
    }
}
