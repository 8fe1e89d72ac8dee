//! Definitions that several backup commands use.

/// The phase label of the backup commands' log lines in the journal.
pub(super) const PHASE: &str = "backup";
