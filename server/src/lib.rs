//! An etcd-compatible replicated key-value store. This crate is the shell around the cores: it does the waiting
//! and the I/O.

pub mod config;

// Command-line tools.
pub mod commands;
pub mod console;
pub mod tools;

// Startup and shutdown of a member.
pub mod asker;
pub mod bootstrap;
pub mod data_dir;
pub mod failure;
pub mod identity;
pub mod node;
pub mod nospace_disarm;
pub mod publish;
pub mod serve;
mod settings_line;
mod sockets;
pub mod start_error;

// The threads, and the channels between them and the API.
pub mod apply_thread;
mod change_times;
mod chronicle;
pub mod commit_thread;
mod compaction_report;
pub mod compaction_thread;
pub mod entry;
mod gathering;
mod inbox;
pub mod inputs;
pub mod lease_expiry;
pub mod lessor;
pub mod peer_handler;
mod pending_revocations;
mod prefix;
mod prefix_sizes;
pub mod raft_queue;
pub mod raft_thread;
pub mod requests;
mod round;
pub mod this_member;
mod usage;
pub mod views;
pub mod watch;

// Clients of other servers.
mod client;
mod registry;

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
pub mod calls;
mod credentials;
mod found;
pub mod http;
pub mod member_pages;
pub mod metrics;
mod read_pool;
pub mod response_memory;
mod shown_request;
mod slow_request;
pub mod status;
pub mod trace;
mod wire;

// Access to the outside: clock, kernel, service manager.
pub mod clock;
pub mod fast_commit;
pub mod logging;
pub mod own_address;
pub mod random;
pub mod service_notify;
pub mod space_return;
