//! A member's raft and apply logic, free of threads and clocks: inputs and the time go in, [`Effect`]s come out.
//!
//! `raft_thread` of the server runs this code with channels, clocks and metrics around it; `tests/sim` runs the same
//! code with a simulated clock, network and disk.
//!
//! [`RaftLoop`] decides about proposals, reads and messages, and [`Journal`] writes. One round is:
//!
//! 1. pass all waiting inputs to the loop;
//! 2. call [`RaftLoop::next_work`] and execute its effects;
//! 3. for the work that it returns, call [`Journal::write`], and [`Journal::sync`] if that is needed;
//! 4. call [`RaftLoop::persisted`], and start again at 2, until there is no more work.
//!
//! [`ApplyLoop`] owns the state machine: it applies the entries of [`Effect::Apply`], and decides when they are
//! committed to the database.

mod apply_loop;
mod directory;
mod in_flight;
mod journal;
mod log_form;
mod raft_loop;
mod reads;
mod received;
mod start;

pub use apply_loop::{
    AfterCommit, ApplyLoop, Beginning, Changes, Commit, Compaction, Deleted, Pace, PendingChange,
    Replaced, Step,
};
pub use directory::{
    Created, DirectoryError, Notice, Paths, Reopened, create, make_folder, reopen,
};
pub use journal::{Journal, KeptFiles};
pub use log_form::{
    configuration, from_log_entry, from_log_state, recount_members, to_log_configuration,
    to_log_entry, to_log_state, to_mark,
};
pub use raft_loop::{Content, Effect, Effects, IsWaiting, Proposal, RaftLoop, Refusal};
pub use reads::Reads;
pub use received::{
    DEFRAGMENTED_PREFIX, Receiving, clean_snapshot_folder, received_name, remove_received,
};
pub use start::start_consensus;
