//! Clients for running members: their HTTP endpoints and gRPC calls, the state of their cluster, and its lock.

mod address;
pub(crate) mod contact;
mod coordination;
pub(crate) mod dns;
mod gather;
mod grpc;
pub(crate) mod hash_votes;
pub(crate) mod health;
#[cfg(test)]
mod hostile_tests;
mod http_get;
pub(crate) mod lock;
mod membership;
mod metrics;
pub(crate) mod net;
mod parallel;
mod peers;
pub(crate) mod srv;
#[cfg(test)]
pub(crate) mod test_server;
#[cfg(test)]
mod tls_tests;
pub(crate) mod view;
mod write_refusal;

pub(crate) use address::{MemberAddress, TlsError, TlsFiles};
pub(crate) use dns::listed_by_dns;
pub(crate) use gather::{
    MEMBER_TIMEOUT, ReachError, ReachedMember, advertised_client_urls, inspect_cluster, inspect_cluster_without,
    member_addresses, reach_member, reach_member_through,
};
pub(crate) use grpc::{
    Alarm, KeyHash, LogPosition, MemberClient, MemberError, MemberStatus, READ_TIMEOUT, access, socket, usage,
};
pub(crate) use health::{OUT_OF_SPACE, health, is_holdfast, runs_holdfast};
pub(crate) use lock::{
    AcquireResult, ClusterLock, LockError, LockHolder, LockLoss, REBOOT_TTL, acquire_lock, acquire_lock_unless_full,
    break_lock, ensure_held, holder,
};
pub(crate) use membership::MembershipClient;
pub(crate) use metrics::{MemberMetrics, Reclaim, ReclaimRecord, SlowDisk};
pub(crate) use parallel::{for_each_concurrently, map_concurrently, parallel_map};
pub(crate) use peers::{
    BootstrapReady, PeerListing, PeerMember, ProbeResult, READY_PATH, peer_address, probe_peer, reported_date,
    request_listing,
};
pub(crate) use view::{ClusterView, MemberHealth, MemberView, no_space_advice};
pub(crate) use write_refusal::{WriteRefusal, write_refusals};
