//! The threads of a member, and the queues and shared state between them and the API.

pub(crate) mod apply_thread;
pub(crate) mod checkpoints;
pub(crate) mod commit_thread;
pub(crate) mod compaction_report;
pub(crate) mod compaction_thread;
pub(crate) mod database_progress;
pub(crate) mod defrag_scheduler;
pub(crate) mod durable_index;
pub(crate) mod encoded_request;
pub(crate) mod failure;
pub(crate) mod grant_watch;
pub(crate) mod inputs;
pub(crate) mod lessor;
pub(crate) mod log_reader;
pub(crate) mod log_writer;
pub(crate) mod pending_revocations;
pub(crate) mod proposal_batch;
pub(crate) mod raft_driver;
pub(crate) mod raft_queue;
pub(crate) mod raft_thread;
pub(crate) mod requests;
pub(crate) mod v2_writes;
pub(crate) mod views;
pub(crate) mod watch;
