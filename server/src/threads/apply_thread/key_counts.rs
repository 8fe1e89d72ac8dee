//! Sums up the key operations of a batch of entries, so that the metrics are updated once for the batch.

use state_machine::KeyOperations;

use crate::telemetry::metrics::MvccMetrics;

/// The increments of `etcd_mvcc_*_total`.
#[derive(Default)]
pub(super) struct KeyCounts {
    ranges: u64,
    puts: u64,
    deletes: u64,
    txns: u64,
}

impl KeyCounts {
    /// Adds the operations of an entry, by etcd's rules:
    ///
    /// - The ranges of a transaction count only on the member that responds to the client.
    /// - A "transaction" is a transaction of the storage with more than one operation. The checks of a request form one
    ///   such transaction, and its execution forms another.
    pub(super) fn add(&mut self, operations: KeyOperations, is_own_request: bool) {
        let ranges = if is_own_request { operations.ranges } else { 0 };
        let reads = u64::from(ranges) + u64::from(operations.previous_reads);
        let (puts, deletes) = (u64::from(operations.puts), u64::from(operations.deletes));
        self.ranges += u64::from(operations.checks) + reads;
        self.puts += puts;
        self.deletes += deletes;
        self.txns += u64::from(operations.checks > 1) + u64::from(reads + puts + deletes > 1);
    }

    pub(super) fn report(self, metrics: &MvccMetrics) {
        metrics.range.inc_by(self.ranges);
        metrics.put.inc_by(self.puts);
        metrics.delete.inc_by(self.deletes);
        metrics.txn.inc_by(self.txns);
    }
}
