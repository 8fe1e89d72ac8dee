//! The lock and the recorded results that backups, defragmentation and other maintenance share.

pub(crate) mod last_run;
pub(crate) mod lock;
mod reclaim;
pub(crate) mod report;
pub(crate) mod runs;

pub(crate) use last_run::{ArchiveState, LastDefrag, archive_state, last_defrag, record_archive_state, record_defrag};
pub(crate) use reclaim::describe_last_reclaim;
pub(crate) use runs::{RunHistory, last_runs};
