//! Results of committed requests.

use mvcc::{KeyValue, RangeResult, Revision};

use crate::alarm::Alarm;

/// The result of a committed request, for the caller that waits for it.
#[derive(Debug, Clone, PartialEq)]
pub enum CommandResult {
    /// Success without a result.
    Done,
    /// The result of a put.
    Put(PutResult),
    /// The result of a deletion.
    DeleteRange(DeleteRangeResult),
    /// The result of a transaction.
    Txn(TxnResult),
    /// The time to live of a granted lease, in seconds.
    LeaseGranted(i64),
    /// A user was authenticated.
    Authenticated {
        /// The log index that a simple token contains: the index of the entry before the login entry.
        index: u64,
    },
    /// The alarms that were listed, raised or cleared.
    Alarms(Vec<Alarm>),
}

/// The result of a put.
#[derive(Debug, Clone, PartialEq)]
pub struct PutResult {
    /// The previous pair, if requested and present.
    pub previous: Option<KeyValue>,
}

/// The result of a deletion.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteRangeResult {
    /// Number of deleted keys.
    pub deleted: u64,
    /// The deleted pairs, sorted by key, if requested.
    pub previous: Vec<KeyValue>,
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub struct TxnResult {
    /// Whether the transaction's compares succeeded.
    pub succeeded: bool,
    /// One result for each executed operation, in order.
    pub operations: Vec<OperationResult>,
}

/// Once the ranges of a transaction have returned this many pairs, further ranges are skipped. Every member holds the
/// pairs in memory while it applies the entry, at a few hundred bytes each. Without a limit, one request could read the
/// whole store thousands of times. Reads change no state, so skipping them cannot make members diverge.
pub const TXN_PAIRS_MAX: usize = 2_000_000;

impl TxnResult {
    /// The number of pairs in the result; `None` if a range was skipped.
    pub fn pairs(&self) -> Option<usize> {
        let pairs = self.operations.iter().map(|operation| match operation {
            OperationResult::Range(range) => Some(range.pairs.len()),
            OperationResult::SkippedRange => None,
            OperationResult::Put(put, _) => Some(usize::from(put.previous.is_some())),
            OperationResult::DeleteRange(delete, _) => Some(delete.previous.len()),
            OperationResult::Txn(txn) => txn.pairs(),
        });
        pairs.sum()
    }
}

/// The result of an operation in a transaction.
#[derive(Debug, Clone, PartialEq)]
pub enum OperationResult {
    /// The result of a read. Its revision belongs in the response header.
    Range(RangeResult),
    /// A read that was skipped because earlier reads in the transaction had already returned [`TXN_PAIRS_MAX`] pairs.
    SkippedRange,
    /// The result of a put, and the revision that it created.
    Put(PutResult, Revision),
    /// The result of a deletion, and the store's revision after it.
    DeleteRange(DeleteRangeResult, Revision),
    /// The result of a nested transaction.
    Txn(TxnResult),
}
