//! The consensus core, which orders commands with raft.
//!
//! A synchronous core around the `raft` crate, without threads, files, sockets or clocks. Its interface has no types of
//! that crate. The caller calls [`Node::tick`], [`Node::propose`] and [`Node::step`], then gets a [`Work`] from
//! [`Node::next_work`] and executes it:
//!
//! 1. send `work.messages`;
//! 2. pass `work.committed` to the state machine (these entries are durable on a quorum, but maybe not here);
//! 3. record `work.snapshot` in the log, append `work.entries` and `work.hard_state` to it, and sync it if
//!    `work.must_sync`;
//! 4. call [`Node::persisted`] with `work.number`, and only then apply `work.snapshot`;
//! 5. send `work.messages_after_sync`;
//! 6. call [`Node::next_work`] again: it returns the entries that step 4 committed.
//!
//! Steps 1 and 2 of further work need not wait while earlier work is still being written. The caller also executes the
//! reads of [`Node::take_log_reads`].

mod conversion;
mod envelope;
mod error;
mod limits;
mod log;
mod members;
mod node;
mod reads;
mod wire;
mod work;

pub use envelope::{Envelope, EnvelopeError, EnvelopeKind};
pub use error::{ConsensusError, ProposeError, ReadError};
pub use limits::Limits;
pub use log::INDEX_MAX;
pub use members::{ConfigurationChange, ConfigurationChangeKind, MalformedChange};
pub use node::{
    DeathEvidence, ENTRY_BYTES_MAX, InitialState, LogRead, Node, Options, SnapshotMark, UNAPPLIED_BYTES_MAX,
    UNAPPLIED_ENTRIES_MAX,
};
pub use raft_types::{ConfState, Entry, EntryKind, HardState, Index, NodeId, Term};
pub use wire::{
    AppendReader, AppendWriter, Frame, MESSAGE_BYTES_MAX, MalformedMessage, read_length_prefixed,
    write_length_prefixed, write_length_prefixed_heartbeat,
};
pub use work::{Progress, ReadContext, ReadReady, Role, SnapshotReceived, Status, Work, WorkNumber};
