//! Tests the apply thread with stubs for the other threads, on a simulated disk.

use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};

use storage::disk::Disk;
use storage::disk::simulated::SimulatedDisk;
use tokio::runtime::Runtime;

use bytes::Bytes;
use consensus::{ConfState, SnapshotMark};
use state_machine::{LogPosition, StateMachine};

use super::*;
use crate::api::peer_handler::PeerHandler;
use crate::auth::TokenSetting;
use crate::peer;
use crate::revision_log::{RecoveredPosition, RevisionLog};
use crate::startup::bootstrap::tests::{FakeQuerier, config};
use crate::startup::data_dir::{self, OpenedDataDir, data_paths};
use crate::threads::commit_thread::CommitThread;
use crate::threads::lessor::LessorConfig;
use crate::threads::raft_queue::{RaftReceiver, raft_queue};

/// An apply thread that has not run yet, and its dependencies.
struct Fixture {
    thread: ApplyThread,
    commit: std::thread::JoinHandle<()>,
    inbox: Sender<ApplyInput>,
    raft: RaftReceiver,
    /// The entries at the start of the log, which add the initial members.
    entries: Vec<Entry>,
    tokens: Arc<TokenProvider>,
    consensus: Arc<ConsensusState>,
    _runtime: Runtime,
}

fn open(disk: &SimulatedDisk) -> OpenedDataDir {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    data_dir::open(&config(&[]), &disk, &FakeQuerier::unresponsive()).unwrap()
}

impl Fixture {
    fn new(disk: &SimulatedDisk) -> Fixture {
        let config = config(&[]);
        let OpenedDataDir {
            identity,
            store,
            mut machine,
            initial,
            ..
        } = open(disk);
        let (raft, raft_inbox) = raft_queue(100);
        let (inbox, thread_inbox) = channel();
        let (jobs, jobs_inbox) = sync_channel(1);
        let (outcomes, outcomes_inbox) = channel();
        let (failure, _) = tokio::sync::mpsc::unbounded_channel();
        let metrics = Arc::new(Metrics::new());
        let views = Arc::new(Views::new(AppliedState::from_machine(&mut machine)));
        let runtime = Runtime::new().unwrap();
        let settings = peer::TransportSettings {
            origin: None,
            id: identity.node(),
            cluster: identity.cluster.0,
            peer_urls: Vec::new(),
            tls: None,
            dial_timeout: Duration::from_secs(1),
            local_address: None,
            snapshot_timeout: Duration::from_secs(60),
            verifies_checksums: true,
            snapshot_dir: data_paths(&config).snap,
            disk: Arc::new(disk.clone()),
            metrics: metrics.clone(),
        };
        let channels = PeerHandler {
            raft: raft.clone(),
            failure: failure.clone(),
            views: views.clone(),
            member: OnceLock::new(),
            forced_index: None,
        };
        let handle = || runtime.handle().clone();
        let transport = Transport::start(settings, Arc::new(channels), handle(), handle());
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let revision_log = Arc::new(RevisionLog::open(
            &shared,
            &data_paths(&config).data,
            RecoveredPosition::default(),
        ));
        let consensus = Arc::<ConsensusState>::default();
        // These tests have no log, so no commit waits for it.
        consensus.durable.advance(::consensus::Index(u64::MAX));
        let checkpoint_file = member::CheckpointFile::in_dir(&shared, &data_paths(&config).data);
        let (checkpoints, _) = crate::threads::checkpoints::checkpoints(checkpoint_file.clone(), None, inbox.clone());
        let commit_thread = CommitThread {
            checkpoint_file,
            consensus: consensus.clone(),
            store,
            jobs: jobs_inbox,
            outcomes,
            apply: inbox.clone(),
            metrics: metrics.clone(),
            revision_log: revision_log.clone(),
        };
        let lessor_pace = LessorConfig {
            election_timeout: config.election_timeout,
            retry: Duration::from_secs(1),
            checkpoints: false,
        };
        let tokens = TokenSetting::Simple(Duration::from_secs(300));
        let tokens = Arc::new(TokenProvider::new(&tokens).unwrap());
        let channels = ApplyChannels {
            transport,
            failure,
            raft: raft.clone(),
            jobs,
            outcomes: outcomes_inbox,
            // These tests never compact, so the compaction channels are not connected.
            compaction_steps: sync_channel(1).0,
            compaction_results: channel().1,
            checkpoints,
            copy_marker: Arc::new(member::CopyMarker::in_dir(shared.clone(), &data_paths(&config).data)),
            requests: Arc::new(RequestTracker::new(
                raft,
                1,
                Duration::from_secs(1),
                1000,
                metrics.clone(),
            )),
            views,
            consensus: consensus.clone(),
            lessor: Arc::new(Lessor::new(
                machine.leases(),
                lessor_pace,
                identity.node(),
                Arc::default(),
                metrics.clone(),
            )),
            watches: Arc::new(WatchHub::new(
                machine.view().revision(),
                watchers::Limits::default(),
                metrics.clone(),
            )),
            space: Arc::new(SpaceGuard::new(&[])),
            tokens: tokens.clone(),
            metrics,
            revision_log,
        };
        let pace = member::ApplyOptions {
            commit_interval: config.backend_batch_interval,
            commit_operations: config.backend_batch_limit.get(),
            snapshot_count: config.snapshot_count.get(),
            compaction_step: 500,
            compaction_pause: Duration::from_millis(2),
        };
        let recovered = member::ApplyStartState {
            machine,
            settings: data_dir::settings(&config),
            configuration: initial.snapshot.conf_state,
            snapshot_index: initial.snapshot.index.0,
            has_v2_requests: false,
        };
        let init = ApplyThreadInit {
            id: identity.member,
            apply_loop: ApplyLoop::new(recovered, pace),
            snapshot_dir: data_paths(&config).snap,
            defrag_pace: config.defrag_pace,
            slow_apply: config.warning_apply_duration,
        };
        Fixture {
            thread: ApplyThread::new(Applier::new(init, channels), thread_inbox),
            commit: std::thread::spawn(move || commit_thread.run()),
            inbox,
            raft: raft_inbox,
            entries: initial.entries,
            tokens,
            consensus,
            _runtime: runtime,
        }
    }
}

/// A stopping member stops consensus first. If consensus has not yet reported the configuration that results from an
/// entry, later entries must not become durable: the next start would treat the old membership as current.
#[test]
fn conf_change_is_not_persisted_if_raft_stops_before_reporting_the_conf_state() {
    let disk = SimulatedDisk::new();
    drop(open(&disk));
    let fixture = Fixture::new(&disk);
    assert_eq!(fixture.entries.len(), 3);
    drop(fixture.raft);
    let committed = CommittedEntries {
        entries: fixture.entries,
        at: clock::monotonic(),
        logged: Vec::new(),
    };
    fixture.inbox.send(ApplyInput::Entries(committed)).unwrap();
    fixture.inbox.send(ApplyInput::Stop).unwrap();
    fixture.thread.run().unwrap();
    fixture.commit.join().unwrap();
    assert_eq!(open(&disk).machine.applied().index, 0);
}

/// The entries that a snapshot skips may have revoked tokens, by changing a password or deleting a user. So installing
/// a snapshot must invalidate all tokens.
#[test]
fn snapshot_install_invalidates_tokens() {
    const INDEX: u64 = 50;
    let disk = SimulatedDisk::new();
    drop(open(&disk));
    let mut fixture = Fixture::new(&disk);
    let name = member::snapshot_db_name(consensus::Index(INDEX));
    let received = data_paths(&config(&[])).snap.join(name);
    let mut store = storage::Store::create(Arc::new(disk.clone()), &received).unwrap();
    let mut machine = StateMachine::open(store.committed().clone(), data_dir::settings(&config(&[]))).unwrap();
    let position = LogPosition { index: INDEX, term: 2 };
    machine.set_applied(position).unwrap();
    store.commit(machine.take_batch()).unwrap();
    drop(store);

    let token = "VfvOfLvVBYRDXaQS.7";
    fixture.tokens.apply_changes(vec![AuthChange::TokenIssued {
        user: "u".to_owned(),
        token: token.to_owned(),
    }]);
    let auth = machine.auth();
    assert!(fixture.tokens.identity(token, &auth).is_ok());
    let mark = SnapshotMark {
        index: consensus::Index(INDEX),
        term: consensus::Term(2),
        conf_state: ConfState::default(),
    };
    let data = Bytes::new();
    let received = SnapshotReceived {
        mark,
        data,
        sender: None,
    };
    fixture.inbox.send(ApplyInput::Install(received)).unwrap();
    fixture.inbox.send(ApplyInput::Stop).unwrap();
    fixture.thread.run().unwrap();
    fixture.commit.join().unwrap();
    assert!(fixture.tokens.identity(token, &auth).is_err());
    let input = fixture.raft.try_recv().unwrap();
    assert!(matches!(input, RaftInput::Installed(index) if index.0 == INDEX));
    // `raft_thread` reads the applied index from the shared consensus state, because entries after the snapshot may be
    // applied before that thread handles `Installed`.
    assert_eq!(fixture.consensus.applied(), INDEX);
}
