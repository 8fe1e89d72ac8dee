//! Transactions: choosing the list of operations, checking it and executing it.
//!
//! All checks come before any change. First the compares are evaluated on the state before the transaction, including
//! those of nested transactions on the chosen path. Then every operation of the path is checked. Then all are executed
//! in order, in one revision.

use std::cmp::Ordering;
use std::num::NonZeroUsize;

use mvcc::{KeyRange, KeyValue, LeaseId, RangeContent, RangeQuery, RangeResult, ReadError, Revision, View};

use crate::alarm::{AlarmKind, Alarms};
use crate::apply::has_put;
use crate::command::{Compare, CompareOperand, CompareOperator, Operation, Put, Txn, TxnRange};
use crate::error::{ApplyError, RequestError};
use crate::kv::{self, KvWriter};
use crate::lease::Leases;
use crate::result::{OperationResult, TXN_PAIRS_MAX, TxnResult};

/// Number of pairs that are read at a time to evaluate a compare over a key range. This limits memory use for large
/// ranges.
const COMPARE_PAGE: NonZeroUsize = NonZeroUsize::new(1000).expect("not zero");

/// A readable state of the key space.
pub(crate) trait TxnReader {
    fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError>;
    /// Whether a key exists.
    fn exists(&self, key: &[u8]) -> Result<bool, ReadError>;
    /// The current revision.
    fn revision(&self) -> Revision;
    /// The revision of the last compaction, if there was one.
    fn compact_revision(&self) -> Option<Revision>;
    /// Whether a lease exists.
    fn has_lease(&self, id: LeaseId) -> bool;
}

impl TxnReader for KvWriter<'_> {
    fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError> {
        self.change.range_with_leases(query, &|key| self.leases.lease_of(key))
    }

    fn exists(&self, key: &[u8]) -> Result<bool, ReadError> {
        Ok(self.change.exists(key))
    }

    fn revision(&self) -> Revision {
        self.change.revision()
    }

    fn compact_revision(&self) -> Option<Revision> {
        self.change.compact_revision()
    }

    fn has_lease(&self, id: LeaseId) -> bool {
        self.leases.get(id).is_some()
    }
}

/// A published state, for read-only transactions and for the check before a proposal.
struct PublishedState<'a> {
    view: &'a View,
    leases: &'a Leases,
}

impl TxnReader for PublishedState<'_> {
    fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError> {
        self.view.range_with_leases(query, &|key| self.leases.lease_of(key))
    }

    fn exists(&self, key: &[u8]) -> Result<bool, ReadError> {
        Ok(self.view.get(key, None)?.is_some())
    }

    fn revision(&self) -> Revision {
        self.view.revision()
    }

    fn compact_revision(&self) -> Option<Revision> {
        self.view.compact_revision()
    }

    fn has_lease(&self, id: LeaseId) -> bool {
        self.leases.get(id).is_some()
    }
}

/// Checks a transaction against the current state before it is proposed, and rejects it if etcd 3.5 and 3.6 members
/// would execute it differently. Those versions check reads of old revisions only on the member that received the
/// request, so that member rejects the transaction while all other members apply its writes. Their older patch releases
/// also allow nested puts while the database quota is exceeded.
pub fn precheck(view: &View, leases: &Leases, alarms: &Alarms, txn: &Txn) -> Result<(), ApplyError> {
    if alarms.any(AlarmKind::NoSpace) && has_put(txn) {
        return Err(RequestError::NoSpace.into());
    }
    let state = PublishedState { view, leases };
    let path = choose_path(&state, txn)?;
    match check(&state, &path, &mut Vec::new()) {
        Err(ApplyError::Rejected(request_error @ (RequestError::Compacted | RequestError::FutureRevision))) => {
            Err(request_error.into())
        }
        Err(error @ ApplyError::Fatal(_)) => Err(error),
        // The state may change before the transaction is applied, so all other rejections are left until then.
        _ => Ok(()),
    }
}

/// The operations that a transaction will execute.
struct TxnPath<'t> {
    succeeded: bool,
    /// The number of compares that were evaluated.
    compares: u32,
    steps: Vec<TxnStep<'t>>,
}

impl TxnPath<'_> {
    /// See [`KeyOperations::checks`](crate::KeyOperations::checks).
    fn checks(&self) -> u32 {
        let of_steps = self.steps.iter().map(|step| match step {
            TxnStep::Txn(path) => path.checks(),
            TxnStep::Plain(Operation::Put(put)) => u32::from(kv::reads_previous(put)),
            TxnStep::Plain(_) => 0,
        });
        self.compares + of_steps.sum::<u32>()
    }
}

enum TxnStep<'t> {
    Plain(&'t Operation),
    Txn(TxnPath<'t>),
}

/// Executes a read-only transaction on a view. Also returns the number of its reads: evaluated compares and ranges.
pub fn read(view: &View, leases: &Leases, txn: &Txn) -> Result<(TxnResult, u64), ApplyError> {
    let state = PublishedState { view, leases };
    let path = choose_path(&state, txn)?;
    check(&state, &path, &mut Vec::new())?;
    let mut operations = Vec::with_capacity(path.steps.len());
    let mut pairs = 0;
    for step in &path.steps {
        match step {
            TxnStep::Plain(Operation::Range(range)) => {
                operations.push(read_range(&state, range, &mut pairs)?);
            }
            _ => unreachable!("a read-only transaction has only reads"),
        }
    }
    let reads = u64::from(path.compares) + operations.len() as u64;
    let succeeded = path.succeeded;
    Ok((TxnResult { succeeded, operations }, reads))
}

/// Executes a range. `pairs` counts the pairs that earlier ranges have returned.
fn read_range(state: &impl TxnReader, range: &TxnRange, pairs: &mut usize) -> Result<OperationResult, ApplyError> {
    if *pairs >= TXN_PAIRS_MAX {
        return Ok(OperationResult::SkippedRange);
    }
    let result = state.range(&range.query)?;
    *pairs += result.pairs.len();
    Ok(OperationResult::Range(result))
}

/// Executes a transaction as part of `writer`.
pub(crate) fn apply(writer: &mut KvWriter<'_>, txn: &Txn) -> Result<TxnResult, ApplyError> {
    let path = choose_path(writer, txn)?;
    writer.operations.checks += path.checks();
    check(writer, &path, &mut Vec::new())?;

    // A transaction cannot be rolled back.
    let result = execute(writer, path, &mut 0);
    debug_assert!(
        !matches!(result, Err(ApplyError::Rejected(_))),
        "a transaction that has passed its checks is not rejected"
    );
    result
}

fn choose_path<'t>(state: &impl TxnReader, txn: &'t Txn) -> Result<TxnPath<'t>, ApplyError> {
    let mut succeeded = true;
    let mut compares = 0;
    for compare in &txn.compares {
        compares += 1;
        if !evaluate_compare(state, compare)? {
            succeeded = false;
            break;
        }
    }
    let operations = if succeeded { &txn.success } else { &txn.failure };
    let steps = operations
        .iter()
        .map(|operation| match operation {
            Operation::Txn(txn) => choose_path(state, txn).map(TxnStep::Txn),
            plain => Ok(TxnStep::Plain(plain)),
        })
        .collect::<Result<_, _>>()?;
    Ok(TxnPath {
        succeeded,
        compares,
        steps,
    })
}

/// The effect that an operation has on keys. It is needed to check the later operations of the same transaction.
enum KeyEffect<'t> {
    Put(&'t [u8]),
    Delete(&'t KeyRange),
}

fn check<'t>(state: &impl TxnReader, path: &TxnPath<'t>, before: &mut Vec<KeyEffect<'t>>) -> Result<(), ApplyError> {
    for step in &path.steps {
        match step {
            TxnStep::Txn(path) => check(state, path, before)?,
            TxnStep::Plain(Operation::Range(range)) => check_range(state, range)?,
            TxnStep::Plain(Operation::Put(put)) => {
                check_put(state, put, before)?;
                before.push(KeyEffect::Put(&put.key));
            }
            TxnStep::Plain(Operation::DeleteRange(delete)) => {
                before.push(KeyEffect::Delete(&delete.keys));
            }
            TxnStep::Plain(Operation::Txn(_)) => unreachable!("a nested transaction is a path"),
        }
    }
    Ok(())
}

fn check_range(state: &impl TxnReader, range: &TxnRange) -> Result<(), ApplyError> {
    let revision = Revision(range.revision);
    if revision > state.revision() {
        return Err(RequestError::FutureRevision.into());
    }
    // A store that was never compacted counts as compacted at revision -1.
    if range.revision != 0 && revision < state.compact_revision().unwrap_or(Revision(-1)) {
        return Err(RequestError::Compacted.into());
    }
    Ok(())
}

/// Checks a put. If the put keeps the key's value or lease, the key must exist before the transaction and must not be
/// deleted by an earlier operation. etcd checks only that the key existed, and panics if an earlier operation deleted
/// the key.
fn check_put(state: &impl TxnReader, put: &Put, before: &[KeyEffect<'_>]) -> Result<(), ApplyError> {
    kv::check_lease(put, |id| state.has_lease(id))?;
    if !kv::needs_previous(put) {
        return Ok(());
    }
    let last = before.iter().rev().find(|effect| match effect {
        KeyEffect::Put(key) => *key == put.key,
        KeyEffect::Delete(keys) => keys.contains(&put.key),
    });
    let removed = matches!(last, Some(KeyEffect::Delete(_)));
    if removed || !state.exists(&put.key)? {
        Err(RequestError::KeyNotFound.into())
    } else {
        Ok(())
    }
}

fn execute(writer: &mut KvWriter<'_>, path: TxnPath<'_>, pairs: &mut usize) -> Result<TxnResult, ApplyError> {
    let succeeded = path.succeeded;
    let mut operations = Vec::with_capacity(path.steps.len());
    for step in path.steps {
        operations.push(match step {
            TxnStep::Txn(path) => OperationResult::Txn(execute(writer, path, pairs)?),
            TxnStep::Plain(Operation::Range(range)) => {
                writer.operations.ranges += 1;
                read_range(writer, range, pairs)?
            }
            TxnStep::Plain(Operation::Put(put)) => {
                let result = kv::put(writer, put)?;
                OperationResult::Put(result, writer.change.revision())
            }
            TxnStep::Plain(Operation::DeleteRange(delete)) => {
                let result = kv::delete_range(writer, delete)?;
                OperationResult::DeleteRange(result, writer.change.revision())
            }
            TxnStep::Plain(Operation::Txn(_)) => unreachable!("a nested transaction is a path"),
        });
    }
    Ok(TxnResult { succeeded, operations })
}

/// Whether all keys of a range meet a condition. Reads one page of keys at a time.
fn evaluate_compare(state: &impl TxnReader, compare: &Compare) -> Result<bool, ApplyError> {
    let mut query = RangeQuery::new(compare.keys.clone());
    query.limit = Some(COMPARE_PAGE);
    // A record from etcd can name a lease that no longer exists, so only the record decides about a lease.
    if !matches!(compare.operand, CompareOperand::Value(_) | CompareOperand::Lease(_)) {
        query.content = RangeContent::KeysOnly;
    }
    let mut first = true;
    loop {
        let result = state.range(&query)?;
        if first && result.pairs.is_empty() {
            // The value of a missing key is neither equal nor unequal to anything, so a value compare always fails.
            return Ok(!matches!(compare.operand, CompareOperand::Value(_))
                && satisfies(compare.operator, ordering(None, &compare.operand)));
        }
        let all = result
            .pairs
            .iter()
            .all(|pair| satisfies(compare.operator, ordering(Some(pair), &compare.operand)));
        if !all || !result.more {
            return Ok(all);
        }
        first = false;
        let last = result.pairs.last().expect("a truncated page is not empty");
        query.keys = kv::range_after(&query.keys, last.key());
    }
}

/// Compares a field of a pair with an operand. The numeric fields of a missing pair count as 0.
fn ordering(pair: Option<&KeyValue>, operand: &CompareOperand) -> Ordering {
    let number = |field: fn(&KeyValue) -> i64, expected: &i64| pair.map_or(0, field).cmp(expected);
    match operand {
        CompareOperand::Version(expected) => number(|pair| pair.version, expected),
        CompareOperand::CreateRevision(expected) => number(|pair| pair.create_revision.0, expected),
        CompareOperand::ModRevision(expected) => number(|pair| pair.mod_revision.0, expected),
        CompareOperand::Lease(expected) => number(|pair| pair.lease.map_or(0, |lease| lease.0), expected),
        CompareOperand::Value(expected) => pair.map_or(&[][..], KeyValue::value).cmp(expected),
        CompareOperand::Unknown => Ordering::Equal,
    }
}

fn satisfies(operator: CompareOperator, ordering: Ordering) -> bool {
    match operator {
        CompareOperator::Equal => ordering.is_eq(),
        CompareOperator::NotEqual => ordering.is_ne(),
        CompareOperator::Greater => ordering.is_gt(),
        CompareOperator::Less => ordering.is_lt(),
        CompareOperator::Any => true,
    }
}
