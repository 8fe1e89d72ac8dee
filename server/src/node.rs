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
mod wiring;

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;

use consensus::{ConfState, Node as Consensus, NodeId};
use member::{ApplyStartState, CheckpointFile, CopyMarker, Journal, Marker, Origin};
use state_machine::StateMachine;
use storage::DAMAGE_ADVICE;
use storage::disk::Disk;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;

use self::settings::kept_files;
use self::thread_starter::cannot_start_thread;
use self::wiring::Wiring;
use crate::config::Config;
use crate::config::identity::NodeIdentity;
use crate::handle::local_member::LocalMember;
use crate::revision_log::RecoveredPosition;
use crate::startup::data_dir::{self, OpenedDataDir, data_paths};
use crate::startup::ext4_fast_commit;
use crate::startup::peer_query::NetworkQuerier;
use crate::startup::start_error::StartError;
use crate::sys::{memory, random};
use crate::tasks::last_reclaim;
use crate::telemetry::metrics::Metrics;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::{ApplyInput, RaftInput};
use crate::threads::log_writer::LogWriter;
use crate::threads::raft_queue::RaftSender;
use crate::threads::raft_thread::raft_runtime;
use crate::threads::v2_writes::V2Writes;

/// A member whose threads are running.
pub(crate) struct Node {
    member: Arc<LocalMember>,
    raft: RaftSender,
    apply: Sender<ApplyInput>,
    threads: Vec<JoinHandle<()>>,
    failures: UnboundedReceiver<NodeFailure>,
    is_new: bool,
    checkpoint_file: CheckpointFile,
    damage_marker: Marker,
    divergence_marker: Marker,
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
        let origin = Origin::open(disk.clone(), &paths, &opened.initial, &opened.machine.view())?;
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

        // 2. The channels and the shared state.
        let (wiring, inboxes) = Wiring::new(config, disk, identity, &mut machine, recovered, metrics)?;
        let starter = wiring.thread_starter();

        // 3. The connections to the other members.
        let is_forced = config.force_new_cluster && !is_new;
        let peer_handler = wiring.peer_handler(is_forced.then_some(recovered.last_index));
        let runtime = raft_runtime().map_err(cannot_start_thread)?;
        let transport = wiring.start_transport(peer_handler.clone(), &origin, &runtime);
        let members = machine.members();
        for other in members.iter().filter(|other| other.id != identity.member) {
            transport.add_peer(NodeId(other.id.0), &other.peer_urls);
        }
        for other in &remotes {
            transport.add_remote(NodeId(other.id.0), &other.peer_urls);
        }

        // 4. The threads.
        let copy_marker = Arc::new(CopyMarker::in_dir(disk.clone(), &paths.data));
        let applied = ApplyStartState {
            machine,
            settings: data_dir::settings(config),
            configuration,
            snapshot_index,
            has_v2_requests,
        };
        let apply_threads = wiring.apply_threads(applied, store, checkpoint, inboxes.apply, &transport, &copy_marker);
        let raft_threads = wiring.raft_threads(consensus, inboxes.raft, &transport, &apply_threads.apply, runtime)?;
        let has_served = members
            .get(identity.member)
            .is_some_and(|own| !own.client_urls.is_empty());
        let may_be_joining = !remotes.is_empty() || !(is_new || has_served);
        let v2_writes = Arc::new(V2Writes::open(config, disk.clone(), may_be_joining)?);
        let writer = LogWriter::new(
            Journal::new(log, kept_files(config, disk)),
            v2_writes.clone(),
            wiring.metrics.clone(),
        );
        let threads = starter.spawn_all(apply_threads, raft_threads, writer, wiring.watches.clone())?;

        // 5. The member that the services use.
        let (raft, apply) = (wiring.raft.clone(), wiring.apply.clone());
        let checkpoint_file = wiring.checkpoint_file.clone();
        let member = Arc::new(wiring.into_member(transport, copy_marker, origin, v2_writes));
        last_reclaim::load(&member, &paths.data);
        let _ = peer_handler.member.set(Arc::downgrade(&member));
        Ok(Node {
            member,
            raft,
            apply,
            threads,
            failures: inboxes.failures,
            is_new,
            checkpoint_file,
            damage_marker: Marker::damaged(&paths.data),
            divergence_marker: Marker::diverged(&paths.data),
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
            Some(mut failure) => {
                if self.member.scrub.origin.is_unconfirmed_restore() {
                    failure = failure.after_restore();
                }
                self.is_damaged |= failure.is_of_data();
                if let Some(damage) = failure.silent_damage()
                    && let Err(error) = self.damage_marker.write(&*self.member.wal_location.disk, &damage)
                {
                    tracing::error!(%error, "cannot mark the data as damaged; do not start this member again");
                }
                if let NodeFailure::Diverged(conflict) = &failure
                    && let Err(error) = self.divergence_marker.write(&*self.member.wal_location.disk, conflict)
                {
                    tracing::error!(%error, "cannot mark the data as diverged; do not start this member again");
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
