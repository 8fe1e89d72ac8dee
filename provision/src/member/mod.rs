//! Clients for a running member: its HTTP endpoints, and the gRPC calls for maintenance and membership.

mod address;
mod client;
mod coordination;
mod health;
mod membership;
mod page;
mod peers;

#[cfg(test)]
mod hostile_tests;
#[cfg(test)]
pub(crate) mod started;
#[cfg(test)]
mod tls_tests;

pub(crate) use address::{Address, TlsError, TlsFiles};
pub(crate) use client::{Alarm, Client, LogPosition, MemberError, MemberStatus};
pub(crate) use health::{OUT_OF_SPACE, health, is_holdfast, runs_holdfast};
pub(crate) use membership::{MemberList, Membership};
pub(crate) use peers::{Heard, PeerMember, READY_PATH, Ready, hear, peer_address, told_date};
