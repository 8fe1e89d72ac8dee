//! Results of the last runs of a maintenance command, for monitoring.

use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::exit_code::Exit;
use crate::host::records::state_file;
use crate::host::{HostError, Ownership, replace_file};

/// Results of the last runs of one command. Times are in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RunHistory {
    pub(crate) last_run: u64,
    /// Exit code of the last run that was not deferred.
    pub(crate) result: Option<u8>,
    pub(crate) last_success: Option<u64>,
    /// Number of consecutive deferred runs, up to and including the latest run.
    pub(crate) deferred: u32,
}

impl RunHistory {
    /// Adds a run that ended at `now` with `exit`.
    fn with_run(self, exit: Exit, now: u64) -> RunHistory {
        if exit == Exit::Deferred {
            return RunHistory {
                last_run: now,
                deferred: self.deferred.saturating_add(1),
                ..self
            };
        }
        RunHistory {
            last_run: now,
            result: Some(exit.code()),
            last_success: match exit {
                Exit::Done => Some(now),
                _ => self.last_success,
            },
            deferred: 0,
        }
    }
}

/// Reads the results of the last runs; `None` if the command has not run yet.
pub(crate) fn last_runs(path: &Path) -> Result<Option<RunHistory>, HostError> {
    state_file::read(path)
}

/// Adds a run to the file at `path`. A damaged file is replaced, as its content is not essential.
pub(crate) fn record_run(path: &Path, exit: Exit, now: u64) -> Result<(), HostError> {
    let before = last_runs(path).ok().flatten().unwrap_or_default();
    let runs = before.with_run(exit, now);
    write_history(path, &runs)
}

/// Replaces a history file with `record` as indented JSON.
pub(crate) fn write_history(path: &Path, record: &impl Serialize) -> Result<(), HostError> {
    let mut bytes = serde_json::to_vec_pretty(record).expect("strings and numbers serialize");
    bytes.push(b'\n');
    write_state_file(path, &bytes)
}

/// Replaces a file in the state directory. The file gets the directory's owner.
pub(crate) fn write_state_file(path: &Path, bytes: &[u8]) -> Result<(), HostError> {
    let ownership = Ownership::from_parent_dir(path, 0o640)?;
    replace_file(path, bytes, ownership)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferred_run_is_counted_and_keeps_last_result() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("runs.json");
        assert_eq!(last_runs(&path).expect("none yet"), None);
        let record = |exit, now| {
            record_run(&path, exit, now).expect("written");
            last_runs(&path).expect("read").expect("a run")
        };
        let runs = |last_run, result, last_success, deferred| RunHistory {
            last_run,
            result,
            last_success,
            deferred,
        };
        assert_eq!(record(Exit::Deferred, 1), runs(1, None, None, 1));
        assert_eq!(record(Exit::Done, 2), runs(2, Some(0), Some(2), 0));
        assert_eq!(record(Exit::Failed, 3), runs(3, Some(1), Some(2), 0));
        assert_eq!(record(Exit::Deferred, 4), runs(4, Some(1), Some(2), 1));
        assert_eq!(record(Exit::Deferred, 5), runs(5, Some(1), Some(2), 2));
        std::fs::write(&path, "{").expect("damage");
        assert!(last_runs(&path).is_err());
        assert_eq!(record(Exit::Done, 6), runs(6, Some(0), Some(6), 0));
    }
}
