//! The lock and the recorded results that backups, defragmentation and other maintenance share.

pub(crate) mod last_run;
pub(crate) mod lock;
mod reclaim;
pub(crate) mod report;
pub(crate) mod runs;

use std::path::{Path, PathBuf};

pub(crate) use last_run::{ArchiveState, LastDefrag, archive_state, last_defrag, record_archive_state, record_defrag};
pub(crate) use reclaim::describe_last_reclaim;
pub(crate) use runs::{RunHistory, last_runs};

/// The path in `dir` of the record that is normally at `path`.
pub(crate) fn relocate(dir: &Path, path: &str) -> PathBuf {
    dir.join(Path::new(path).file_name().unwrap_or_default())
}
