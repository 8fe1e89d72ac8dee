//! An etcd-compatible replicated key-value store. This crate is the shell around the cores: it does the waiting
//! and the I/O.

pub mod config;

// Command-line tools.
pub mod commands;
pub mod console;
pub mod tools;

// Startup and shutdown of a member.
pub mod bootstrap;
pub mod data_dir;
pub mod failure;
pub mod identity;
pub mod node;
pub mod nospace_disarm;
pub mod peer_query;
pub mod publish;
pub mod serve;
mod settings_log;
mod sockets;
pub mod start_error;

// The threads, and the channels between them and the API.
pub mod apply_thread;
mod change_times;
pub mod commit_thread;
mod compaction_report;
pub mod compaction_thread;
pub mod encoded_request;
mod group_commit;
mod inbox;
pub mod inputs;
pub mod lease_expiry;
pub mod lessor;
pub mod local_member;
pub mod peer_handler;
mod pending_revocations;
mod prefix;
mod prefix_sizes;
mod proposal_batch;
pub mod raft_queue;
pub mod raft_thread;
pub mod requests;
mod revision_log;
mod usage;
pub mod views;
pub mod watch;

// Clients of other servers.
mod client;
mod discovery_client;

// Communication between members.
pub mod cluster_version;
pub mod corruption;
pub mod member_attributes;
pub mod peer;

// Interfaces for clients and operators.
pub mod api;
pub mod auth;
pub mod auto_compaction;
pub mod caller;
mod credentials;
pub mod http;
pub mod member_pages;
pub mod metrics;
mod range_encoding;
mod read_pool;
mod request_format;
pub mod response_memory;
pub mod rpc_methods;
mod slow_request;
pub mod status;
pub mod trace;
mod wire;

// Access to the outside: clock, kernel, service manager.
pub mod clock;
pub mod ext4_fast_commit;
pub mod logging;
pub mod own_address;
pub mod random;
pub mod service_notify;
pub mod vacuum_scheduler;
