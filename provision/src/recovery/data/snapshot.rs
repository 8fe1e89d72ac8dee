//! The snapshot from which a new cluster is made.

use std::path::PathBuf;

use crate::backup::reading::replay::Recovery;
use crate::backup::{BackupMeta, ScratchDir};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::StoragePrefix;
use crate::survey::Position;

/// A verified snapshot.
pub(crate) struct SelectedSnapshot {
    pub(crate) snapshot: PathBuf,
    pub(crate) description: String,
    /// Part of the new cluster's token: the same on all hosts that restore the same backup.
    pub(crate) token_suffix: String,
    /// `None` for `--file`.
    pub(crate) origin: Option<StoragePrefix>,
    pub(crate) position: Position,
    /// The number of keys that exist. Those of a member's data are not counted.
    pub(crate) keys: Option<u64>,
    /// The backup that the snapshot is, or was built from.
    pub(crate) base: Option<BackupMeta>,
    /// The scratch directory that holds the snapshot, if it was fetched.
    pub(crate) scratch: Option<ScratchDir>,
}

impl SelectedSnapshot {
    /// Refuses a backup without keys, unless the operator has named it: it is likely that of a member that started empty.
    pub(crate) fn require_keys(&self, recovery: &Recovery<'_>) -> Result<(), CommandError> {
        if self.keys != Some(0) {
            return Ok(());
        }
        let restore = self.base.as_ref().map(|base| {
            Hint::run(
                "if the store had no keys, or to continue without them",
                shell_command!["provision", "restore", base.name.as_str()],
            )
        });
        let why = format!("there are no keys in {}", self.description);
        Err(recovery.ambiguous(&why).with_hints(restore))
    }
}
