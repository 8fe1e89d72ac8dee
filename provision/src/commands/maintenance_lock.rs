//! One maintenance command runs at a time on a host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::CommandError;
use crate::clock;
use crate::host::lock;
use crate::output::Output;
use crate::paths;

/// The reason for deferring a timer-triggered run; the next run retries.
pub(super) const ANOTHER_RUNS: &str =
    "another maintenance command is running on this host; try again later";

/// Whether the maintenance lock is held.
pub(super) enum Held {
    Yes(lock::Lock),
    NotNeeded,
    ByAnother,
}

/// Lets one maintenance command run at a time; a command that only reads needs no lock.
pub(super) fn hold_maintenance(folder: &Path, needed: bool) -> Result<Held, CommandError> {
    if !needed {
        return Ok(Held::NotNeeded);
    }
    if !folder.exists() {
        return Err(CommandError::NotSetUp(folder.display().to_string()));
    }
    Ok(match lock::try_lock(&lock_file(folder))? {
        Some(lock) => Held::Yes(lock),
        None => Held::ByAnother,
    })
}

fn lock_file(folder: &Path) -> PathBuf {
    let name = Path::new(paths::MAINTENANCE_LOCK).file_name();
    folder.join(name.unwrap_or_default())
}

fn locked(folder: &Path) -> CommandError {
    CommandError::Locked(lock_file(folder).display().to_string())
}

/// Waits for the lock: a rolling operation must not fail at this host's turn because a backup is running.
///
/// # Errors
/// When the lock is still held after `limit`.
pub(super) fn await_maintenance(
    folder: &Path,
    limit: Duration,
    output: &Output,
) -> Result<lock::Lock, CommandError> {
    let mut told = false;
    let held = clock::wait_for(limit, || match hold_maintenance(folder, true) {
        Ok(Held::Yes(lock)) => Some(Ok(lock)),
        Ok(_) => {
            if !std::mem::replace(&mut told, true) {
                output.progress("Waiting for another maintenance command on this host");
            }
            None
        }
        Err(error) => Some(Err(error)),
    });
    held.unwrap_or_else(|| Err(locked(folder)))
}

/// Takes the lock or fails at once; for interactive commands.
///
/// # Errors
/// When another maintenance command is running.
pub(super) fn demand_maintenance(folder: &Path) -> Result<lock::Lock, CommandError> {
    match hold_maintenance(folder, true)? {
        Held::Yes(lock) => Ok(lock),
        Held::NotNeeded | Held::ByAnother => Err(locked(folder)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_kept_out_is_told_which_file_is_locked() {
        let folder = tempfile::tempdir().expect("a folder");
        let held = demand_maintenance(folder.path()).expect("nobody else runs");
        let refused = demand_maintenance(folder.path()).expect_err("held");
        let file = lock_file(folder.path()).display().to_string();
        let text = refused.to_string();
        assert!(text.ends_with(&format!("(lock: {file})")), "{text}");
        drop(held);
        demand_maintenance(folder.path()).expect("free again");
    }
}
