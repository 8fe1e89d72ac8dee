//! An etcd-compatible replicated key-value store. This crate does the I/O and the waiting; the logic without I/O is in
//! `server/crates`, and the binary with its tools in `server/cli`.

mod api;
mod auth;
mod client;
pub mod config;
pub mod for_tools;
mod handle;
mod http;
mod node;
mod peer;
mod revision_log;
mod rpc;
pub mod serve;
mod space;
mod startup;
mod sys;
mod tasks;
mod telemetry;
mod threads;

pub use sys::console;

// Exported for the fuzz tests.
pub use http::gateway_frame;
