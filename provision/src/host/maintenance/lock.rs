//! One maintenance command runs at a time on a host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::command::locks::Lock;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::SCHEDULED_LOCK_WAIT;
use crate::host::file_error;
use crate::host::files::lock;
use crate::host::systemd::is_run_by_unit;
use crate::output::Output;
use crate::{clock, paths};

/// The reason for deferring a command that no unit has started.
pub(crate) const MAINTENANCE_BUSY: &str = "another maintenance command is running on this host; try again later";

const MARKER_WAIT: Duration = Duration::from_secs(1);

/// The result of an attempt to take the maintenance lock.
pub(crate) enum LockAttempt {
    Acquired(lock::FileLock),
    NotNeeded,
    Busy,
}

/// Tries to take the lock that lets one maintenance command run at a time. A command that only reads needs no lock, and
/// passes false for `needed`.
pub(crate) fn try_lock_maintenance(dir: &Path, needed: bool) -> Result<LockAttempt, CommandError> {
    if !needed {
        return Ok(LockAttempt::NotNeeded);
    }
    Lock::Maintenance.assert_declared();
    if !dir.exists() {
        let cause = format!("this host is not set up: {} is missing", dir.display());
        return Err(CommandError::new(ErrorKind::NotSetUp, cause)
            .hint(Hint::run("to set it up, run", shell_command!["provision", "bootstrap"]))
            .hint(Hint::run(
                "to do so without starting the server",
                shell_command!["provision", "apply"],
            )));
    }
    // The next run of a unit may be a week away, so it waits for the lock, and fails if it never gets it.
    if is_run_by_unit() {
        let held = clock::wait_for(SCHEDULED_LOCK_WAIT.as_duration(), || {
            lock::try_lock(&lock_file(dir)).transpose()
        });
        let timed_out = || file_error("lock", lock_file(dir).display())(std::io::Error::other(MAINTENANCE_BUSY));
        return Ok(LockAttempt::Acquired(held.ok_or_else(timed_out)??));
    }

    // Nobody has asked for the archiver's backups, so they must not make a command fail, as just after a bootstrap.
    let is_archiver_working = || lock::try_lock_dir(dir).is_ok_and(|marker| marker.is_none());
    let attempt = clock::wait_for(SCHEDULED_LOCK_WAIT.as_duration(), || {
        let was_working = is_archiver_working();
        match lock::try_lock(&lock_file(dir)) {
            Ok(None) if was_working || is_archiver_working() => None,
            held => Some(held),
        }
    });
    Ok(match attempt.transpose()?.flatten() {
        Some(lock) => LockAttempt::Acquired(lock),
        None => LockAttempt::Busy,
    })
}

/// The maintenance lock in the hands of the archiver. Other commands wait for it, instead of being deferred.
pub(crate) struct ArchiverLock {
    _maintenance: lock::FileLock,
    /// A lock on the directory, which tells them so. It is released last.
    _marker: Option<lock::FileLock>,
}

impl ArchiverLock {
    pub(crate) fn new(dir: &Path, maintenance: lock::FileLock) -> ArchiverLock {
        // A command that looks for the marker holds it for a moment. Without the marker, commands are only deferred.
        let marker = clock::wait_for(MARKER_WAIT, || lock::try_lock_dir(dir).ok().flatten());
        ArchiverLock {
            _maintenance: maintenance,
            _marker: marker,
        }
    }
}

fn lock_file(dir: &Path) -> PathBuf {
    let name = Path::new(paths::MAINTENANCE_LOCK).file_name();
    dir.join(name.unwrap_or_default())
}

fn locked(dir: &Path) -> CommandError {
    lock::held_by_another_command(&lock_file(dir))
}

/// Waits for the lock: a rolling operation must not fail at this host's turn because a backup is running.
///
/// # Errors
/// When the lock is still held after `timeout`.
pub(crate) fn wait_for_maintenance_lock(
    dir: &Path,
    timeout: Duration,
    output: &Output,
) -> Result<lock::FileLock, CommandError> {
    let mut has_reported = false;
    let held = clock::wait_for(timeout, || match try_lock_maintenance(dir, true) {
        Ok(LockAttempt::Acquired(lock)) => Some(Ok(lock)),
        Ok(_) => {
            if !std::mem::replace(&mut has_reported, true) {
                output.progress("Waiting for another maintenance command on this host");
            }
            None
        }
        Err(error) => Some(Err(error)),
    });
    held.unwrap_or_else(|| Err(locked(dir)))
}

/// Takes the lock or fails at once; for interactive commands.
///
/// # Errors
/// When another maintenance command is running.
pub(crate) fn lock_maintenance_or_fail(dir: &Path) -> Result<lock::FileLock, CommandError> {
    match try_lock_maintenance(dir, true)? {
        LockAttempt::Acquired(lock) => Ok(lock),
        LockAttempt::NotNeeded | LockAttempt::Busy => Err(locked(dir)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_waits_for_the_archiver() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = lock_maintenance_or_fail(dir.path()).expect("nobody else runs");
        let archiver = ArchiverLock::new(dir.path(), held);
        std::thread::scope(|threads| {
            let command = threads.spawn(|| lock_maintenance_or_fail(dir.path()).is_ok());

            // A command that does not wait has failed by then.
            std::thread::sleep(Duration::from_millis(200));
            drop(archiver);
            assert!(command.join().expect("no panic"));
        });
    }

    #[test]
    fn contention_error_names_the_lock_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = lock_maintenance_or_fail(dir.path()).expect("nobody else runs");
        let refused = lock_maintenance_or_fail(dir.path()).expect_err("held");
        let file = lock_file(dir.path()).display().to_string();
        let text = refused.cause().to_string();
        assert!(text.ends_with(&format!("(lock: {file})")), "{text}");
        drop(held);
        lock_maintenance_or_fail(dir.path()).expect("free again");
    }
}
