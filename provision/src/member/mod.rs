//! Clients for a running member: its HTTP endpoints, and the gRPC calls for maintenance and membership.

mod address;
mod client;
mod coordination;
mod health;
mod http_get;
mod membership;
mod parallel;
mod peers;
mod slow_disk;

#[cfg(test)]
mod hostile_tests;
#[cfg(test)]
pub(crate) mod test_server;
#[cfg(test)]
mod tls_tests;

pub(crate) use address::{MemberAddress, TlsError, TlsFiles};
pub(crate) use client::{Alarm, LogPosition, MemberClient, MemberError, MemberStatus};
pub(crate) use health::{OUT_OF_SPACE, health, is_holdfast, runs_holdfast};
pub(crate) use membership::{MemberList, MembershipClient};
pub(crate) use parallel::parallel_map;
pub(crate) use peers::{BootstrapReady, PeerMember, ProbeResult, READY_PATH, peer_address, probe_peer, reported_date};
pub(crate) use slow_disk::{SlowDisk, slow_disk};
