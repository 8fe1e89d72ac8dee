//! The handle to this member, shared by all services and background tasks.

use std::ops::ControlFlow::{self, Break, Continue};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use consensus::{NodeId, Progress, Term};
use member::{CopyMarker, Origin};
use mvcc::{MvccError, Revision};
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, CompactionRequest, InternalRaftRequest, Request as V2Request, ResponseHeader};
use state_machine::{Alarm, AlarmKind, ApplyError, CommandResult, MemberId, RequestError, StateMachineError};
use storage::disk::Disk;
use storage::without_advice;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Response, Status};

use crate::auth::TokenProvider;
use crate::config::ReloadableSettings;
use crate::config::identity::NodeIdentity;
use crate::handle::caller::Caller;
use crate::handle::status;
use crate::peer::{PeerClient, Transport};
use crate::revision_log::RevisionLog;
use crate::rpc::response_memory::{MemoryPermit, ResponseMemory};
use crate::space::SpaceGuard;
use crate::space::load_log::LoadLog;
use crate::sys::clock;
use crate::sys::memory_budget::{MemoryBudget, Owner};
use crate::sys::read_pool::ReadPools;
use crate::telemetry::logging::format_size;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::trace::{self, Stage};
use crate::threads::encoded_request::EncodedRequest;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::{ApplyInput, RaftInput};
use crate::threads::lessor::Lessor;
use crate::threads::requests::{RequestTracker, SubmitError};
use crate::threads::v2_writes::V2Writes;
use crate::threads::views::{AppliedState, ConsensusState, Views};
use crate::threads::watch::WatchHub;

/// Bytes by which a client's message may exceed the request size limit, as in etcd.
pub(crate) const MESSAGE_OVERHEAD: usize = 512 << 10;

/// Limits set by the operator.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberLimits {
    /// Maximum size of one request.
    pub request_bytes: usize,
    /// Maximum operations in one list of a transaction.
    pub txn_operations: usize,
    /// Calls that take longer are logged.
    pub slow_request: Duration,
    /// Reads that take longer are logged.
    pub slow_apply: Duration,
    /// bcrypt cost of password hashes.
    pub bcrypt_cost: u32,
    /// Whether to refuse membership changes that could cost the cluster its quorum.
    pub strict_reconfiguration: bool,
    /// How long followers wait for the leader before they start an election.
    pub election_timeout: Duration,
}

/// The hash of the key-value history, for comparison between members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HashKv {
    /// The store's newest revision.
    pub(crate) current: Revision,
    /// The last revision that the hash covers.
    pub(crate) revision: Revision,
    pub(crate) hash: u32,
    /// The revision of the last compaction, -1 for none.
    pub(crate) compact_revision: i64,
}

/// The location of the WAL, for readers other than the thread that writes it.
#[derive(Clone)]
pub(crate) struct WalLocation {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
}

/// A member that runs etcd, and whose data differs from this member's.
#[derive(Clone)]
pub(crate) struct DifferingMember {
    pub(crate) name: String,
    pub(crate) difference: String,
}

/// The state that the scrub shares with the services.
pub(crate) struct ScrubState {
    /// Damage that the scrub has found, and that has not stopped the member.
    pub(crate) damage: ArcSwapOption<String>,
    pub(crate) differing_members: ArcSwap<Vec<DifferingMember>>,
    /// Set while this member may be about to stop, so that it does not vote on the data of others.
    pub(crate) is_abstaining: AtomicBool,
    pub(crate) copy_marker: Arc<CopyMarker>,
    pub(crate) origin: Arc<Origin>,
    /// Starts a scrub at once.
    pub(crate) request: Notify,
}

impl ScrubState {
    pub(crate) fn new(copy_marker: Arc<CopyMarker>, origin: Origin) -> ScrubState {
        ScrubState {
            damage: ArcSwapOption::empty(),
            differing_members: ArcSwap::default(),
            is_abstaining: AtomicBool::new(false),
            copy_marker,
            origin: Arc::new(origin),
            request: Notify::new(),
        }
    }
}

/// The interfaces to this member's threads, and its identity.
pub(crate) struct LocalMember {
    pub(crate) identity: NodeIdentity,
    pub(crate) views: Arc<Views>,
    pub(crate) consensus: Arc<ConsensusState>,
    pub(crate) requests: Arc<RequestTracker>,
    pub(crate) transport: Transport,
    pub(crate) peer_client: Arc<PeerClient>,
    pub(crate) apply: Sender<ApplyInput>,
    pub(crate) lessor: Arc<Lessor>,
    pub(crate) watches: Arc<WatchHub>,
    pub(crate) tokens: Arc<TokenProvider>,
    pub(crate) limits: MemberLimits,
    /// The reloadable settings in force. Requests read their limits from `space` instead, which takes no lock.
    pub(crate) settings: watch::Sender<ReloadableSettings>,
    /// Tracks the keys of waiting `Lock` and `Campaign` calls, until each key is kept or deleted.
    pub(crate) queued_keys: TaskTracker,
    pub(crate) read_pools: ReadPools,
    pub(crate) response_memory: ResponseMemory,
    pub(crate) failure: UnboundedSender<NodeFailure>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) revision_log: Arc<RevisionLog>,
    pub(crate) space: Arc<SpaceGuard>,
    pub(crate) load_log: LoadLog,
    pub(crate) watcher_memory: MemoryBudget,
    pub(crate) request_memory: MemoryBudget,
    pub(crate) scrub: ScrubState,
    pub(crate) stopping: AtomicBool,
    /// Cancelled once this member knows that it was removed from the cluster.
    pub(crate) removed: CancellationToken,
    pub(crate) wal_location: WalLocation,
    pub(crate) v2_writes: Arc<V2Writes>,
}

impl LocalMember {
    /// The ids of the member and its cluster.
    pub(crate) fn identity(&self) -> NodeIdentity {
        self.identity
    }

    /// The connections to the other members.
    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// The client for requests to other members.
    pub(crate) fn peer_client(&self) -> &PeerClient {
        &self.peer_client
    }

    /// The limits set by the operator.
    pub(crate) fn limits(&self) -> MemberLimits {
        self.limits
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Fails all current and future calls that wait for a log entry to be applied. Called when the member can no longer
    /// apply entries.
    pub(crate) fn fail_calls(&self) {
        self.requests.stop();
        self.views.close();
    }

    /// Waits until the `Lock` and `Campaign` calls that a shutdown has canceled have deleted their keys. Otherwise the
    /// next waiters would wait until those keys' leases expire.
    pub(crate) async fn release_queued_keys(&self) {
        self.queued_keys.close();
        // Without a quorum the keys cannot be deleted, so give up after an election timeout.
        let _ = tokio::time::timeout(self.limits.election_timeout, self.queued_keys.wait()).await;
    }

    /// The leader's id, 0 if none is known.
    pub(crate) fn leader(&self) -> u64 {
        self.consensus.leader()
    }

    /// Waits for a leader, unless the last one was lost so long ago that an election would have ended.
    pub(crate) async fn await_election(&self) -> Result<(), SubmitError> {
        let mut leaders = self.consensus.watch_leader();
        let lost_for = self
            .consensus
            .leader_lost_at()
            .map_or(Duration::MAX, |at| clock::monotonic() - at);
        let wait = self.limits.election_timeout.saturating_sub(lost_for);
        match tokio::time::timeout(wait, leaders.wait_for(|leader| *leader != 0)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(SubmitError::NoLeader),
        }
    }

    /// The highest committed index.
    pub(crate) fn commit_index(&self) -> u64 {
        self.consensus.commit()
    }

    /// Number of requests that wait for a response.
    pub(crate) fn pending_requests(&self) -> usize {
        self.requests.pending()
    }

    /// The newest state that this member has applied. Other members may be further ahead.
    pub(crate) fn state(&self) -> Arc<AppliedState> {
        self.views.load_full()
    }

    /// A state that includes every write acknowledged before this call.
    ///
    /// Fast path: the only member of a cluster publishes a state before it responds, so its newest state is current if
    /// [`ConsensusState::can_read_locally`] holds. Otherwise the member gets the commit index confirmed by a quorum
    /// (ReadIndex), and waits until that entry is applied here.
    pub(crate) async fn linearizable_state(&self) -> Result<Arc<AppliedState>, Status> {
        if let Some(state) = self.try_linearizable_state() {
            return Ok(Guard::into_inner(state));
        }
        let confirmed = async {
            let requested = clock::monotonic();
            let index = self.requests.read_index().await?;
            let confirmed_at = clock::monotonic();
            trace::with_current(|trace| trace.add(Stage::Quorum, confirmed_at - requested));
            let state = self.views.wait_applied(index).await?;
            trace::with_current(|trace| trace.add(Stage::Apply, clock::monotonic() - confirmed_at));
            Ok::<_, SubmitError>(state)
        };
        match tokio::time::timeout(self.requests.timeout(), confirmed).await {
            Ok(Ok(state)) => Ok(state),
            Ok(Err(reason)) => Err(reason.into()),
            Err(_) => Err(SubmitError::TimedOut.into()),
        }
    }

    /// A linearizable state, if one is available without waiting.
    pub(crate) fn try_linearizable_state(&self) -> Option<Guard<Arc<AppliedState>>> {
        let state = self.consensus.is_sole_leader().then(|| self.views.load())?;
        self.consensus.can_read_locally(state.applied).then_some(state)
    }

    /// Returns the response to a read if `permit` covers its size `bytes`, or if enough memory is available. Otherwise
    /// drops the response, so that a waiting request holds no memory, and waits for a permit. The caller must then
    /// repeat the read with the returned permit.
    pub(crate) async fn response_with_permit<M>(
        &self,
        caller: &Caller,
        permit: MemoryPermit,
        message: M,
        bytes: usize,
    ) -> Result<ControlFlow<Response<M>, MemoryPermit>, Status> {
        if let Some(permit) = self.try_reserve_memory(caller, permit, bytes)? {
            return Ok(Break(attach_permit(message, permit)));
        }
        drop(message);
        Ok(Continue(self.reserve_memory(&caller.memory_owner(), bytes).await?))
    }

    /// Returns `permit` if it covers `bytes`; otherwise a new permit, if memory is available.
    pub(crate) fn try_reserve_memory(
        &self,
        caller: &Caller,
        permit: MemoryPermit,
        bytes: usize,
    ) -> Result<Option<MemoryPermit>, Status> {
        let bytes = bytes as u64;
        if permit.covers(bytes, &self.response_memory) {
            return Ok(Some(permit));
        }
        drop(permit);
        let acquired = self.response_memory.try_acquire(&caller.memory_owner(), bytes);
        acquired.map_err(status::from_memory_error)
    }

    /// Waits for memory for a response of size `bytes`.
    pub(crate) async fn reserve_memory(&self, owner: &Owner, bytes: usize) -> Result<MemoryPermit, Status> {
        let acquired = self.response_memory.acquire(owner, bytes as u64).await;
        acquired.map_err(status::from_memory_error)
    }

    /// Maps a failed read to a status. If the read found corruption, this also stops the member, because nothing that
    /// the member sends to clients or other members could be trusted. A record that differs from its checksum is the
    /// exception: it is never served, and the scrub decides whether the member stops.
    pub(crate) fn handle_read_error(&self, error: impl Into<ApplyError>) -> Status {
        match error.into() {
            ApplyError::Rejected(refusal) => status::from_request_error(refusal),
            ApplyError::Fatal(StateMachineError::Mvcc(fault @ MvccError::ChangedRecord { .. })) => {
                if self.scrub.damage.load().is_none() {
                    self.scrub.request.notify_one();
                }
                Status::data_loss(without_advice(&fault.to_string()))
            }
            ApplyError::Fatal(fault) => {
                let data_loss = Status::data_loss(fault.to_string());
                // Sending only fails if the member is already stopping, so the error is ignored.
                let _ = self.failure.send(fault.into());
                data_loss
            }
        }
    }

    /// Marks the member as shutting down.
    pub(crate) fn begin_shutdown(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    pub(crate) fn is_learner(&self) -> bool {
        let own = self.identity.member;
        // Fast path: the leader is never a learner.
        let is_learner = |state: &AppliedState| state.members.get(own).is_some_and(|it| it.learner);
        self.consensus.leader() != own.0 && is_learner(&self.views.load())
    }

    /// Whether this member leads and has applied everything committed in earlier terms.
    pub(crate) fn is_leader(&self) -> bool {
        self.consensus.leader() == self.identity.member.0 && self.state().applied.term == self.consensus.term()
    }

    /// The version that the members have agreed on.
    pub(crate) fn cluster_version(&self) -> Option<String> {
        self.views.load().members.version().map(str::to_owned)
    }

    /// The members, in the JSON that members exchange.
    pub(crate) fn members_json(&self) -> Vec<u8> {
        self.views.load().members.to_json()
    }

    /// The hash of the history up to a revision; 0 stands for the newest.
    pub(crate) async fn hash_kv(&self, revision: Revision) -> Result<HashKv, Status> {
        let view = self.state().view.clone();
        let current = view.revision();
        let requested = (revision != Revision(0)).then_some(revision);
        let metrics = self.metrics.clone();
        let hash = status::run_blocking(move || {
            let started = clock::monotonic();
            let hash = view.hash(requested);
            let took = clock::monotonic() - started;
            metrics.mvcc.hash_rev_duration.observe(took.as_secs_f64());
            hash
        });
        let hash = hash.await?.map_err(|error| self.handle_read_error(error))?;
        Ok(HashKv {
            current,
            revision: hash.revision,
            hash: hash.hash,
            compact_revision: hash.compact_revision.map_or(-1, |revision| revision.0),
        })
    }

    /// Returns the replication progress of all members, if this member is the leader.
    pub(crate) async fn progress(&self) -> Result<Vec<Progress>, SubmitError> {
        let (reply, progress) = oneshot::channel();
        self.requests.send_input(RaftInput::Progress(reply))?;
        progress.await.map_err(|_| SubmitError::Stopped)
    }

    /// Transfers leadership, and waits until this member sees the new leader.
    pub(crate) async fn transfer_leadership(&self, to: MemberId) -> Result<(), SubmitError> {
        let mut leaders = self.consensus.watch_leader();
        self.requests.send_input(RaftInput::TransferLeadership(NodeId(to.0)))?;
        let transferred = leaders.wait_for(|leader| *leader == to.0);
        match tokio::time::timeout(self.requests.timeout(), transferred).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(SubmitError::Stopped),
            Err(_) => Err(SubmitError::TransferTimedOut),
        }
    }

    /// Transfers leadership before the leader stops, so that the cluster is never without a leader.
    pub(crate) async fn transfer_leadership_on_shutdown(&self) {
        let own = self.identity.member;
        if self.consensus.leader() != own.0 || self.consensus.is_sole_leader() {
            return;
        }
        let Some(to) = self.best_successor().await else {
            return;
        };
        match self.transfer_leadership(to).await {
            Ok(()) => {
                tracing::info!(%to, "transferred leadership");
                // Forward the proposals that other members sent before they knew the new leader.
                tokio::time::sleep(self.limits.election_timeout / 10).await;
            }
            Err(reason) => tracing::warn!(%to, ?reason, "cannot transfer leadership"),
        }
    }

    /// The connected voter that can take over this member's leadership soonest.
    async fn best_successor(&self) -> Option<MemberId> {
        let own = self.identity.member;
        let state = self.state();
        let others = state
            .members
            .iter()
            .filter(|member| !member.learner && member.id != own);
        // A member whose disk is behind could not take over in time.
        let progress = self.progress().await.unwrap_or_default();
        let rank = |member: MemberId| {
            let id = NodeId(member.0);
            let matched = progress.iter().find(|it| it.id == id).map(|it| it.matched);
            Some(((matched, self.transport.active_for(id)?), member))
        };
        others.filter_map(|member| rank(member.id)).max().map(|(_, id)| id)
    }

    /// Moves the leadership from `leader`, which may be this member, to any other voter.
    pub(crate) async fn depose(&self, leader: MemberId) -> Result<(), SubmitError> {
        let own = self.identity.member;
        let mut leaders = self.consensus.watch_leader();
        let attempts = async {
            loop {
                // A follower can request the leadership only for itself.
                let successor = if leader == own {
                    self.best_successor().await
                } else {
                    Some(own)
                };
                if let Some(to) = successor
                    && self.leader() == leader.0
                {
                    self.requests.send_input(RaftInput::TransferLeadership(NodeId(to.0)))?;
                }

                // A transfer that fails blocks writes for one election timeout. They get as long before the next.
                let moved = leaders.wait_for(|current| ![0, leader.0].contains(current));
                if let Ok(moved) = tokio::time::timeout(2 * self.limits.election_timeout, moved).await {
                    return moved.map(drop).map_err(|_| SubmitError::Stopped);
                }
            }
        };
        let result = tokio::time::timeout(self.requests.timeout(), attempts).await;
        result.unwrap_or(Err(SubmitError::TransferTimedOut))
    }

    /// Promotes or demotes the lessor to match leadership; returns whether this member is the primary lessor.
    pub(crate) fn refresh_lessor_role(&self) -> bool {
        if self.is_leader() {
            self.lessor.promote(Term(self.consensus.term()));
        } else {
            self.lessor.demote();
        }
        self.lessor.is_primary()
    }

    /// The header of a response that was read from `state`. Its term is that of the state's last entry, and not the one that
    /// consensus has reached: clients such as Patroni recognise a stale member by it.
    pub(crate) fn header_of(&self, state: &AppliedState) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.identity.cluster.0,
            member_id: self.identity.member.0,
            revision: state.view.revision().0,
            raft_term: state.applied.term,
        })
    }

    /// The header of a response about `revision`, such as that to a write, with the term of the latest applied entry.
    pub(crate) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        let latest = self.header_of(&self.views.load());
        latest.map(|latest| ResponseHeader {
            revision: revision.0,
            ..latest
        })
    }

    /// Submits a request to the raft log. Returns the request's result, and the store's revision after the request was
    /// applied.
    pub(crate) fn submit(
        &self,
        caller: &Caller,
        request: impl Into<EncodedRequest>,
    ) -> impl Future<Output = Result<(CommandResult, Revision), Status>> {
        let request = request.into();
        async move {
            let repetition = caller.can_be_outdated().then(|| request.clone());
            let mut applied = self.requests.submit(caller.identity(), request).await?;
            if let (Err(RequestError::AuthOldRevision), Some(request)) = (&applied.result, repetition) {
                let confirmed = caller.confirmed_by(&self.views.load())?;
                applied = self.requests.submit(confirmed.identity(), request).await?;
            }
            let result = applied.result.map_err(|error| caller.refusal(error))?;
            Ok((result, applied.revision))
        }
    }

    /// Submits a request of etcd's v2 API to the log.
    pub(crate) async fn submit_v2(&self, request: V2Request) -> Result<(), Status> {
        let applied = self.requests.submit_v2(request).await?;
        applied.result.map(drop).map_err(status::from_request_error)
    }

    /// Like [`LocalMember::submit`], for a request that passed [`LocalMember::check_quota`] with the same `cost`. If
    /// other writes have used up the space meanwhile, the request stays applied, but the caller gets an error and the
    /// NOSPACE alarm is raised.
    pub(crate) fn submit_with_quota(
        &self,
        caller: &Caller,
        cost: u64,
        request: impl Into<EncodedRequest>,
    ) -> impl Future<Output = Result<(CommandResult, Revision), Status>> {
        let submitted = self.submit(caller, request);
        async move {
            let result = submitted.await?;
            self.check_quota(cost).await?;
            Ok(result)
        }
    }

    /// Whether the database can grow by `cost` bytes and stay within its hard limit.
    pub(crate) fn has_space_for(&self, cost: u64) -> bool {
        let size = || self.views.load().size_against_quota(self.space.tolerated_free_bytes());
        let is_full = |limit| cost > 0 && size() + cost >= limit;
        !self.space.hard_limit().is_some_and(is_full)
    }

    /// Returns an error and raises the NOSPACE alarm if `cost` more bytes would exceed the database quota.
    pub(crate) async fn check_quota(&self, cost: u64) -> Result<(), Status> {
        if self.has_space_for(cost) {
            return Ok(());
        }
        let alarm = Alarm {
            member: self.identity.member,
            kind: AlarmKind::NoSpace,
        };
        let is_raised = self.views.load().alarms.iter().any(|it| it == alarm);
        if !is_raised {
            tracing::warn!(
                "quota-size-bytes" = self.space.quota(),
                "quota-size" = self.space.quota().map(format_size),
                size = self.views.load().size,
                advice = "writes are refused until compaction and defragmentation have freed space \
                          and the alarm is disarmed",
                "message exceeded backend quota; raising alarm"
            );
            let alarm = AlarmRequest {
                action: AlarmAction::Activate.into(),
                member_id: alarm.member.0,
                alarm: alarm.kind.to_wire(),
            };
            let request = InternalRaftRequest {
                alarm: Some(alarm),
                ..Default::default()
            };
            // The caller's write may already be applied, so it must not get an error that invites a repetition.
            if let Err(status) = self.submit(&Caller::member(), request).await {
                tracing::warn!(error = status.message(), "cannot raise the alarm NOSPACE");
            }
        }
        Err(status::from_request_error(RequestError::NoSpace))
    }

    /// Compacts the store, so that `revision` becomes the oldest readable revision. Returns the store's revision after
    /// the compaction.
    pub(crate) async fn compact(&self, caller: &Caller, request: CompactionRequest) -> Result<Revision, Status> {
        let physical = request.physical;
        let at = Revision(request.revision);
        let log_request = InternalRaftRequest {
            compaction: Some(request),
            ..Default::default()
        };
        let (_, revision) = self.submit(caller, log_request).await?;
        if physical {
            self.await_compaction(at).await?;
        }
        Ok(revision)
    }

    /// Waits until the compaction at this revision has durably deleted everything.
    async fn await_compaction(&self, at: Revision) -> Result<(), Status> {
        let (sender, done) = oneshot::channel();
        self.send_to_apply(ApplyInput::AwaitCompaction(at, sender))?;
        done.await.map_err(|_| SubmitError::Stopped)?;
        Ok(())
    }

    /// Shrinks the database file as far as possible.
    pub(crate) async fn defragment(&self) -> Result<(), Status> {
        let before = self.state().size;

        // The pass would overtake a running compaction, and free little.
        if let Some(at) = self.state().view.compact_revision() {
            self.await_compaction(at).await?;
        }

        let (sender, done) = oneshot::channel();
        self.send_to_apply(ApplyInput::Defragment(sender))?;
        done.await.map_err(|_| SubmitError::Stopped)?;
        let state = self.state();
        let after = state.size;
        tracing::info!(
            "current-db-size-bytes-diff" = after.wrapping_sub(before).cast_signed(),
            "current-db-size-bytes" = after,
            "current-db-size" = format_size(after),
            "current-db-size-in-use-bytes" = state.size_in_use,
            "current-db-size-in-use" = format_size(state.size_in_use),
            "finished defragmenting directory"
        );
        Ok(())
    }

    /// Commits the applied entries to the database, and returns its new state.
    pub(crate) async fn flush(&self) -> Result<storage::Committed, Status> {
        let (sender, committed) = oneshot::channel();
        self.send_to_apply(ApplyInput::Flush(sender))?;
        committed.await.map_err(|_| SubmitError::Stopped.into())
    }

    /// Whether this member's threads respond.
    pub(crate) async fn ping(&self) -> bool {
        self.requests.ping().await
    }

    /// Truncates this member's log if necessary, and waits until an etcd binary of the cluster's version could start
    /// from that log.
    pub(crate) async fn truncate_log(&self) {
        let (waiting, truncated) = oneshot::channel();
        if self.send_to_apply(ApplyInput::TruncateLog(waiting)).is_ok() {
            // The sender is dropped if there is nothing to truncate, so a receive error is not a failure.
            let _ = truncated.await;
        }
        let (waiting, saved) = oneshot::channel();
        if self.requests.send_input(RaftInput::AwaitLog(waiting)).is_ok() {
            // The sender is dropped only if the member stops.
            let _ = saved.await;
        }
    }

    pub(crate) fn send_to_apply(&self, input: ApplyInput) -> Result<(), Status> {
        self.apply.send(input).map_err(|_| SubmitError::Stopped.into())
    }
}

/// A response that carries its memory permit, if it needs one.
fn attach_permit<M>(message: M, permit: MemoryPermit) -> Response<M> {
    let mut response = Response::new(message);
    if permit.is_reserved() {
        response.extensions_mut().insert(permit);
    }
    response
}
