//! Transactions: choosing the list of operations, checking it and executing it.
//!
//! All checks come before any change. First the compares are evaluated on the state before the transaction, including
//! those of nested transactions on the chosen path. Then every operation of the path is checked. Then all are executed
//! in order, in one revision.

use std::cmp::Ordering;
use std::num::NonZeroUsize;

use mvcc::{KeyRange, KeyValue, LeaseId, RangeAnswer, RangeQuery, ReadError, Revision, View};

use crate::alarm::{AlarmKind, Alarms};
use crate::answer::{OperationAnswer, TXN_PAIRS_MAX, TxnAnswer};
use crate::apply::has_put;
use crate::command::{Compare, Operand, Operation, Put, Relation, Txn, TxnRange};
use crate::error::{ApplyError, Refusal};
use crate::kv::{self, Writer};
use crate::lease::Leases;

/// Number of pairs that the compare of a range reads at a time. This limits memory for large ranges.
const COMPARE_PAGE: NonZeroUsize = NonZeroUsize::new(1000).expect("not zero");

/// A readable state of the key space.
pub(crate) trait Reader {
    fn range(&self, query: &RangeQuery) -> Result<RangeAnswer, ReadError>;
    /// Whether a key exists.
    fn exists(&self, key: &[u8]) -> Result<bool, ReadError>;
    /// The current revision.
    fn revision(&self) -> Revision;
    /// The revision of the last compaction, if there was one.
    fn compact_revision(&self) -> Option<Revision>;
    /// Whether a lease exists.
    fn has_lease(&self, id: LeaseId) -> bool;
}

impl Reader for View {
    fn range(&self, query: &RangeQuery) -> Result<RangeAnswer, ReadError> {
        View::range(self, query)
    }

    fn exists(&self, key: &[u8]) -> Result<bool, ReadError> {
        Ok(self.get(key, None)?.is_some())
    }

    fn revision(&self) -> Revision {
        View::revision(self)
    }

    fn compact_revision(&self) -> Option<Revision> {
        View::compact_revision(self)
    }

    fn has_lease(&self, _: LeaseId) -> bool {
        unreachable!("a read-only transaction has no puts")
    }
}

impl Reader for Writer<'_> {
    fn range(&self, query: &RangeQuery) -> Result<RangeAnswer, ReadError> {
        self.change.range(query)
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

/// The current state, used to check a transaction before it is proposed.
struct Ahead<'a> {
    view: &'a View,
    leases: &'a Leases,
}

impl Reader for Ahead<'_> {
    fn range(&self, query: &RangeQuery) -> Result<RangeAnswer, ReadError> {
        self.view.range(query)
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

/// Rejects, before proposing, a transaction that etcd 3.5 and 3.6 members would execute differently, as far as the
/// current state shows. They check reads of old revisions only on the member that received the request: that member
/// rejects the transaction, and all others write. Older patch releases also allow nested puts while the quota is
/// exceeded.
pub fn foresee(view: &View, leases: &Leases, alarms: &Alarms, txn: &Txn) -> Result<(), ApplyError> {
    if alarms.any(AlarmKind::NoSpace) && has_put(txn) {
        return Err(Refusal::NoSpace.into());
    }
    let ahead = Ahead { view, leases };
    let path = choose(&ahead, txn)?;
    match check(&ahead, &path, &mut Vec::new()) {
        Err(ApplyError::Refused(refusal @ (Refusal::Compacted | Refusal::FutureRevision))) => {
            Err(refusal.into())
        }
        Err(fault @ ApplyError::Fault(_)) => Err(fault),
        // The state may have changed by the time the transaction is applied.
        _ => Ok(()),
    }
}

/// The operations that a transaction will execute.
struct Path<'t> {
    succeeded: bool,
    steps: Vec<Step<'t>>,
}

enum Step<'t> {
    Plain(&'t Operation),
    Txn(Path<'t>),
}

/// Executes a read-only transaction on a view.
pub fn read(view: &View, txn: &Txn) -> Result<TxnAnswer, ApplyError> {
    let path = choose(view, txn)?;
    check(view, &path, &mut Vec::new())?;
    let mut operations = Vec::with_capacity(path.steps.len());
    let mut pairs = 0;
    for step in &path.steps {
        match step {
            Step::Plain(Operation::Range(range)) => {
                operations.push(read_range(view, range, &mut pairs)?);
            }
            _ => unreachable!("a read-only transaction has only reads"),
        }
    }
    Ok(TxnAnswer {
        succeeded: path.succeeded,
        operations,
    })
}

/// Executes a range. `pairs` counts the pairs that earlier ranges have returned.
fn read_range(
    state: &impl Reader,
    range: &TxnRange,
    pairs: &mut usize,
) -> Result<OperationAnswer, ApplyError> {
    if *pairs >= TXN_PAIRS_MAX {
        return Ok(OperationAnswer::SkippedRange);
    }
    let answer = state.range(&range.query)?;
    *pairs += answer.pairs.len();
    Ok(OperationAnswer::Range(answer))
}

/// Executes a transaction as part of `writer`.
pub(crate) fn apply(writer: &mut Writer<'_>, txn: &Txn) -> Result<TxnAnswer, ApplyError> {
    let path = choose(writer, txn)?;
    check(writer, &path, &mut Vec::new())?;
    execute(writer, path, &mut 0)
}

fn choose<'t>(state: &impl Reader, txn: &'t Txn) -> Result<Path<'t>, ApplyError> {
    let mut succeeded = true;
    for compare in &txn.compares {
        if !holds(state, compare)? {
            succeeded = false;
            break;
        }
    }
    let operations = if succeeded {
        &txn.success
    } else {
        &txn.failure
    };
    let steps = operations
        .iter()
        .map(|operation| match operation {
            Operation::Txn(txn) => choose(state, txn).map(Step::Txn),
            plain => Ok(Step::Plain(plain)),
        })
        .collect::<Result<_, _>>()?;
    Ok(Path { succeeded, steps })
}

/// The effect of an earlier operation on keys, needed to check later ones.
enum Effect<'t> {
    Put(&'t [u8]),
    Delete(&'t KeyRange),
}

fn check<'t>(
    state: &impl Reader,
    path: &Path<'t>,
    before: &mut Vec<Effect<'t>>,
) -> Result<(), ApplyError> {
    for step in &path.steps {
        match step {
            Step::Txn(path) => check(state, path, before)?,
            Step::Plain(Operation::Range(range)) => check_range(state, range)?,
            Step::Plain(Operation::Put(put)) => {
                check_put(state, put, before)?;
                before.push(Effect::Put(&put.key));
            }
            Step::Plain(Operation::DeleteRange(delete)) => {
                before.push(Effect::Delete(&delete.keys));
            }
            Step::Plain(Operation::Txn(_)) => unreachable!("a nested transaction is a path"),
        }
    }
    Ok(())
}

fn check_range(state: &impl Reader, range: &TxnRange) -> Result<(), ApplyError> {
    let revision = Revision(range.revision);
    if revision > state.revision() {
        return Err(Refusal::FutureRevision.into());
    }
    // The compacted revision of a store without compactions is -1.
    if range.revision != 0 && revision < state.compact_revision().unwrap_or(Revision(-1)) {
        return Err(Refusal::Compacted.into());
    }
    Ok(())
}

/// Checks a put. If it keeps the value or lease, its key must exist before the transaction and must not be deleted by
/// an earlier operation. etcd checks only the former, and panics in the latter case.
fn check_put(state: &impl Reader, put: &Put, before: &[Effect<'_>]) -> Result<(), ApplyError> {
    kv::check_lease(put, |id| state.has_lease(id))?;
    if !kv::needs_previous(put) {
        return Ok(());
    }
    let last = before.iter().rev().find(|effect| match effect {
        Effect::Put(key) => *key == put.key,
        Effect::Delete(keys) => keys.contains(&put.key),
    });
    let removed = matches!(last, Some(Effect::Delete(_)));
    match removed || !state.exists(&put.key)? {
        true => Err(Refusal::KeyNotFound.into()),
        false => Ok(()),
    }
}

fn execute(
    writer: &mut Writer<'_>,
    path: Path<'_>,
    pairs: &mut usize,
) -> Result<TxnAnswer, ApplyError> {
    let succeeded = path.succeeded;
    let mut operations = Vec::with_capacity(path.steps.len());
    for step in path.steps {
        operations.push(match step {
            Step::Txn(path) => OperationAnswer::Txn(execute(writer, path, pairs)?),
            Step::Plain(Operation::Range(range)) => read_range(writer, range, pairs)?,
            Step::Plain(Operation::Put(put)) => {
                let answer = kv::put(writer, put)?;
                OperationAnswer::Put(answer, writer.change.revision())
            }
            Step::Plain(Operation::DeleteRange(delete)) => {
                let answer = kv::delete_range(writer, delete)?;
                OperationAnswer::DeleteRange(answer, writer.change.revision())
            }
            Step::Plain(Operation::Txn(_)) => unreachable!("a nested transaction is a path"),
        });
    }
    Ok(TxnAnswer {
        succeeded,
        operations,
    })
}

/// Whether all keys of a range meet a condition. Reads one page of keys at a time.
fn holds(state: &impl Reader, compare: &Compare) -> Result<bool, ApplyError> {
    let mut query = RangeQuery::new(compare.keys.clone());
    query.limit = Some(COMPARE_PAGE);
    let mut first = true;
    loop {
        let answer = state.range(&query)?;
        if first && answer.pairs.is_empty() {
            // The value of a missing key is neither equal nor unequal to anything.
            return Ok(!matches!(compare.operand, Operand::Value(_))
                && related(compare.relation, ordering(None, &compare.operand)));
        }
        let all = answer
            .pairs
            .iter()
            .all(|pair| related(compare.relation, ordering(Some(pair), &compare.operand)));
        if !all || !answer.more {
            return Ok(all);
        }
        first = false;
        let last = answer.pairs.last().expect("a truncated page is not empty");
        query.keys = kv::after(&query.keys, last.key());
    }
}

/// Compares a field of a pair with an operand. The numbers of a missing pair are 0.
fn ordering(pair: Option<&KeyValue>, operand: &Operand) -> Ordering {
    let number = |field: fn(&KeyValue) -> i64, wanted: &i64| pair.map_or(0, field).cmp(wanted);
    match operand {
        Operand::Version(wanted) => number(|pair| pair.version, wanted),
        Operand::CreateRevision(wanted) => number(|pair| pair.create_revision.0, wanted),
        Operand::ModRevision(wanted) => number(|pair| pair.mod_revision.0, wanted),
        Operand::Lease(wanted) => number(|pair| pair.lease.map_or(0, |lease| lease.0), wanted),
        Operand::Value(wanted) => pair.map_or(&[][..], KeyValue::value).cmp(wanted),
        Operand::Unknown => Ordering::Equal,
    }
}

fn related(relation: Relation, ordering: Ordering) -> bool {
    match relation {
        Relation::Equal => ordering.is_eq(),
        Relation::NotEqual => ordering.is_ne(),
        Relation::Greater => ordering.is_gt(),
        Relation::Less => ordering.is_lt(),
        Relation::Any => true,
    }
}
