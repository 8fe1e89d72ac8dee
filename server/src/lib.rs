//! An etcd-compatible replicated key-value store. This crate does the I/O and the waiting; the logic without I/O is in
//! `server/crates`.

mod api;
mod auth;
mod client;
pub mod commands;
pub mod config;
mod handle;
mod http;
mod node;
mod peer;
mod revision_log;
mod rpc;
pub mod serve;
mod startup;
mod sys;
mod tasks;
mod telemetry;
mod threads;

pub use sys::{console, tools};

// Exported for the fuzz tests.
pub use http::gateway_frame;
