//! Definitions that several backup commands use.

use crate::command::CommandError;
use crate::config::{Remote, Spec};

/// The phase label of the backup commands' log lines in the journal.
pub(super) const PHASE: &str = "backup";
/// Scratch directory inside the backup directory, which has enough space and is writable by the unit.
pub(super) const SCRATCH: &str = "trial.scratch";

pub(super) fn remote_of(spec: &Spec) -> Result<&Remote, CommandError> {
    spec.backup
        .remote
        .as_ref()
        .ok_or_else(|| CommandError::Usage("--remote needs backup.remote, which is not configured".to_owned()))
}
