//! Creates the parts of a member, and connects them with channels and shared state.

use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use consensus::Node as Consensus;
use member::{
    ApplyLoop, ApplyOptions, ApplyStartState, CheckpointFile, CopyMarker, LogReader, Origin, RaftLoop, ReadBatcher,
};
use mvcc::Revision;
use state_machine::StateMachine;
use storage::Store;
use storage::disk::Disk;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::settings::{limits, transport_settings};
use super::thread_starter::{ApplyThreads, RaftThreads, ThreadStarter, cannot_start_thread};
use crate::api::peer_handler::PeerHandler;
use crate::auth::TokenProvider;
use crate::config::identity::NodeIdentity;
use crate::config::{Config, ReloadableSettings};
use crate::handle::local_member::{LocalMember, MemberLimits, ScrubState, WalLocation};
use crate::peer::Transport;
use crate::revision_log::stamp::Stamper;
use crate::revision_log::{RecoveredPosition, RevisionLog};
use crate::rpc::response_memory::ResponseMemory;
use crate::space::SpaceGuard;
use crate::space::load_log::LoadLog;
use crate::startup::data_dir::{DataDirPaths, data_paths};
use crate::startup::start_error::StartError;
use crate::sys::memory_budget::MemoryBudget;
use crate::sys::read_pool::ReadPools;
use crate::sys::{clock, memory, random};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::trace::UncommittedBatches;
use crate::threads::apply_thread::{Applier, ApplyChannels, ApplyThread, ApplyThreadInit};
use crate::threads::checkpoints::checkpoints;
use crate::threads::commit_thread::CommitThread;
use crate::threads::compaction_thread::CompactionThread;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::ApplyInput;
use crate::threads::lessor::{Lessor, LessorConfig};
use crate::threads::raft_driver::{PendingWork, RaftDriver};
use crate::threads::raft_queue::{RaftReceiver, RaftSender, raft_queue};
use crate::threads::raft_thread::raft_threads;
use crate::threads::requests::{QUEUE_LENGTH_MAX, RequestTracker, first_request_id};
use crate::threads::v2_writes::V2Writes;
use crate::threads::views::{AppliedState, ConsensusState, Views};
use crate::threads::watch::WatchHub;

/// How long a request may take, in addition to two election timeouts; etcd's value.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The channels and the state that the threads and the services of a member share.
pub(super) struct Wiring<'c> {
    config: &'c Config,
    disk: &'c Arc<dyn Disk>,
    paths: DataDirPaths,
    identity: NodeIdentity,
    first_request_id: u64,
    limits: MemberLimits,
    /// The memory that all responses may take together.
    response_bytes: u64,
    pub(super) checkpoint_file: CheckpointFile,
    pub(super) watches: Arc<WatchHub>,
    tokens: Arc<TokenProvider>,
    lessor: Arc<Lessor>,
    requests: Arc<RequestTracker>,
    space: Arc<SpaceGuard>,
    failure: UnboundedSender<NodeFailure>,
    pub(super) apply: Sender<ApplyInput>,
    pub(super) raft: RaftSender,
    revision_log: Arc<RevisionLog>,
    consensus: Arc<ConsensusState>,
    views: Arc<Views>,
    pub(super) metrics: Arc<Metrics>,
}

/// The receiving ends of the channels in a [`Wiring`].
pub(super) struct Inboxes {
    pub(super) failures: UnboundedReceiver<NodeFailure>,
    pub(super) apply: Receiver<ApplyInput>,
    pub(super) raft: RaftReceiver,
}

impl<'c> Wiring<'c> {
    /// Publishes the first state of `machine`, opens the revision log, and creates the other shared state.
    pub(super) fn new(
        config: &'c Config,
        disk: &'c Arc<dyn Disk>,
        identity: NodeIdentity,
        machine: &mut StateMachine,
        recovered: RecoveredPosition,
        metrics: Arc<Metrics>,
    ) -> Result<(Wiring<'c>, Inboxes), StartError> {
        let views = Arc::new(Views::new(AppliedState::from_machine(machine)));
        let consensus = Arc::new(ConsensusState::default());
        let paths = data_paths(config);
        let member_dir = paths.data.join("member");
        let revision_log = Arc::new(RevisionLog::open(disk, &member_dir, recovered));

        let (raft, raft_inbox) = raft_queue(QUEUE_LENGTH_MAX);
        let (apply, apply_inbox) = channel();
        let (failure, failures) = unbounded_channel();

        let started = u64::try_from(clock::since_unix_epoch().as_millis()).unwrap_or_default();
        let first_request_id = first_request_id(identity.member.0, started);
        let limits = limits(config);
        let settings = ReloadableSettings::of(config);
        let space = Arc::new(SpaceGuard::new(&settings.prefix_budgets));
        space.set_quota(settings.quota, settings.guarded_quota());
        let requests = Arc::new(RequestTracker::new(
            raft.clone(),
            first_request_id,
            REQUEST_TIMEOUT + 2 * config.election_timeout,
            limits.request_bytes,
            metrics.clone(),
        ));

        let lessor_config = LessorConfig {
            election_timeout: config.election_timeout,
            retry: requests.timeout(),
            checkpoints: config.lease_checkpoint,
        };
        let lessor = Arc::new(Lessor::new(
            machine.leases(),
            lessor_config,
            identity.node(),
            consensus.clone(),
            metrics.clone(),
        ));

        let tokens = TokenProvider::new(&config.auth_token)
            .map_err(|what| StartError::Setting(format!("--auth-token: {what}")))?;
        let tokens = Arc::new(tokens);
        let response_bytes = config.response_memory_bytes.unwrap_or_else(memory::response_bytes);
        let watch_limits = watchers::Limits {
            unsent_bytes: usize::try_from(response_bytes / 4).unwrap_or(usize::MAX),
            ..Default::default()
        };
        let watches = Arc::new(WatchHub::new(machine.view().revision(), watch_limits, metrics.clone()));

        let wiring = Wiring {
            config,
            disk,
            checkpoint_file: CheckpointFile::in_dir(disk, &paths.data),
            paths,
            identity,
            first_request_id,
            limits,
            response_bytes,
            watches,
            tokens,
            lessor,
            requests,
            space,
            failure,
            apply,
            raft,
            revision_log,
            consensus,
            views,
            metrics,
        };
        let inboxes = Inboxes {
            failures,
            apply: apply_inbox,
            raft: raft_inbox,
        };
        Ok((wiring, inboxes))
    }

    pub(super) fn thread_starter(&self) -> ThreadStarter {
        ThreadStarter {
            failures: self.failure.clone(),
            apply: self.apply.clone(),
        }
    }

    /// The handler for the requests of other members. The caller sets its `member` once that exists.
    pub(super) fn peer_handler(&self, forced_index: Option<u64>) -> Arc<PeerHandler> {
        Arc::new(PeerHandler {
            raft: self.raft.clone(),
            failure: self.failure.clone(),
            views: self.views.clone(),
            member: OnceLock::new(),
            forced_index,
        })
    }

    /// Starts the transport, without peers. Its streams run on `runtime`, and its other work on the current runtime.
    pub(super) fn start_transport(&self, handler: Arc<PeerHandler>, origin: &Origin, runtime: &Runtime) -> Transport {
        let settings = transport_settings(self.config, self.identity, origin, self.disk, &self.metrics);
        let (control, streams) = (Handle::current(), runtime.handle().clone());
        Transport::start(settings, handler, control, streams)
    }

    /// Prepares the apply thread and the threads that work for it. `checkpoint` is the revision of the checkpoint that
    /// the state machine was loaded from.
    pub(super) fn apply_threads(
        &self,
        applied: ApplyStartState,
        store: Store,
        checkpoint: Option<Revision>,
        inbox: Receiver<ApplyInput>,
        transport: &Transport,
        copy_marker: &Arc<CopyMarker>,
    ) -> ApplyThreads {
        let config = self.config;
        let (jobs, jobs_inbox) = sync_channel(1);
        let (outcomes, outcomes_inbox) = channel();
        let (compaction_steps, steps) = sync_channel(1);
        let (scan_results, compaction_results) = channel();
        let (checkpoints, checkpoint_thread) =
            checkpoints(self.checkpoint_file.clone(), checkpoint, self.apply.clone());
        let commit_thread = CommitThread {
            store,
            checkpoint_file: self.checkpoint_file.clone(),
            jobs: jobs_inbox,
            outcomes,
            apply: self.apply.clone(),
            consensus: self.consensus.clone(),
            metrics: self.metrics.clone(),
            revision_log: self.revision_log.clone(),
        };
        let compaction_step = usize::try_from(config.compaction_batch_limit.get()).unwrap_or(usize::MAX);
        let compaction_thread = CompactionThread {
            limit: compaction_step,
            steps,
            results: scan_results,
            apply: self.apply.clone(),
        };
        let channels = ApplyChannels {
            transport: transport.clone(),
            failure: self.failure.clone(),
            raft: self.raft.clone(),
            jobs,
            outcomes: outcomes_inbox,
            compaction_steps,
            compaction_results,
            checkpoints,
            requests: self.requests.clone(),
            views: self.views.clone(),
            consensus: self.consensus.clone(),
            lessor: self.lessor.clone(),
            watches: self.watches.clone(),
            space: self.space.clone(),
            copy_marker: copy_marker.clone(),
            tokens: self.tokens.clone(),
            metrics: self.metrics.clone(),
            revision_log: self.revision_log.clone(),
        };
        let options = ApplyOptions {
            commit_interval: config.backend_batch_interval,
            commit_operations: config.backend_batch_limit.get(),
            snapshot_count: config.snapshot_count.get(),
            compaction_step,
            compaction_pause: config.compaction_sleep_interval,
        };
        let init = ApplyThreadInit {
            id: self.identity.member,
            apply_loop: ApplyLoop::new(applied, options),
            snapshot_dir: self.paths.snap.clone(),
            defrag_pace: config.defrag_pace,
            slow_apply: config.warning_apply_duration,
        };
        ApplyThreads {
            apply: ApplyThread::new(Applier::new(init, channels), inbox),
            compaction: compaction_thread,
            commit: commit_thread,
            checkpoint: checkpoint_thread,
        }
    }

    /// Prepares the threads that run consensus on `runtime`, and the one that reads the log for them.
    pub(super) fn raft_threads(
        &self,
        consensus: Consensus,
        inbox: RaftReceiver,
        transport: &Transport,
        apply: &ApplyThread,
        runtime: Runtime,
    ) -> Result<RaftThreads, StartError> {
        let mut next_context = self.first_request_id;
        let contexts = move || {
            next_context += 1;
            next_context
        };
        let hold_limits = member::HoldLimits {
            proposals: QUEUE_LENGTH_MAX,
            // One election timeout before the request's own timeout, whose error would leave the outcome unknown.
            timeout: REQUEST_TIMEOUT + self.config.election_timeout,
        };
        let (log_reads, log_read_inbox) = channel();
        let reader = LogReader::new(self.disk.clone(), self.paths.wal.clone());
        let read_results = self.raft.clone();
        let driver = RaftDriver {
            log_reads,
            raft: RaftLoop::new(consensus, ReadBatcher::new(Box::new(contexts)), hold_limits),
            transport: transport.clone(),
            inbox,
            failure: Some(self.failure.clone()),
            apply: self.apply.clone(),
            requests: self.requests.clone(),
            state: self.consensus.clone(),
            heartbeat_interval: self.config.heartbeat_interval,
            metrics: self.metrics.clone(),
            views: self.views.clone(),
            wal_dir: self.paths.wal.display().to_string(),
            database_dir: self.paths.snap.display().to_string(),
            pending: PendingWork::default(),
            is_stopping: false,
            uncommitted: UncommittedBatches::default(),
            effects: Vec::new(),
            stamper: Stamper::new(random::seed() as u32),
            revision_log: self.revision_log.clone(),
            applied: 0,
            started: clock::monotonic(),
        };
        let inline = apply.inline(self.apply.clone());
        let (raft, standby) = raft_threads(driver, inline, runtime).map_err(cannot_start_thread)?;
        Ok(RaftThreads {
            standby,
            raft,
            reader,
            log_read_inbox,
            read_results,
            metrics: self.metrics.clone(),
        })
    }

    /// The member, as the services use it.
    pub(super) fn into_member(
        self,
        transport: Transport,
        copy_marker: Arc<CopyMarker>,
        origin: Origin,
        v2_writes: Arc<V2Writes>,
    ) -> LocalMember {
        LocalMember {
            v2_writes,
            identity: self.identity,
            views: self.views,
            consensus: self.consensus,
            requests: self.requests,
            peer_client: Arc::new(transport.client()),
            transport,
            apply: self.apply,
            lessor: self.lessor,
            watches: self.watches,
            tokens: self.tokens,
            limits: self.limits,
            queued_keys: TaskTracker::new(),
            read_pools: ReadPools::default(),
            response_memory: ResponseMemory::new(self.response_bytes),
            failure: self.failure,
            metrics: self.metrics,
            revision_log: self.revision_log,
            space: self.space,
            load_log: LoadLog::open(self.disk.clone(), &self.paths.data),
            settings: tokio::sync::watch::Sender::new(ReloadableSettings::of(self.config)),
            watcher_memory: MemoryBudget::new("watchers", memory::watcher_bytes(), 0),
            request_memory: memory::unfinished_requests(),
            scrub: ScrubState::new(copy_marker, origin),
            stopping: AtomicBool::new(false),
            removed: CancellationToken::new(),
            wal_location: WalLocation {
                disk: self.disk.clone(),
                dir: self.paths.wal,
            },
        }
    }
}
