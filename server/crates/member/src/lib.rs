//! A member's raft and apply logic, free of threads and clocks: inputs and the time go in, [`Effect`]s come out.
//!
//! `raft_thread` of the server runs this code with channels, clocks and metrics around it; `tests/sim` runs the same
//! code with a simulated clock, network and disk.
//!
//! [`RaftLoop`] decides what to do with proposals, reads and messages, and [`Journal`] writes the log. One round is:
//!
//! 1. pass all waiting inputs to the loop;
//! 2. call [`RaftLoop::process`] and execute its effects;
//! 3. pass the batch of [`RaftLoop::start_write`] to [`Journal::write`], [`Journal::sync`] and
//!    [`Journal::save_snapshot`];
//! 4. call [`RaftLoop::finish_write`], and start again at 2, until there is no more batch.
//!
//! Steps 1 and 2 can be repeated while step 3 is in progress, so consensus never has to wait for the disk. Step 2
//! is also due at [`RaftLoop::next_round_due`].
//!
//! [`ApplyLoop`] owns the state machine: it applies the entries of [`Effect::Apply`], and decides when they are
//! committed to the database.

mod apply_loop;
mod checkpoint_file;
mod compaction_pacing;
mod comparison;
mod copy_marker;
mod data_dir;
mod disk_monitor;
mod group_commit;
mod in_flight;
mod journal;
mod log_reader;
mod marker;
mod membership;
mod origin;
mod raft_loop;
mod reads;
mod snapshot_db;
mod start;
mod v2_data;
mod write_queue;

pub use apply_loop::{
    AfterCommit, AppliedChanges, ApplyLoop, ApplyOptions, ApplyOutcome, ApplyStartState, CompactionAction,
    CompactionProgress, PendingChange, PendingCommit, ReplacedState,
};
pub use checkpoint_file::{CheckpointFile, UnusableCheckpoint};
pub use comparison::DataPart;
pub use copy_marker::CopyMarker;
pub use data_dir::{
    CreatedDataDir, DataDirError, DataDirPaths, RecoveredDataDir, SMALL_DATABASE_BYTES, StartupNotice, create,
    create_dir_durably, reopen,
};
pub use disk_monitor::{DatabaseActivity, DiskHealth};
pub use journal::{Journal, RetentionOptions, SavedSnapshot};
pub use log_reader::LogReader;
pub use marker::{Marker, require_undamaged};
pub use membership::{rebuild_members, to_conf_state, to_snapshot_mark};
pub use origin::Origin;
pub use raft_loop::{Effect, Effects, HoldLimits, IsWaiting, Proposal, ProposalContent, ProposalFailure, RaftLoop};
pub use reads::{ReadBatcher, ReadIndexDelays};
pub use snapshot_db::{
    DEFRAGMENTED_PREFIX, IncomingSnapshot, clean_snapshot_dir, remove_stale_snapshot_dbs, snapshot_db_name,
};
pub use start::start_consensus;
pub use v2_data::{
    SkippedV2Keys, V2_API_REMOVED_IN, read_v2_keys_at_join, stored_v2_keys, v2_keys_after, v2_refusal,
    write_v2_keys_at_join,
};
pub use write_queue::{LogBatch, LogWrite};
