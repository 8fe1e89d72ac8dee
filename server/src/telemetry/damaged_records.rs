//! Logs the records that differ from their checksums. Only the log and `holdfast check` name their keys.

use mvcc::ChecksumReport;

/// Logs each record once.
pub(crate) fn log_damaged_records(report: &ChecksumReport) {
    for damage in report.damage.iter().filter(|damage| damage.is_new) {
        let key = damage.key.as_ref().map(|key| key.escape_ascii().to_string());
        tracing::error!(%damage, key, "a record differs from its checksum; reads of it fail");
    }
}
