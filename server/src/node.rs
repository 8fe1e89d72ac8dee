//! A running member: opens its data, starts the threads, and stops them in order.
//!
//! | thread          | owns                                        | sends to        |
//! |-----------------|---------------------------------------------|-----------------|
//! | `raft_thread`   | consensus, the log, the streams to peers    | `apply_thread`  |
//! | `raft-standby`  | consensus, while a write to the log is slow | `apply_thread`  |
//! | `apply_thread`  | the state machine, the published state      | both others     |
//! | `commit_thread` | the writing side of the database file       | `apply_thread`  |
//! | `compaction`    | nothing: reads what a compaction examines   | `apply_thread`  |
//! | `checkpoint`    | nothing: writes a copy of the key index     | `apply_thread`  |
//! | `watch`         | which watcher gets which events             | no thread       |
//! | the runtimes    | one connection or call each, nothing shared | all             |

mod settings;
mod thread_starter;

use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Sender, channel, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use consensus::{ConfState, Node as Consensus, NodeId};
use member::{ApplyLoop, ApplyOptions, CheckpointFile, CopyMarker, DamageMarker, Journal, RaftLoop, ReadBatcher};
use state_machine::StateMachine;
use storage::DAMAGE_ADVICE;
use storage::disk::Disk;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

use self::settings::{kept_files, limits, transport_settings};
use self::thread_starter::{ThreadStarter, cannot_start_thread};
use crate::api::peer_handler::PeerHandler;
use crate::auth::TokenProvider;
use crate::config::Config;
use crate::config::identity::NodeIdentity;
use crate::handle::local_member::{LocalMember, ScrubState, WalLocation};
use crate::peer::Transport;
use crate::revision_log::stamp::Stamper;
use crate::revision_log::{RecoveredPosition, RevisionLog};
use crate::rpc::response_memory::ResponseMemory;
use crate::space::SpaceGuard;
use crate::startup::data_dir::{self, OpenedDataDir, data_paths};
use crate::startup::ext4_fast_commit;
use crate::startup::peer_query::NetworkQuerier;
use crate::startup::start_error::StartError;
use crate::sys::memory_budget::MemoryBudget;
use crate::sys::read_pool::ReadPools;
use crate::sys::{clock, memory, random};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::trace::UncommittedBatches;
use crate::threads::apply_thread::{ApplyChannels, ApplyThread, ApplyThreadInit};
use crate::threads::checkpoints::checkpoints;
use crate::threads::commit_thread::CommitThread;
use crate::threads::compaction_thread::CompactionThread;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::{ApplyInput, RaftInput};
use crate::threads::lessor::{Lessor, LessorConfig};
use crate::threads::log_writer::LogWriter;
use crate::threads::raft_driver::{PendingWork, RaftDriver};
use crate::threads::raft_queue::{RaftSender, raft_queue};
use crate::threads::raft_thread::{raft_runtime, raft_threads};
use crate::threads::requests::{QUEUE_LENGTH_MAX, RequestTracker, first_request_id};
use crate::threads::views::{AppliedState, ConsensusState, Views};
use crate::threads::watch::WatchHub;

/// How long a request may take, in addition to two election timeouts; etcd's value.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A member whose threads are running.
pub(crate) struct Node {
    member: Arc<LocalMember>,
    raft: RaftSender,
    apply: Sender<ApplyInput>,
    threads: Vec<JoinHandle<()>>,
    failures: UnboundedReceiver<NodeFailure>,
    is_new: bool,
    checkpoint_file: CheckpointFile,
    damage_marker: DamageMarker,
    /// Set once a thread or a read has failed because of the data or the disk.
    is_damaged: bool,
}

impl Node {
    /// Opens the data directory and starts the threads.
    pub(crate) fn start(config: &Config, disk: &Arc<dyn Disk>, metrics: Arc<Metrics>) -> Result<Node, StartError> {
        let querier = NetworkQuerier::new(config.peer_tls.clone())
            .map_err(|source| StartError::Setting(format!("cannot create the client for other members: {source}")))?;
        let opened = data_dir::open(config, disk, &querier)?;
        let paths = data_paths(config);
        ext4_fast_commit::warn_if_affected(&paths);
        let OpenedDataDir {
            identity,
            store,
            mut machine,
            checkpoint,
            log,
            initial,
            remotes,
            has_v2_requests,
            is_new,
        } = opened;

        // 1. The I/O-free cores.
        let snapshot_index = initial.snapshot.index.0;
        let recovered = RecoveredPosition {
            applied_index: machine.applied().index,
            revision: machine.view().revision().0,
            last_index: snapshot_index + initial.entries.len() as u64,
        };
        let (consensus, configuration) = start_consensus(config, &identity, initial, &machine)?;
        let views = Arc::new(Views::new(AppliedState::from_machine(&mut machine)));
        let state = Arc::new(ConsensusState::default());

        let member_dir = paths.data.join("member");
        let revision_log = Arc::new(RevisionLog::open(disk, &member_dir, recovered));

        // 2. The channels between the threads.
        let (raft, raft_inbox) = raft_queue(QUEUE_LENGTH_MAX);
        let (apply, apply_inbox) = channel();
        let (jobs, jobs_inbox) = sync_channel(1);
        let (outcomes, outcomes_inbox) = channel();
        let (compaction_steps, steps) = sync_channel(1);
        let (scan_results, compaction_results) = channel();
        let (failure, failures) = unbounded_channel();
        let starter = ThreadStarter {
            failures: failure.clone(),
            apply: apply.clone(),
        };
        let started = u64::try_from(clock::since_unix_epoch().as_millis()).unwrap_or_default();
        let limits = limits(config);
        let space = Arc::new(SpaceGuard::new(
            limits.quota.filter(|_| config.quota_guard),
            &config.prefix_budgets,
        ));
        let requests = Arc::new(RequestTracker::new(
            raft.clone(),
            first_request_id(identity.member.0, started),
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
            state.clone(),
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

        let peer_handler = Arc::new(PeerHandler {
            raft: raft.clone(),
            failure: failure.clone(),
            views: views.clone(),
            member: OnceLock::new(),
        });
        let runtime = raft_runtime().map_err(cannot_start_thread)?;
        let settings = transport_settings(config, identity, disk, &metrics);
        let (control, streams) = (Handle::current(), runtime.handle().clone());
        let transport = Transport::start(settings, peer_handler.clone(), control, streams);
        let members = machine.members();
        for other in members.iter().filter(|other| other.id != identity.member) {
            transport.add_peer(NodeId(other.id.0), &other.peer_urls);
        }
        for other in &remotes {
            transport.add_remote(NodeId(other.id.0), &other.peer_urls);
        }

        // 3. The threads.
        let copy_marker = Arc::new(CopyMarker::in_dir(disk.clone(), &paths.data));
        let checkpoint_file = CheckpointFile::in_dir(disk, &paths.data);
        let (checkpoints, checkpoint_thread) = checkpoints(checkpoint_file.clone(), checkpoint, apply.clone());
        let commit_thread = CommitThread {
            store,
            checkpoint_file: checkpoint_file.clone(),
            jobs: jobs_inbox,
            outcomes,
            apply: apply.clone(),
            consensus: state.clone(),
            metrics: metrics.clone(),
            revision_log: revision_log.clone(),
        };
        let compaction_step = usize::try_from(config.compaction_batch_limit.get()).unwrap_or(usize::MAX);
        let compaction_thread = CompactionThread {
            limit: compaction_step,
            steps,
            results: scan_results,
            apply: apply.clone(),
        };
        let channels = ApplyChannels {
            transport: transport.clone(),
            failure: failure.clone(),
            inbox: apply_inbox,
            raft: raft.clone(),
            jobs,
            outcomes: outcomes_inbox,
            compaction_steps,
            compaction_results,
            checkpoints,
            requests: requests.clone(),
            views: views.clone(),
            consensus: state.clone(),
            lessor: lessor.clone(),
            watches: watches.clone(),
            space: space.clone(),
            copy_marker: copy_marker.clone(),
            tokens: tokens.clone(),
            metrics: metrics.clone(),
            revision_log: revision_log.clone(),
        };
        let options = ApplyOptions {
            commit_interval: config.backend_batch_interval,
            commit_operations: config.backend_batch_limit.get(),
            snapshot_count: config.snapshot_count.get(),
            compaction_step,
            compaction_pause: config.compaction_sleep_interval,
        };
        let applied = member::ApplyStartState {
            machine,
            settings: data_dir::settings(config),
            configuration,
            snapshot_index,
            has_v2_requests,
        };
        let init = ApplyThreadInit {
            id: identity.member,
            apply_loop: ApplyLoop::new(applied, options),
            snapshot_dir: data_paths(config).snap,
            defrag_pace: config.defrag_pace,
            slow_apply: config.warning_apply_duration,
        };
        let apply_thread = ApplyThread::new(init, channels);
        let mut next_context = first_request_id(identity.member.0, started);
        let contexts = move || {
            next_context += 1;
            next_context
        };
        let (log_reads, log_read_inbox) = std::sync::mpsc::channel();
        let (reader, read_results) = (member::LogReader::new(disk.clone(), paths.wal.clone()), raft.clone());
        let driver = RaftDriver {
            log_reads,
            raft: RaftLoop::new(consensus, ReadBatcher::new(Box::new(contexts)), QUEUE_LENGTH_MAX),
            transport: transport.clone(),
            inbox: raft_inbox,
            failure: Some(failure.clone()),
            apply: apply.clone(),
            requests: requests.clone(),
            state: state.clone(),
            heartbeat_interval: config.heartbeat_interval,
            metrics: metrics.clone(),
            views: views.clone(),
            wal_dir: paths.wal.display().to_string(),
            database_dir: paths.snap.display().to_string(),
            pending: PendingWork::default(),
            is_stopping: false,
            uncommitted: UncommittedBatches::default(),
            effects: Vec::new(),
            stamper: Stamper::new(random::seed() as u32),
            revision_log: revision_log.clone(),
            applied: 0,
            started: clock::monotonic(),
        };
        let (raft_thread, standby_thread) = raft_threads(driver, runtime).map_err(cannot_start_thread)?;
        let writer = LogWriter::new(Journal::new(log, kept_files(config, disk)), metrics.clone());
        let threads = vec![
            starter.spawn("raft", move || Ok(raft_thread.run(writer)?))?,
            starter.spawn("raft-standby", move || {
                standby_thread.run();
                Ok(())
            })?,
            starter.spawn("log-reader", move || {
                crate::threads::log_reader::run(reader, &log_read_inbox, &read_results);
                Ok(())
            })?,
            starter.spawn("apply", move || Ok(apply_thread.run()?))?,
            starter.spawn("commit", move || {
                commit_thread.run();
                Ok(())
            })?,
            starter.spawn("compaction", move || {
                compaction_thread.run();
                Ok(())
            })?,
            starter.spawn("checkpoint", move || {
                checkpoint_thread.run();
                Ok(())
            })?,
            starter.spawn("watch", {
                let watches = watches.clone();
                move || {
                    watches.run();
                    Ok(())
                }
            })?,
        ];
        let member = LocalMember {
            identity,
            views,
            consensus: state,
            requests,
            peer_client: Arc::new(transport.client()),
            transport,
            apply: apply.clone(),
            lessor,
            watches,
            tokens,
            limits,
            queued_keys: TaskTracker::new(),
            read_pools: ReadPools::default(),
            response_memory: ResponseMemory::new(response_bytes),
            failure,
            metrics,
            revision_log,
            space,
            watcher_memory: MemoryBudget::new("watchers", memory::watcher_bytes()),
            scrub: ScrubState::new(copy_marker),
            stopping: AtomicBool::new(false),
            wal_location: WalLocation {
                disk: disk.clone(),
                dir: paths.wal,
            },
        };
        let member = Arc::new(member);
        let _ = peer_handler.member.set(Arc::downgrade(&member));
        Ok(Node {
            member,
            raft,
            apply,
            threads,
            failures,
            is_new,
            checkpoint_file,
            damage_marker: DamageMarker::in_dir(&paths.data),
            is_damaged: false,
        })
    }

    /// The member, as the services use it.
    pub(crate) fn member(&self) -> &Arc<LocalMember> {
        &self.member
    }

    /// Whether this start has created the data directory.
    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    /// Waits until a thread fails.
    pub(crate) async fn failure(&mut self) -> NodeFailure {
        match self.failures.recv().await {
            Some(failure) => {
                self.is_damaged |= failure.is_of_data();
                if let Some(damage) = failure.silent_damage()
                    && let Err(error) = self.damage_marker.write(&*self.member.wal_location.disk, &damage)
                {
                    tracing::error!(%error, "cannot mark the data as damaged; do not start this member again");
                }
                failure
            }
            None => std::future::pending().await,
        }
    }

    /// Stops the threads: accepts no more proposals, applies everything committed, and makes it durable.
    pub(crate) fn stop(self) -> Result<(), NodeFailure> {
        let Node {
            raft,
            apply,
            threads,
            mut failures,
            member,
            checkpoint_file,
            is_damaged,
            ..
        } = self;
        let mut threads = threads.into_iter();
        // If a thread has failed, its channels are closed. Channel errors are ignored, because the thread's failure is
        // returned below.
        let (waiting, truncated) = oneshot::channel();
        let _ = apply.send(ApplyInput::TruncateLog(waiting));
        let _ = truncated.blocking_recv();
        raft.send(RaftInput::Stop);
        if let Some(raft_thread) = threads.next() {
            let _ = raft_thread.join();
        }
        let _ = apply.send(ApplyInput::Stop);
        member.watches.stop();
        drop((apply, raft));
        for thread in threads {
            let _ = thread.join();
        }
        member.requests.stop();
        let failure = failures.try_recv().ok();
        if is_damaged || failure.as_ref().is_some_and(NodeFailure::is_of_data) {
            // The next start then reads the whole database, and refuses it if it is damaged.
            checkpoint_file.discard();
        }
        failure.map_or(Ok(()), Err)
    }
}

fn start_consensus(
    config: &Config,
    identity: &NodeIdentity,
    initial: consensus::InitialState,
    machine: &StateMachine,
) -> Result<(Consensus, ConfState), StartError> {
    let ticks = config.election_timeout.as_millis() / config.heartbeat_interval.as_millis().max(1);
    let options = consensus::Options {
        id: identity.node(),
        election_ticks: usize::try_from(ticks).unwrap_or(10).max(2),
        heartbeat_ticks: 1,
        commit_with_entries: true,
        seed: random::seed(),
        applied: consensus::Index(0),
        limits: consensus::Limits {
            log_bytes_for_snapshot: memory::snapshot_log_bytes(),
            ..consensus::Limits::DEFAULT
        },
    };
    member::start_consensus(options, initial, machine).map_err(|error| {
        let what = format!("its log is inconsistent: {error}; {DAMAGE_ADVICE}");
        StartError::refused(&data_paths(config).wal, what)
    })
}
