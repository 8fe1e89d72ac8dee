//! etcd's peer protocol between members, over HTTP/1.1.
//!
//! ```text
//! raft_thread ──messages──> transport ─┬─ stream "msgappv2": entries ──┐
//!                                      ├─ stream "message": the rest ──┤──> other member
//!                                      ├─ posts, while no stream is up ┤
//!                                      └─ a post for each snapshot ────┘
//! ```
//!
//! Each member opens both streams to every other member and writes to the streams that the others opened (`streams.rs`,
//! `listener.rs`). Messages that cannot be sent are dropped and reported, and consensus sends them again. Established
//! streams run on the event loop of `raft_thread`, so they must never block; all else runs on other threads.

mod client;
mod clock_correction;
mod connect;
mod listener;
mod pipeline;
mod probe;
mod queue;
mod snapshot;
mod streams;
mod transport;
mod url_health;

#[cfg(test)]
mod tests;

use std::future::Future;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensus::{Envelope, NodeId};
use http::{Request, Response};
use storage::disk::Disk;

pub(crate) use self::transport::Transport;
pub(crate) use client::{PeerClient, PeerRequest};
pub(crate) use connect::client_config;
pub(crate) use listener::{is_grpc, serve};

use crate::config::ListenTls;
use crate::http::{BoxBody, BoxError, full_body};
use crate::telemetry::metrics::Metrics;

/// Settings of the transport.
#[derive(Clone)]
pub(crate) struct TransportSettings {
    /// The id of this member.
    pub id: NodeId,
    /// The id of this member's cluster.
    pub cluster: u64,
    /// See [`member::Origin::id`].
    pub origin: Option<String>,
    /// The peer URLs that this member advertises.
    pub peer_urls: Vec<String>,
    /// TLS settings for https URLs.
    pub tls: Option<ListenTls>,
    /// Timeout for connecting.
    pub dial_timeout: Duration,
    /// The local address of outgoing connections; `None` allows any address.
    pub local_address: Option<IpAddr>,
    /// Sending a snapshot fails if it makes no progress for this long.
    pub snapshot_timeout: Duration,
    /// The directory for received databases.
    pub snapshot_dir: PathBuf,
    /// Whether a received snapshot must match its checksums.
    pub verifies_checksums: bool,
    /// The disk that holds `snapshot_dir`.
    pub disk: Arc<dyn Disk>,
    /// The metrics to update.
    pub metrics: Arc<Metrics>,
}

/// Handles messages and requests of other members.
pub(crate) trait TransportHandler: Send + Sync + 'static {
    /// Handles messages that were received together. Must not block; it may drop messages when its queue is full.
    fn step(&self, envelopes: Vec<Envelope>);
    /// Reports that a message to the member `id` was lost.
    fn report_unreachable(&self, id: NodeId);
    /// Reports that the host of the member `id` refuses connections.
    fn report_down(&self, id: NodeId, evidence: consensus::DeathEvidence);
    /// Reports whether the member `id` received a snapshot.
    fn report_snapshot(&self, id: NodeId, success: bool);
    /// Reports that, according to a peer, this member was removed from the cluster.
    fn report_removed(&self);
    /// Whether the member `id` was removed.
    fn is_removed(&self, id: NodeId) -> bool;
    /// Handles requests other than raft messages, such as queries for members and versions.
    fn handle_request(&self, request: Request<Bytes>) -> BoxFuture<'_, Response<Bytes>>;
}

/// A boxed future.
pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The header with the cluster id.
pub(crate) const CLUSTER_ID: &str = "x-etcd-cluster-id";
const SERVER_FROM: &str = "x-server-from";
const SERVER_VERSION: &str = "x-server-version";
const MIN_CLUSTER_VERSION: &str = "x-min-cluster-version";
const PEER_URLS: &str = "x-peerurls";
const RAFT_TO: &str = "x-raft-to";
/// The header with [`TransportSettings::origin`]. etcd and earlier releases ignore it.
const ORIGIN: &str = "x-holdfast-origin";
/// etcd's response to a member of another cluster.
const CLUSTER_ID_MISMATCH: &str = "cluster ID mismatch";
/// The minimum cluster version that this member supports.
const MIN_CLUSTER: &str = "3.0.0";
