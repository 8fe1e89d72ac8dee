//! Keeps the list of other members and routes messages to them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use consensus::{Envelope, EnvelopeKind, NodeId};
use proto::holdfastpb::PeerTraffic;
use storage::Committed;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;

use super::clock_correction::next_correction;
use super::connect::Dialer;
use super::snapshot::{self, SNAPSHOTS_MAX};
use super::streams::{self, OutboundStream, StreamKind};
use super::url_health::UrlHealth;
use super::{PeerClient, TransportHandler, TransportSettings, pipeline, probe};
use crate::http::ConnectionWorkers;
use crate::sys::clock;
use crate::telemetry::logging::json_list;
use crate::telemetry::metrics::PeerMetrics;
use crate::telemetry::recent_traffic::SegmentCounts;

/// Maximum number of messages queued for POST requests; etcd's value.
const PIPELINE_QUEUE_MAX: usize = 64;
/// Maximum number of remotes (members that are not in the log yet); more than a cluster has.
const REMOTES_MAX: usize = 64;
/// Concurrent POST requests to one member; etcd's value.
const PIPELINE_CONNECTIONS: usize = 4;

/// Sends messages to the other members.
#[derive(Clone)]
pub(crate) struct Transport {
    pub(super) shared: Arc<TransportState>,
}

pub(super) struct TransportState {
    pub(super) settings: TransportSettings,
    pub(super) handler: Arc<dyn TransportHandler>,
    pub(super) dialer: Dialer,
    runtime: Handle,
    /// The runtime of consensus, on which established streams are read and written.
    pub(super) stream_runtime: Handle,
    peers: Mutex<HashMap<NodeId, Arc<Peer>>>,
    /// Limits how many snapshots are sent concurrently.
    pub(super) snapshots: Semaphore,
    /// Milliseconds to add to this member's clock.
    clock_correction: AtomicI64,
}

/// Another member.
pub(super) struct Peer {
    pub(super) id: NodeId,
    urls: Mutex<Vec<String>>,
    pub(super) url_health: Arc<UrlHealth>,
    /// The stream, opened by the peer, on which log entries are sent.
    pub(super) appends: OutboundStream,
    /// The stream, opened by the peer, on which all other messages are sent.
    pub(super) messages: OutboundStream,
    /// The TCP segments of both streams.
    pub(super) segments: Arc<SegmentCounts>,
    posts: mpsc::Sender<Envelope>,
    /// Since when messages from the peer have been arriving.
    active_since: Mutex<Option<Instant>>,
    /// The tasks that run for this peer; `None` after the peer was removed.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
    /// Whether the peer is not yet a member according to the local log. This member sends messages to such a peer, but
    /// opens no streams to it.
    pub(super) is_remote: bool,
    /// Milliseconds by which the peer's clock is ahead of this member's; 0 if unknown.
    clock_offset: AtomicI64,
}

impl Transport {
    /// Starts a transport that has no peers yet. Established streams run on `stream_runtime`, and all else on
    /// `runtime`: handshakes and snapshots take long, and access the disk.
    pub(crate) fn start(
        settings: TransportSettings,
        handler: Arc<dyn TransportHandler>,
        runtime: Handle,
        stream_runtime: Handle,
    ) -> Transport {
        let dialer =
            Dialer::new(settings.tls.clone(), settings.dial_timeout).with_local_address(settings.local_address);
        let shared = Arc::new(TransportState {
            settings,
            handler,
            dialer,
            runtime,
            stream_runtime,
            peers: Mutex::default(),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
            clock_correction: AtomicI64::new(0),
        });
        shared.set_known(shared.settings.id, true);
        Transport { shared }
    }

    /// A client that shares the dialer of the streams.
    pub(crate) fn client(&self) -> PeerClient {
        PeerClient::with_dialer(self.shared.dialer.clone())
    }

    /// Makes a peer listener serve streams and batches of renewals on the runtime of consensus.
    pub(crate) fn connection_workers(&self) -> ConnectionWorkers {
        let selects =
            |start: &[u8]| start.starts_with(b"GET /raft/stream/") || start.starts_with(b"POST /leases/batch");
        ConnectionWorkers::on_runtime(self.shared.stream_runtime.clone(), selects)
    }

    /// Sends messages, each over the appropriate stream or by POST. Of several append responses to a member, only the
    /// last one is sent, as it includes the earlier ones. Never blocks: if a queue is full, the message is dropped and
    /// reported.
    pub(crate) fn send(&self, mut envelopes: Vec<Envelope>) {
        let is_append_response = |envelope: &Envelope| envelope.kind() == EnvelopeKind::AppendResponse;
        let mut lost = Vec::new();
        let peers = self.shared.peers();
        // Messages that remain after the loop are addressed to removed members, so they are dropped.
        for peer in peers.values() {
            let mut own: Vec<_> = envelopes.extract_if(.., |it| it.to() == peer.id).collect();
            if let Some(last) = own.iter().rposition(is_append_response) {
                own.extract_if(..last, |it| is_append_response(it)).for_each(drop);
            }
            if !own.is_empty() {
                lost.extend(std::iter::repeat_n(peer.id, peer.send(own)));
            }
        }
        // Release the lock: the handler may query the members.
        drop(peers);
        for id in lost {
            self.shared.metrics().record_send_failure(id);
            self.shared.handler.report_unreachable(id);
        }
    }

    /// Sends a snapshot: the message and its database.
    pub(crate) fn send_snapshot(&self, envelope: Envelope, database: Committed) {
        let Some(peer) = self.shared.find(envelope.to()) else {
            return;
        };
        let task = snapshot::send_snapshot(self.shared.clone(), peer.clone(), envelope, database);
        peer.spawn(&self.shared, task);
    }

    /// The segments that were sent to each member since it was added.
    pub(crate) fn peer_traffic(&self) -> Vec<PeerTraffic> {
        let peers = self.shared.peers();
        let members = peers.values().filter(|peer| !peer.is_remote);
        members.map(|peer| peer.segments.totals(peer.id.0)).collect()
    }

    /// Adds a member.
    pub(crate) fn add_peer(&self, id: NodeId, peer_urls: &[String]) {
        let mut peers = self.shared.peers();
        if peers.get(&id).is_some_and(|peer| !peer.is_remote) {
            return;
        }
        let peer = self.shared.new_peer(id, peer_urls, false);
        let shared = &self.shared;
        for kind in [StreamKind::Appends, StreamKind::Messages] {
            peer.spawn(shared, streams::read(shared.clone(), peer.clone(), kind));
        }
        peer.spawn(shared, probe::probe(shared.clone(), peer.clone()));
        let remote = peers.insert(id, peer);
        drop(peers);
        if let Some(remote) = remote {
            remote.stop();
        }
        self.shared.set_known(id, true);
        tracing::info!(
            "local-member-id" = %self.shared.settings.id,
            "remote-peer-id" = %id,
            "remote-peer-urls" = json_list(peer_urls).as_bytes(),
            "added remote peer"
        );
    }

    /// Adds a member that is not in the log yet.
    pub(crate) fn add_remote(&self, id: NodeId, peer_urls: &[String]) {
        let mut peers = self.shared.peers();
        let remotes = peers.values().filter(|peer| peer.is_remote).count();
        if id == self.shared.settings.id || peers.contains_key(&id) || remotes >= REMOTES_MAX {
            return;
        }
        peers.insert(id, self.shared.new_peer(id, peer_urls, true));
    }

    /// Changes the URLs of a member.
    pub(crate) fn update_peer(&self, id: NodeId, peer_urls: &[String]) {
        if let Some(peer) = self.shared.peers().get(&id) {
            *lock(&peer.urls) = peer_urls.to_vec();
            tracing::info!(
                "local-member-id" = %self.shared.settings.id,
                "updated-remote-peer-id" = %id,
                "updated-remote-peer-urls" = json_list(peer_urls).as_bytes(),
                "updated remote peer"
            );
        }
    }

    /// Removes a member.
    pub(crate) fn remove_peer(&self, id: NodeId) {
        let removed = self.shared.peers().remove(&id);
        if let Some(peer) = removed {
            peer.stop();
            self.shared.set_known(id, false);
            self.shared.update_clock_correction();
            tracing::info!(
                "local-member-id" = %self.shared.settings.id,
                "removed-remote-peer-id" = %id,
                "removed remote peer"
            );
        }
    }

    /// Fails if this member and a peer with the origin `theirs` are known to have begun from different data. Both
    /// members log the error.
    pub(crate) fn check_origin(&self, theirs: Option<&str>) -> Result<(), String> {
        let settings = &self.shared.settings;
        match (settings.origin.as_deref(), theirs) {
            (Some(own), Some(theirs)) if own != theirs => Err(format!(
                "the members began from different data: member {} from {own}, and the other from {theirs} (an empty \
                 store has revision 1). If a majority serves the right data, move the other member's data aside, and \
                 replace that member. Otherwise stop all members, and restore all of them from one file with the same \
                 --bump-revision. If the file member/origin has outlasted a restore, remove it from that data directory",
                settings.id
            )),
            _ => Ok(()),
        }
    }

    /// How long a member's messages have been arriving without interruption.
    pub(crate) fn active_for(&self, id: NodeId) -> Option<Duration> {
        let peers = self.shared.peers();
        let since = *lock(&peers.get(&id)?.active_since);
        since.map(|since| clock::monotonic() - since)
    }

    /// The Unix time according to this member's clock, corrected to the majority's time if the two differ.
    pub(crate) fn cluster_time(&self) -> Duration {
        let correction = self.shared.clock_correction.load(Ordering::Relaxed);
        let own = clock::since_unix_epoch();
        let by = Duration::from_millis(correction.unsigned_abs());
        if correction < 0 {
            own.saturating_sub(by)
        } else {
            own + by
        }
    }

    /// Closes all connections.
    pub(crate) fn stop(&self) {
        let peers = std::mem::take(&mut *self.shared.peers());
        for peer in peers.into_values() {
            peer.stop();
        }
    }
}

impl TransportState {
    pub(super) fn metrics(&self) -> &PeerMetrics {
        &self.settings.metrics.peers
    }

    /// Records by how many milliseconds the clock of a peer is ahead.
    pub(super) fn set_clock_offset(&self, peer: &Peer, offset: i64) {
        peer.clock_offset.store(offset, Ordering::Relaxed);
        self.update_clock_correction();
    }

    fn update_clock_correction(&self) {
        let peers = self.peers();
        let offsets = peers
            .values()
            .filter(|peer| !peer.is_remote)
            .map(|peer| peer.clock_offset.load(Ordering::Relaxed));
        let before = self.clock_correction.load(Ordering::Relaxed);
        let correction = next_correction(before, offsets.collect());
        self.clock_correction.store(correction, Ordering::Relaxed);
    }

    /// The member with this id.
    pub(super) fn find(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers().get(&id).cloned()
    }

    fn new_peer(self: &Arc<TransportState>, id: NodeId, urls: &[String], is_remote: bool) -> Arc<Peer> {
        let (posts, queue) = mpsc::channel(PIPELINE_QUEUE_MAX);
        let peer = Arc::new(Peer {
            id,
            urls: Mutex::new(urls.to_vec()),
            url_health: self.dialer.urls.clone(),
            appends: OutboundStream::default(),
            messages: OutboundStream::default(),
            segments: Arc::default(),
            posts,
            active_since: Mutex::new(None),
            tasks: Mutex::new(Some(Vec::new())),
            is_remote,
            clock_offset: AtomicI64::new(0),
        });
        let queue = Arc::new(tokio::sync::Mutex::new(queue));
        for _ in 0..PIPELINE_CONNECTIONS {
            let task = pipeline::run_pipeline(self.clone(), peer.clone(), queue.clone());
            peer.spawn(self, task);
        }
        peer
    }

    fn set_known(&self, id: NodeId, is_known: bool) {
        self.metrics().set_known(self.settings.id, id, is_known);
    }

    /// Records whether messages of a peer are arriving.
    pub(super) fn set_active(&self, peer: &Peer, is_active: bool, why: &str) {
        let mut since = lock(&peer.active_since);
        if since.is_some() == is_active {
            return;
        }
        *since = is_active.then(clock::monotonic);
        drop(since);
        if is_active {
            tracing::info!("peer-id" = %peer.id, "peer became active");
        } else {
            tracing::warn!(
                "peer-id" = %peer.id,
                error = why,
                "peer became inactive (message send to peer failed)"
            );
        }
        self.metrics().set_active(self.settings.id, peer.id, is_active);
    }

    fn peers(&self) -> MutexGuard<'_, HashMap<NodeId, Arc<Peer>>> {
        lock(&self.peers)
    }
}

impl Peer {
    /// Queues messages; returns how many are lost.
    fn send(&self, mut envelopes: Vec<Envelope>) -> usize {
        let appends_lost = self.appends.sender().map_or(0, |stream| {
            stream.send(envelopes.extract_if(.., |it| it.is_append()).collect())
        });
        let others_lost = match self.messages.sender() {
            Some(stream) => stream.send(envelopes),
            None => envelopes
                .into_iter()
                .map(|it| self.posts.try_send(it).is_ok())
                .filter(|is_queued| !is_queued)
                .count(),
        };
        appends_lost + others_lost
    }

    /// The outbound stream of the given kind to this peer.
    pub(super) fn outbound(&self, kind: StreamKind) -> &OutboundStream {
        match kind {
            StreamKind::Appends => &self.appends,
            StreamKind::Messages => &self.messages,
        }
    }

    /// The URL for the next attempt.
    pub(super) fn url(&self) -> Option<String> {
        self.url_health.ordered(&lock(&self.urls)).into_iter().next()
    }

    /// Runs a task until it completes or the peer is removed.
    fn spawn(&self, shared: &TransportState, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = lock(&self.tasks);
        if let Some(tasks) = &mut *tasks {
            tasks.retain(|task| !task.is_finished());
            tasks.push(shared.runtime.spawn(task).abort_handle());
        }
    }

    fn stop(&self) {
        self.appends.close();
        self.messages.close();
        let tasks = lock(&self.tasks).take();
        for task in tasks.into_iter().flatten() {
            task.abort();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic cannot leave these values inconsistent, so a poisoned lock can be used.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
