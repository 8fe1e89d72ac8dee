//! Checks that a request must pass before it is processed.
//!
//! The checks run in etcd's order, so a request with several faults gets the same error from Holdfast as from etcd.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::handle::status::BadRequest;

/// Maximum number of operations in all lists of a transaction together, unless `--max-txn-ops` allows more. etcd only
/// limits each list separately, so in etcd nested transactions multiply the limit.
const OPERATIONS_MAX: usize = 10_000;
/// Maximum nesting depth of transactions. Each level adds two nested protobuf messages. The decoder of log entries
/// stops at a depth of 100, and it must accept every request that passes this check.
pub(super) const DEPTH_MAX: usize = 40;
/// Highest values of `RangeRequest.sort_order` and `sort_target`.
const SORT_ORDER_MAX: i32 = 2;
const SORT_TARGET_MAX: i32 = 4;

/// Returns the maximum number of conditions and operations in all lists of a transaction together, given the per-list
/// limit `operations_max`.
pub(super) fn total_operations_max(operations_max: usize) -> usize {
    OPERATIONS_MAX.max(operations_max.saturating_mul(3))
}

pub(crate) fn range(request: &RangeRequest) -> Result<(), BadRequest> {
    if request.key.is_empty() {
        return Err(BadRequest::EmptyKey);
    }
    let sorted =
        (0..=SORT_ORDER_MAX).contains(&request.sort_order) && (0..=SORT_TARGET_MAX).contains(&request.sort_target);
    if sorted {
        Ok(())
    } else {
        Err(BadRequest::InvalidSortOption)
    }
}

pub(crate) fn put(request: &PutRequest) -> Result<(), BadRequest> {
    if request.key.is_empty() {
        return Err(BadRequest::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(BadRequest::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(BadRequest::LeaseProvided);
    }
    Ok(())
}

pub(crate) fn delete_range(request: &DeleteRangeRequest) -> Result<(), BadRequest> {
    if request.key.is_empty() {
        Err(BadRequest::EmptyKey)
    } else {
        Ok(())
    }
}

/// Checks a transaction; `operations_max` limits each of its lists.
pub(crate) fn txn(request: &TxnRequest, operations_max: usize) -> Result<(), BadRequest> {
    let mut left = total_operations_max(operations_max);
    check_lists(request, operations_max, 0, &mut left)?;
    check_overlap(&request.success)?;
    check_overlap(&request.failure)?;
    Ok(())
}

fn check_lists(request: &TxnRequest, operations_max: usize, depth: usize, left: &mut usize) -> Result<(), BadRequest> {
    let longest_branch = request.success.len().max(request.failure.len());
    let longest = longest_branch.max(request.compare.len());
    let operations = request.success.len() + request.failure.len();
    *left = left
        .checked_sub(operations)
        .filter(|_| longest <= operations_max && depth <= DEPTH_MAX)
        .ok_or(BadRequest::TooManyOperations)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(BadRequest::EmptyKey);
    }
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestRange(request)) => range(request)?,
            Some(Request::RequestPut(request)) => put(request)?,
            Some(Request::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Request::RequestTxn(request)) => {
                check_lists(request, operations_max - longest, depth + 1, left)?;
            }
            None => return Err(BadRequest::EmptyOperation),
        }
    }
    Ok(())
}

/// The keys that a list of operations puts and deletes, nested transactions included.
#[derive(Default)]
struct WriteSet {
    puts: BTreeSet<Bytes>,
    /// The deleted ranges, as a map from start (inclusive) to end (exclusive). No two overlap or adjoin.
    deletes: BTreeMap<Bytes, Bytes>,
}

impl WriteSet {
    fn delete(&mut self, mut from: Bytes, mut end: Bytes) {
        if from >= end {
            return;
        }
        // Merge overlapping and adjacent ranges into the new range. Walk backwards from its end until a range ends
        // before its start.
        while let Some((start, stop)) = self.deletes.range(..=end.clone()).next_back()
            && *stop >= from
        {
            let start = start.clone();
            let stop = self.deletes.remove(&start).expect("the range was just found");
            from = from.min(start);
            end = end.max(stop);
        }
        self.deletes.insert(from, end);
    }

    fn is_deleted(&self, key: &Bytes) -> bool {
        let before = self.deletes.range(..=key.clone()).next_back();
        before.is_some_and(|(_, end)| key < end)
    }
}

/// The exclusive end of the range to delete; for a single key, the next possible key.
fn delete_end(delete: &DeleteRangeRequest) -> Bytes {
    if delete.range_end.is_empty() {
        [&delete.key[..], b"\0"].concat().into()
    } else {
        delete.range_end.clone()
    }
}

/// Refuses a list of operations that puts a key twice, or both puts and deletes it, whichever branches are taken.
fn check_overlap(operations: &[RequestOp]) -> Result<WriteSet, BadRequest> {
    let mut touched = WriteSet::default();
    for operation in operations {
        if let Some(Request::RequestDeleteRange(delete)) = &operation.request {
            touched.delete(delete.key.clone(), delete_end(delete));
        }
    }
    for operation in operations {
        let Some(Request::RequestTxn(txn)) = &operation.request else {
            continue;
        };
        let success = check_overlap(&txn.success)?;
        let failure = check_overlap(&txn.failure)?;
        let taken = |key: &Bytes| touched.puts.contains(key) || touched.is_deleted(key);
        if success.puts.iter().any(taken) {
            return Err(BadRequest::DuplicateKey);
        }
        // Only one of the two lists is executed, so both may put the same key.
        let taken_twice =
            |key: &Bytes| touched.is_deleted(key) || touched.puts.contains(key) && !success.puts.contains(key);
        if failure.puts.iter().any(taken_twice) {
            return Err(BadRequest::DuplicateKey);
        }
        touched.puts.extend(success.puts);
        touched.puts.extend(failure.puts);
        for (from, end) in success.deletes.into_iter().chain(failure.deletes) {
            touched.delete(from, end);
        }
    }
    for operation in operations {
        let Some(Request::RequestPut(put)) = &operation.request else {
            continue;
        };
        if touched.is_deleted(&put.key) || !touched.puts.insert(put.key.clone()) {
            return Err(BadRequest::DuplicateKey);
        }
    }
    Ok(touched)
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::Compare;

    use super::*;
    use crate::api::ownership::operation;

    fn put_op(key: &str) -> RequestOp {
        operation(Request::RequestPut(PutRequest {
            key: key.to_owned().into(),
            ..Default::default()
        }))
    }

    fn delete_op(key: &str, end: &str) -> RequestOp {
        operation(Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            ..Default::default()
        }))
    }

    fn txn_op(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        operation(Request::RequestTxn(TxnRequest {
            success,
            failure,
            ..Default::default()
        }))
    }

    #[test]
    fn duplicate_key_detection_matches_etcd() {
        let duplicate = Err(BadRequest::DuplicateKey);
        let cases = [
            (vec![put_op("a"), put_op("b")], Ok(())),
            (vec![put_op("a"), put_op("a")], duplicate),
            (vec![put_op("a"), delete_op("a", "")], duplicate),
            (vec![put_op("b"), delete_op("a", "c")], duplicate),
            (vec![put_op("c"), delete_op("a", "c")], Ok(())),
            // As far as this check is concerned, a deletion up to the end of the key space overlaps no put.
            (vec![put_op("b"), delete_op("a", "\0")], Ok(())),
            (vec![delete_op("a", "c"), delete_op("b", "d")], Ok(())),
            (
                vec![
                    delete_op("a", "c"),
                    delete_op("e", "g"),
                    delete_op("b", "f"),
                    put_op("d"),
                ],
                duplicate,
            ),
            (vec![delete_op("a", "c"), delete_op("b", ""), put_op("bb")], duplicate),
            (vec![delete_op("b", ""), put_op("bb")], Ok(())),
            (vec![txn_op(vec![put_op("a")], vec![put_op("a")])], Ok(())),
            (vec![txn_op(vec![put_op("a")], vec![]), put_op("a")], duplicate),
            (
                vec![txn_op(vec![put_op("a")], vec![]), txn_op(vec![], vec![put_op("a")])],
                duplicate,
            ),
            (
                vec![
                    txn_op(vec![put_op("a")], vec![]),
                    txn_op(vec![delete_op("a", "")], vec![]),
                ],
                Ok(()),
            ),
            (
                vec![
                    txn_op(vec![delete_op("a", "")], vec![]),
                    txn_op(vec![put_op("a")], vec![]),
                ],
                duplicate,
            ),
        ];
        for (number, (success, expected)) in cases.into_iter().enumerate() {
            let request = TxnRequest {
                success,
                ..Default::default()
            };
            assert_eq!(txn(&request, 128), expected, "case {number}");
        }
    }

    #[test]
    fn nested_txns_share_the_operation_limit() {
        let nested = |inner: usize| TxnRequest {
            success: vec![
                put_op("x"),
                txn_op((0..inner).map(|n| put_op(&n.to_string())).collect(), vec![]),
            ],
            ..Default::default()
        };
        assert_eq!(txn(&nested(8), 10), Ok(()));
        assert_eq!(txn(&nested(9), 10), Err(BadRequest::TooManyOperations));
    }

    /// Each list may reach the operator's limit, however high that limit is. Conditions do not reduce the number of
    /// operations allowed.
    #[test]
    fn compare_success_and_failure_lists_may_each_hold_max_txn_ops_items() {
        let puts = |count: usize| (0..count).map(|n| put_op(&n.to_string())).collect();
        let request = |count| TxnRequest {
            compare: vec![
                Compare {
                    key: "k".into(),
                    ..Default::default()
                };
                20_000
            ],
            success: puts(count),
            failure: puts(count),
        };
        assert_eq!(txn(&request(20_000), 20_000), Ok(()));
        let refused = Err(BadRequest::TooManyOperations);
        assert_eq!(txn(&request(20_001), 20_000), refused);
    }
}
