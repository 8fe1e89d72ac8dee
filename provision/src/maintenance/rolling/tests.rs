//! Table-driven tests of the safety gate, and tests of the rolling operations: on an in-memory cluster with a failure
//! injected at each step, and on three real members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::*;
use crate::client::{Alarm, ClusterView, LockError, MemberStatus, MemberView, PeerMember, SlowDisk};
use crate::client::{LockLoss, ReachError};
use crate::command::Failure;
use crate::config::{ByteSize, ClusterId, MemberId};
use crate::exit_code::Exit;
use crate::maintenance::defrag_policy::DefragDecision;

fn member(id: u64, size_mib: u64) -> MemberView {
    MemberView {
        listed: PeerMember {
            id: MemberId(id),
            name: format!("n{id}"),
            ..PeerMember::default()
        },
        address: None,
        read_error: None,
        slow_disk: None,
        status: Ok(MemberStatus {
            version: "3.5.30".to_owned(),
            cluster_id: ClusterId(9),
            member_id: MemberId(id),
            revision: 3,
            size: ByteSize::from_mib(size_mib),
            in_use: ByteSize::from_mib(10),
            quota: None,
            leader_id: Some(MemberId(1)),
            is_learner: false,
            term: 2,
            applied_index: 10_000,
            errors: Vec::new(),
        }),
    }
}

/// Three members; member 1 is the leader.
fn three() -> ClusterView {
    ClusterView {
        cluster_id: ClusterId(9),
        local_id: MemberId(2),
        members: vec![member(1, 100), member(2, 300), member(3, 200)],
        alarms: Vec::new(),
    }
}

fn status(view: &mut ClusterView, index: usize) -> &mut MemberStatus {
    view.members[index].status.as_mut().expect("a status")
}

#[test]
fn safety_gate_reports_every_reason_not_to_take_a_member_offline() {
    #[track_caller]
    fn check(expected: &[&str], change: impl FnOnce(&mut ClusterView)) {
        let mut view = three();
        change(&mut view);
        let blockers = find_blockers(&view, GateStep::TakeOffline { member: MemberId(2) });
        assert_eq!(blockers.len(), expected.len(), "{blockers:?}");
        for (blockers, expected) in blockers.iter().zip(expected) {
            assert!(blockers.contains(expected), "{blockers:?}");
        }
    }
    check(&[], |_| {});
    check(
        &[
            "n3 is unavailable (it has not started yet)",
            "1 of 3 members would be left",
        ],
        |view| {
            view.members[2].status = Err(ReachError::NotStarted.into());
        },
    );
    check(&["n2 is unavailable"], |view| {
        view.members[1].status = Err(ReachError::NotStarted.into());
    });
    let slow = |unsynced_bytes| Some(SlowDisk { unsynced_bytes });
    check(&["the slow disk of n3"], |view| {
        view.members[2].slow_disk = slow(100);
    });
    check(&[], |view| view.members[2].slow_disk = slow(0));
    check(&[], |view| {
        view.members[1].slow_disk = slow(100);
        view.members[2].slow_disk = slow(100);
    });
    check(&[], |view| {
        view.members.extend([member(4, 100), member(5, 100)]);
        view.members[2].slow_disk = slow(100);
    });
    check(&["n3 has no leader"], |view| {
        status(view, 2).leader_id = None;
    });
    check(&["n3 follows another leader"], |view| {
        status(view, 2).leader_id = Some(MemberId(2));
    });
    check(&["n2 is in another term"], |view| status(view, 1).term = 3);
    check(&["the leader 7 is not in the list"], |view| {
        for index in 0..3 {
            status(view, index).leader_id = Some(MemberId(7));
        }
    });
    check(&["n3 is 5001 entries behind"], |view| {
        status(view, 2).applied_index = 4999;
    });
    check(&[], |view| status(view, 2).applied_index = 5000);
    check(&["CORRUPT"], |view| view.alarms = vec![(MemberId(3), Alarm::Corrupt)]);
    check(&[], |view| view.alarms = vec![(MemberId(3), Alarm::NoSpace)]);
    check(&["n3 is a learner", "1 of 2 members would be left"], |view| {
        view.members[2].listed.is_learner = true;
    });
    check(&["n1 does not serve reads"], |view| {
        view.members[0].read_error = Some("timed out".to_owned());
    });
    // With one of two members left there is no quorum. A single-member cluster passes the gate, because the length of
    // its pause is judged separately.
    check(&["1 of 2 members would be left, but 2 are needed"], |view| {
        view.members.truncate(2);
    });
    check(&[], |view| {
        view.members.truncate(1);
        view.local_id = MemberId(1);
    });
    let mut two = three();
    two.members.truncate(2);
    assert!(find_blockers(&two, GateStep::TakeOfflineUnchecked).is_empty());
    assert!(find_blockers(&two, GateStep::HealthCheck).is_empty());
}

fn run_decision() -> DefragDecision {
    DefragDecision::Run {
        why: String::new(),
        forecast: Duration::ZERO,
    }
}

fn skip_decision() -> DefragDecision {
    DefragDecision::Skip { why: String::new() }
}

fn defer_decision() -> DefragDecision {
    DefragDecision::Defer {
        why: "no room".to_owned(),
    }
}

#[test]
fn defrag_orders_followers_by_size_and_leader_last() {
    #[track_caller]
    fn check(expected: DefragStep, decisions: [DefragDecision; 3], done: &[u64]) {
        let decisions: BTreeMap<MemberId, DefragDecision> = (1..).map(MemberId).zip(decisions).collect();
        let done: BTreeSet<MemberId> = done.iter().copied().map(MemberId).collect();
        assert_eq!(next_step(&three(), &decisions, &done), expected);
    }
    let all = || [run_decision(), run_decision(), run_decision()];
    check(DefragStep::Defragment { member: MemberId(3) }, all(), &[]);
    check(DefragStep::Defragment { member: MemberId(2) }, all(), &[3]);
    check(DefragStep::MoveLeader { to: MemberId(3) }, all(), &[2, 3]);
    check(DefragStep::Finished, all(), &[1, 2, 3]);
    // A member that needs no defragmentation may become the leader. A deferred member may not, because it would have to
    // transfer leadership again for its own turn.
    check(
        DefragStep::MoveLeader { to: MemberId(2) },
        [run_decision(), skip_decision(), defer_decision()],
        &[],
    );
    check(
        DefragStep::Defragment { member: MemberId(1) },
        [run_decision(), defer_decision(), defer_decision()],
        &[],
    );
    check(
        DefragStep::Finished,
        [skip_decision(), skip_decision(), defer_decision()],
        &[],
    );
}

/// A cluster in memory: a fragmented member shrinks, leadership moves, and selected calls fail.
struct FakeCluster {
    view: ClusterView,
    calls: Vec<String>,
    /// Which of the state-changing calls fails, by its position in the call sequence.
    fails_at: Option<usize>,
    /// The number of changes after which a member is lost.
    loses_a_member_after: Option<usize>,
    loses_the_lock_after: Option<usize>,
    /// Calls that always fail.
    broken: &'static [&'static str],
    /// Whether this host's member exits soon after its restart.
    exits_after_restart: bool,
}

impl FakeCluster {
    fn new() -> FakeCluster {
        FakeCluster {
            view: three(),
            calls: Vec::new(),
            fails_at: None,
            loses_a_member_after: None,
            loses_the_lock_after: None,
            broken: &[],
            exits_after_restart: false,
        }
    }

    fn change(&mut self, call: String) -> Result<(), RollingError> {
        if self.fails_at == Some(self.calls.len()) || self.broken.contains(&call.as_str()) {
            return Err(RollingError::Deferred(vec![format!("{call} failed")]));
        }
        self.calls.push(call);
        if self.loses_a_member_after == Some(self.calls.len()) {
            self.view.members[2].status = Err(ReachError::NotStarted.into());
        }
        Ok(())
    }
}

impl ClusterOps for FakeCluster {
    fn inspect(&mut self) -> Result<ClusterView, RollingError> {
        Ok(self.view.clone())
    }

    fn defragment(&mut self, view: &ClusterView, member: MemberId) -> Result<Duration, RollingError> {
        let healthy = view.members.iter().all(|it| it.status.is_ok());
        assert!(healthy, "defragmenting while another member is down");
        self.change(format!("defragment {member}"))?;
        for seen in &mut self.view.members {
            if seen.listed.id == member
                && let Ok(status) = &mut seen.status
            {
                status.size = status.in_use;
            }
        }
        Ok(Duration::from_millis(5))
    }

    fn move_leader(&mut self, _: &ClusterView, to: MemberId) -> Result<(), RollingError> {
        self.change(format!("lead {to}"))?;
        for seen in &mut self.view.members {
            if let Ok(status) = &mut seen.status {
                status.leader_id = Some(to);
                status.term += 1;
            }
        }
        Ok(())
    }

    fn restart_local(&mut self) -> Result<(), RollingError> {
        self.change("restart".to_owned())?;
        if self.exits_after_restart {
            self.view.members[1].status = Err(ReachError::NotStarted.into());
        }
        Ok(())
    }

    fn roll_back_local(&mut self) -> Result<(), RollingError> {
        self.change("roll back".to_owned())?;
        self.view.members[1] = member(2, 300);
        Ok(())
    }

    fn sleep(&mut self, _: Duration) {}

    fn check_lock(&self) -> Result<(), LockLoss> {
        match self.loses_the_lock_after {
            Some(after) if self.calls.len() >= after => Err(LockLoss::Broken),
            _ => Ok(()),
        }
    }
}

fn decide(view: &ClusterView, id: MemberId) -> DefragDecision {
    let seen = view.member(id).expect("a member");
    match &seen.status {
        Ok(status) if status.size > status.in_use => run_decision(),
        Ok(_) => skip_decision(),
        Err(_) => defer_decision(),
    }
}

const RUN: DefragRun<'static> = DefragRun {
    decide: &decide,
    only: None,
    leadership_may_move: true,
    settle: Duration::ZERO,
    allow_quorum_loss: false,
};

fn defragment_all(cluster: &mut FakeCluster) -> Result<DefragOutcome, RollingError> {
    defragment(cluster, &RUN, &mut |_, _| {}, &mut |_| {})
}

const ALL: [&str; 4] = ["defragment 3", "defragment 2", "lead 3", "defragment 1"];

#[test]
fn defrag_visits_each_member_once_and_is_idempotent() {
    let mut cluster = FakeCluster::new();
    let outcome = defragment_all(&mut cluster).expect("done");
    assert_eq!(cluster.calls, ALL);
    assert_eq!(outcome.done.len(), 3);
    assert_eq!(outcome.done[0].before, ByteSize::from_mib(200));
    assert_eq!(outcome.done[0].after, ByteSize::from_mib(10));
    assert!(defragment_all(&mut cluster).expect("idle").done.is_empty());
    assert_eq!(cluster.calls, ALL);
}

#[test]
fn defrag_without_cluster_lock_does_not_transfer_leadership() {
    let mut cluster = FakeCluster::new();
    let run = DefragRun {
        leadership_may_move: false,
        ..RUN
    };
    defragment(&mut cluster, &run, &mut |_, _| {}, &mut |_| {}).expect("done");
    assert_eq!(cluster.calls, ["defragment 3", "defragment 2", "defragment 1"]);
}

#[test]
fn defrag_stops_at_first_failure_and_resumes() {
    for fails_at in 0..ALL.len() {
        let mut cluster = FakeCluster::new();
        cluster.fails_at = Some(fails_at);
        let error = defragment_all(&mut cluster).expect_err("it fails");
        assert_eq!(error.kind().exit(), Exit::PartlyDone, "{error}");
        assert_eq!(cluster.calls, ALL[..fails_at]);
        cluster.fails_at = None;
        defragment_all(&mut cluster).expect("the rest");
        let mut expected = ALL;
        if fails_at == 1 {
            // The resumed run has defragmented only member 2 so far, so member 2 becomes the leader.
            expected[2] = "lead 2";
        }
        assert_eq!(cluster.calls, expected);
    }
}

#[test]
fn defrag_stops_when_a_member_goes_down_or_the_cluster_lock_is_lost() {
    for changes in 1..ALL.len() {
        let mut cluster = FakeCluster::new();
        cluster.loses_a_member_after = Some(changes);
        let error = defragment_all(&mut cluster).expect_err("it is gone");
        assert!(error.to_string().contains("has not started"), "{error}");
        assert_eq!(cluster.calls, ALL[..changes]);

        let mut cluster = FakeCluster::new();
        cluster.loses_the_lock_after = Some(changes);
        let error = defragment_all(&mut cluster).expect_err("it is lost");
        assert!(matches!(error, RollingError::Lock(LockError::Lost(_))), "{error}");
        assert_eq!(cluster.calls, ALL[..changes]);
    }
    let mut cluster = FakeCluster::new();
    cluster.view.members[0].listed.is_learner = true;
    let error = defragment_all(&mut cluster).expect_err("a learner");
    assert_eq!(error.kind().exit(), Exit::Deferred);
    assert!(cluster.calls.is_empty());
}

#[test]
fn restart_transfers_leadership_first_and_aborts_if_quorum_or_lock_is_at_risk() {
    let mut cluster = FakeCluster::new();
    let restarted = restart(&mut cluster, Duration::ZERO).expect("a follower");
    assert_eq!(restarted.new_leader, None);
    assert_eq!(cluster.calls, ["restart"]);

    let mut leader = FakeCluster::new();
    leader.view.local_id = MemberId(1);
    let restarted = restart(&mut leader, Duration::ZERO).expect("the leader");
    assert_eq!(restarted.new_leader.as_deref(), Some("n3"));
    assert_eq!(leader.calls, ["lead 3", "restart"]);

    for changes in 0..2 {
        let mut cluster = FakeCluster::new();
        cluster.view.local_id = MemberId(1);
        cluster.loses_the_lock_after = Some(changes);
        restart(&mut cluster, Duration::ZERO).expect_err("it is lost");
        assert_eq!(cluster.calls, &["lead 3", "restart"][..changes]);
    }
    let mut cluster = FakeCluster::new();
    cluster.view.local_id = MemberId(1);
    cluster.loses_a_member_after = Some(1);
    let error = restart(&mut cluster, Duration::ZERO).expect_err("one is gone");
    assert!(matches!(error, RollingError::Stopped { .. }), "{error}");
    assert_eq!(cluster.calls, ["lead 3"]);

    let mut two = FakeCluster::new();
    two.view.members.truncate(2);
    let error = restart(&mut two, Duration::ZERO).expect_err("the quorum");
    assert!(matches!(error, RollingError::Deferred(_)), "{error}");
    assert!(two.calls.is_empty());
}

#[test]
fn unhealthy_upgrade_is_rolled_back_locally() {
    #[track_caller]
    fn check(expected: &[&str], exit: Exit, change: impl FnOnce(&mut FakeCluster)) {
        let mut cluster = FakeCluster::new();
        change(&mut cluster);
        let outcome = restart_or_roll_back(&mut cluster, Duration::ZERO);
        let code = outcome
            .as_ref()
            .map_or_else(|error| error.kind().exit(), |_| Exit::Done);
        assert_eq!(cluster.calls, expected, "{outcome:?}");
        assert_eq!(code, exit, "{outcome:?}");
    }
    check(&["restart"], Exit::Done, |_| {});
    // The new version does not start, or exits a moment later.
    check(&["roll back"], Exit::VerificationFailed, |cluster| {
        cluster.broken = &["restart"];
    });
    check(&["restart", "roll back"], Exit::VerificationFailed, |cluster| {
        cluster.exits_after_restart = true;
    });
    check(&[], Exit::PartlyDone, |cluster| {
        cluster.broken = &["restart", "roll back"];
    });
    // Another member is lost meanwhile. There is no rollback, because restarting this member again would break the
    // quorum.
    check(&["restart"], Exit::PartlyDone, |cluster| {
        cluster.loses_a_member_after = Some(1);
    });
    // While the member has not been stopped, there is nothing to roll back.
    check(&[], Exit::PartlyDone, |cluster| {
        cluster.loses_the_lock_after = Some(0);
    });
    check(&[], Exit::Deferred, |cluster| {
        cluster.view.members[2].listed.is_learner = true;
    });
}

mod real {
    use std::ffi::OsString;
    use std::time::Duration;

    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::{Member, Product};
    use holdfast_tests::tools::EtcdVersion;

    use crate::client::inspect_cluster;
    use crate::client::lock::LOCK_KEY;
    use crate::client::test_server::{settings_of, spec_of};
    use crate::client::{
        AcquireResult, Alarm, ClusterView, LockHolder, MemberAddress, MemberClient, acquire_lock, break_lock, health,
        holder, is_holdfast, no_space_advice,
    };
    use crate::config::Spec;
    use crate::exit_code::Exit;
    use crate::{cli, clock};

    struct Cluster {
        dir: tempfile::TempDir,
        spec: Spec,
        members: Vec<Member>,
    }

    impl Cluster {
        /// Starts a cluster of two etcd members and one holdfast member.
        fn start(flags: &[&str]) -> Cluster {
            let dir = tempfile::tempdir().expect("temporary directory");
            let etcd = Product::reference();
            let flags = [&["--election-timeout=3000"], flags].concat();
            let members = block_on(PRODUCTION.cluster(&[etcd, etcd, Product::Holdfast], &flags)).members;
            let spec = spec_of(&members[0]);
            std::fs::create_dir(dir.path().join("state")).expect("directory");
            Cluster { dir, spec, members }
        }

        fn endpoint(&self, index: usize) -> MemberAddress {
            MemberAddress::local(&spec_of(&self.members[index]))
        }

        fn client(&self) -> MemberClient {
            MemberClient::connect(&self.endpoint(0)).expect("a member")
        }

        fn inspect(&self) -> ClusterView {
            inspect_cluster(&self.spec, &self.endpoint(0)).expect("a cluster")
        }

        /// Leaves `count` mebibytes of obsolete history, and the key `kept`.
        fn fragment(&self, count: usize) {
            let mut client = self.client();
            for _ in 0..count {
                client.put("large", vec![7; 1 << 20]).expect("a put");
            }
            client.put("kept", b"value".to_vec()).expect("a put");
            let revision = client.status().expect("a status").revision;
            client.compact(revision).expect("a compaction");
            let seen = clock::wait_for(Duration::from_secs(30), || {
                // etcd updates its free space only when it commits, so write a key to cause a commit.
                client.put("tick", Vec::new()).expect("a put");
                let view = self.inspect();
                let free = view
                    .members
                    .iter()
                    .flat_map(|it| &it.status)
                    .all(|it| it.in_use.bytes() < 4 << 20);
                free.then_some(())
            });
            assert!(seen.is_some(), "{:?}", self.inspect());
        }

        /// Runs `provision ARGUMENTS` as on the host of the first member.
        fn provision(&self, arguments: &[&str]) -> Exit {
            let settings = "[defrag]\nmin_size = \"8MiB\"\nmin_free = \"4MiB\"\nsettle = \"1s\"\n";
            self.provision_with(settings, arguments)
        }

        /// Like `provision`, with `settings` as the configuration apart from `[listen]` and `[tls]`.
        fn provision_with(&self, settings: &str, arguments: &[&str]) -> Exit {
            let config = self.dir.path().join("provision.toml");
            let text = settings_of(&self.members[0]) + settings;
            std::fs::write(&config, text).expect("configuration");
            let state = self.dir.path().join("state");
            let mut line: Vec<OsString> = vec!["provision".into(), "--config".into(), config.into()];
            line.push(holdfast_tests::pki::provision_flag().into());
            line.extend(arguments.iter().map(OsString::from));
            if arguments[0] == "defrag" {
                line.extend(["--state-dir".into(), state.into()]);
            }
            cli::run(line)
        }
    }

    fn size(member: &super::MemberView) -> u64 {
        member.status.as_ref().expect("a status").size.bytes()
    }

    #[test]
    #[ignore = "slow"]
    fn rolling_defrag_runs_under_cluster_lock() {
        prerequisites::require!(EtcdVersion::reference());
        let cluster = Cluster::start(&[]);
        let ours = [0, 1, 2].map(|index| is_holdfast(&cluster.endpoint(index)));
        assert_eq!(ours, [false, false, true]);
        cluster.fragment(24);
        assert_eq!(cluster.provision(&["defrag", "--plan"]), Exit::Done);
        assert!(cluster.inspect().alarms.is_empty());
        // While another host holds the lock, a timer's run leaves the work to that host, and an operator's run exits
        // with code 5.
        let before = cluster.inspect();
        let outcome = acquire_lock(&before, &cluster.endpoint(1), "defrag").expect("a response");
        let AcquireResult::Acquired(lock) = outcome else {
            panic!("{outcome:?}")
        };
        let another = acquire_lock(&before, &cluster.endpoint(2), "restart").expect("a response");
        assert!(
            matches!(&another, AcquireResult::HeldBy(it) if it.op == "defrag"),
            "{another:?}"
        );
        assert_eq!(lock.still_held(), Ok(()));
        assert_eq!(cluster.provision(&["lock", "show"]), Exit::Deferred);
        assert_eq!(cluster.provision(&["defrag"]), Exit::Done);
        assert_eq!(cluster.provision(&["defrag", "--now"]), Exit::Deferred);
        // The third member runs holdfast, which reclaims space automatically.
        let untouched = cluster.inspect();
        let etcds = untouched.members.iter().filter(|it| it.name() != "n3");
        let is_large = |it: &super::MemberView| size(it) > 16 << 20;
        assert_eq!(etcds.filter(|it| is_large(it)).count(), 2, "{untouched:?}");
        // After `lock break`, the holder notices that it has lost the lock, and stops before the next member.
        assert_eq!(cluster.provision(&["lock", "break"]), Exit::BadConfiguration);
        assert_eq!(cluster.provision(&["lock", "break", "--yes"]), Exit::Done);
        assert!(lock.still_held().is_err());
        drop(lock);
        assert_eq!(cluster.provision(&["lock", "show"]), Exit::Done);

        // The lock of an interrupted run on this host does not block a new run.
        let mut dead_process = std::process::Command::new("true").spawn().expect("a process");
        dead_process.wait().expect("it ends");
        let mut stale_holder = serde_json::to_value(LockHolder::this_process("restart")).expect("JSON");
        stale_holder["process"] = dead_process.id().into();
        let mut client = cluster.client();
        let minute = Duration::from_secs(60);
        let lease = client.grant_lease(minute).expect("a lease");
        let made = client.create(LOCK_KEY, stale_holder.to_string().into(), lease);
        assert_eq!(made.expect("a response"), Ok(()));
        assert_eq!(cluster.provision(&["lock", "show"]), Exit::Deferred);
        assert_eq!(cluster.provision(&["defrag"]), Exit::Done);
        let small = clock::wait_for(Duration::from_secs(60), || {
            let view = cluster.inspect();
            let is_small = view.members.iter().all(|it| size(it) < 8 << 20);
            is_small.then_some(view)
        });
        let after = small.unwrap_or_else(|| panic!("{:?}", cluster.inspect()));
        let mut client = cluster.client();
        assert_eq!(client.get("kept").expect("a get").as_deref(), Some(&b"value"[..]));
        assert_eq!(holder(&mut client).expect("a response"), None);
        for member in after.members.iter().filter(|it| it.name() != "n3") {
            let key = format!("/provision/history/defrag/{}", member.listed.id);
            assert!(client.get(&key).expect("a get").is_some(), "{key}");
        }
        assert!(cluster.dir.path().join("state/defrag.json").is_file());
        assert!(cluster.dir.path().join("state/defrag-runs.json").is_file());
        // The second run finds nothing to do and takes no lock.
        let revision = client.status().expect("a status").revision;
        assert_eq!(cluster.provision(&["defrag"]), Exit::Done);
        assert_eq!(client.status().expect("a status").revision, revision);
        assert!(!break_lock(&mut client).expect("a response"), "{LOCK_KEY}");
    }

    #[test]
    #[ignore = "needs etcd"]
    fn lock_is_acquired_during_leader_change() {
        prerequisites::require!(EtcdVersion::reference());
        let cluster = Cluster::start(&["--election-timeout=1000"]);
        let view = cluster.inspect();
        let leader = view.leader().expect("a leader").name();
        let index = (0..3)
            .find(|index| leader == format!("n{}", index + 1))
            .expect("its name");
        cluster.members[index].signal(nix::sys::signal::Signal::SIGSTOP);
        // Requests forwarded to the frozen leader are now lost.
        let outcome = acquire_lock(&view, &cluster.endpoint((index + 1) % 3), "restart").expect("a response");
        let AcquireResult::Acquired(lock) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!(lock.still_held(), Ok(()));
    }

    #[test]
    #[ignore = "needs etcd"]
    fn recover_space_clears_nospace_alarm() {
        prerequisites::require!(EtcdVersion::reference());
        let cluster = Cluster::start(&["--quota-backend-bytes=16777216"]);
        let mut client = cluster.client();
        let refused = (0..64).find_map(|_| client.put("large", vec![7; 1 << 20]).err());
        assert!(refused.is_some(), "the quota is not enforced");
        // The members respond and count towards the quorum; the message names the recovery command.
        let health = health(&cluster.endpoint(0)).expect("a response");
        assert!(!health.is_healthy() && health.is_serving(), "{health:?}");
        assert!(
            health.problem().contains("provision defrag --recover-space"),
            "{health:?}"
        );
        assert_eq!(cluster.provision(&["members"]), Exit::Unhealthy);
        let plan = ["defrag", "--recover-space", "--plan"];
        assert_ne!(cluster.provision(&plan), Exit::BadConfiguration);
        // Only the leader's host may work; make the first member the leader.
        let view = cluster.inspect();
        assert!(view.has_alarm(Alarm::NoSpace));
        let advice = no_space_advice(&view);
        let name = view.leader().expect("a leader").name();
        assert!(advice.contains(&format!("on the host of {name}")), "{advice}");
        let (leader, first) = (view.leader().expect("a leader"), view.local_id);
        if leader.listed.id != first {
            let endpoint = leader.address.clone().expect("an address");
            assert_eq!(cluster.provision(&["defrag", "--recover-space"]), Exit::Deferred);
            let mut leader = MemberClient::connect(&endpoint).expect("the leader");
            leader.move_leader(first).expect("moved");
        }
        let healthy = clock::wait_for(Duration::from_secs(20), || {
            super::find_blockers(&cluster.inspect(), super::GateStep::HealthCheck)
                .is_empty()
                .then_some(())
        });
        assert!(healthy.is_some());
        let settings = "[defrag]\nsettle = \"1s\"\n[storage]\nquota = \"16MiB\"\ncompaction = { mode = \"revision\", revisions = 1 }\n";
        let recover = || cluster.provision_with(settings, &["defrag", "--recover-space"]);
        assert_eq!(recover(), Exit::Done);
        assert!(!cluster.inspect().has_alarm(Alarm::NoSpace));
        client.put("again", b"written".to_vec()).expect("a put");
        assert_eq!(recover(), Exit::Done);
    }
}
