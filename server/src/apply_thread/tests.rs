//! Tests the apply thread with stubs for the other threads, on a simulated disk.

use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};

use storage::disk::Disk;
use storage::disk::simulated::SimulatedDisk;
use tokio::runtime::Runtime;

use bytes::Bytes;
use consensus::{ConfState, SnapshotMark};
use state_machine::{Position, StateMachine};

use super::*;
use crate::auth::TokenSetting;
use crate::bootstrap::tests::{Fake, config};
use crate::chronicle::{Chronicle, Recovered};
use crate::commit_thread::CommitThread;
use crate::data_dir::{self, Opened, paths_of};
use crate::lessor::LessorPace;
use crate::peer;
use crate::peer_handler::PeerHandler;
use crate::raft_queue::{RaftReceiver, raft_queue};

/// An apply thread that has not run yet, and its dependencies.
struct Rig {
    thread: ApplyThread,
    commit: std::thread::JoinHandle<()>,
    inbox: Sender<ApplyInput>,
    raft: RaftReceiver,
    /// The entries at the start of the log: the members.
    entries: Vec<Entry>,
    tokens: Arc<Tokens>,
    consensus: Arc<ConsensusState>,
    _runtime: Runtime,
}

fn open(disk: &SimulatedDisk) -> Opened {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    data_dir::open(&config(&[]), &disk, &Fake::silent()).unwrap()
}

impl Rig {
    fn new(disk: &SimulatedDisk) -> Rig {
        let config = config(&[]);
        let Opened {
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
        let views = Arc::new(Views::new(State::of(&mut machine)));
        let runtime = Runtime::new().unwrap();
        let settings = peer::Settings {
            id: identity.node(),
            cluster: identity.cluster.0,
            peer_urls: Vec::new(),
            tls: None,
            dial_timeout: Duration::from_secs(1),
            local_address: None,
            snapshot_patience: Duration::from_secs(60),
            snapshot_folder: paths_of(&config).snap,
            disk: Arc::new(disk.clone()),
            metrics: metrics.clone(),
        };
        let channels = PeerHandler {
            raft: raft.clone(),
            failure: failure.clone(),
            views: views.clone(),
            member: OnceLock::new(),
        };
        let transport = Transport::start(settings, Arc::new(channels), runtime.handle().clone());
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let chronicle = Arc::new(Chronicle::open(
            &shared,
            &paths_of(&config).data,
            Recovered::default(),
        ));
        let commit_thread = CommitThread {
            store,
            jobs: jobs_inbox,
            outcomes,
            apply: inbox.clone(),
            metrics: metrics.clone(),
            chronicle: chronicle.clone(),
        };
        let lessor_pace = LessorPace {
            election_timeout: config.election_timeout,
            retry: Duration::from_secs(1),
            checkpoints: false,
        };
        let tokens = TokenSetting::Simple(Duration::from_secs(300));
        let tokens = Arc::new(Tokens::new(&tokens).unwrap());
        let consensus = Arc::<ConsensusState>::default();
        let channels = Channels {
            transport,
            failure,
            inbox: thread_inbox,
            raft: raft.clone(),
            jobs,
            outcomes: outcomes_inbox,
            // Nothing is compacted.
            compaction_steps: sync_channel(1).0,
            compaction_found: channel().1,
            requests: Arc::new(Requests::new(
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
            watches: Arc::new(Watches::new(
                machine.view().revision(),
                watchers::Limits::default(),
                metrics.clone(),
            )),
            tokens: tokens.clone(),
            metrics,
            chronicle,
        };
        let pace = member::Pace {
            commit_interval: config.backend_batch_interval,
            commit_operations: config.backend_batch_limit.get(),
            snapshot_count: config.snapshot_count.get(),
            compaction_step: 500,
            compaction_pause: Duration::from_millis(2),
        };
        let found = member::Beginning {
            machine,
            settings: data_dir::settings(&config),
            configuration: initial.snapshot.conf_state,
            snapshot_index: initial.snapshot.index.0,
            has_old_requests: false,
        };
        let beginning = Beginning {
            id: identity.member,
            applying: ApplyLoop::new(found, pace),
            snapshot_folder: paths_of(&config).snap,
            space_return: config.space_return,
            slow_apply: config.warning_apply_duration,
        };
        Rig {
            thread: ApplyThread::new(beginning, channels),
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

/// A stopping member ends consensus first. If that happens before consensus reports the members after an entry,
/// later entries must not become durable: the next start would take the old members for the new ones.
#[test]
fn a_change_of_the_members_is_not_committed_without_the_members_after_it() {
    let disk = SimulatedDisk::new();
    drop(open(&disk));
    let rig = Rig::new(&disk);
    assert_eq!(rig.entries.len(), 3);
    drop(rig.raft);
    let committed = CommittedEntries {
        entries: rig.entries,
        at: clock::monotonic(),
        logged: Vec::new(),
    };
    rig.inbox.send(ApplyInput::Entries(committed)).unwrap();
    rig.inbox.send(ApplyInput::Stop).unwrap();
    rig.thread.run().unwrap();
    rig.commit.join().unwrap();
    assert_eq!(open(&disk).machine.applied().index, 0);
}

/// The skipped entries may have revoked the tokens: a password was changed, or a user deleted.
#[test]
fn tokens_do_not_count_any_more_when_a_leaders_state_is_taken_over() {
    const INDEX: u64 = 50;
    let disk = SimulatedDisk::new();
    drop(open(&disk));
    let mut rig = Rig::new(&disk);
    let name = member::received_name(wal::Index(INDEX));
    let received = paths_of(&config(&[])).snap.join(name);
    let mut store = storage::Store::create(Arc::new(disk.clone()), &received).unwrap();
    let mut machine =
        StateMachine::open(store.committed().clone(), data_dir::settings(&config(&[]))).unwrap();
    let position = Position {
        index: INDEX,
        term: 2,
    };
    machine.set_applied(position).unwrap();
    store.commit(machine.take_batch()).unwrap();
    drop(store);

    let token = "VfvOfLvVBYRDXaQS.7";
    rig.tokens.follow(vec![AuthChange::TokenGiven {
        user: "u".to_owned(),
        token: token.to_owned(),
    }]);
    let auth = machine.auth();
    assert!(rig.tokens.identity(token, &auth).is_ok());
    let mark = SnapshotMark {
        index: consensus::Index(INDEX),
        term: consensus::Term(2),
        conf_state: ConfState::default(),
    };
    let data = Bytes::new();
    let received = SnapshotReceived { mark, data };
    rig.inbox.send(ApplyInput::Install(received)).unwrap();
    rig.inbox.send(ApplyInput::Stop).unwrap();
    rig.thread.run().unwrap();
    rig.commit.join().unwrap();
    assert!(rig.tokens.identity(token, &auth).is_err());
    let told = rig.raft.try_recv().unwrap();
    assert!(matches!(told, RaftInput::Installed(index) if index.0 == INDEX));
    // `raft_thread` reads it from here: entries after the state may be applied before it takes that input.
    assert_eq!(rig.consensus.applied(), INDEX);
}
