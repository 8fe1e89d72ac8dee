//! The gate with a table of cases; the operations on a cluster in memory that fails at each step, and on three real
//! members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::*;
use crate::exit_code::Exit;
use crate::maintenance::Decision;
use crate::member::{Alarm, MemberStatus, PeerMember};
use crate::spec::ByteSize;

fn member(id: u64, size_mib: u64) -> SeenMember {
    SeenMember {
        listed: PeerMember {
            peer_urls: Vec::new(),
            id,
            name: format!("n{id}"),
            client_urls: Vec::new(),
            is_learner: false,
        },
        address: None,
        status: Ok(MemberStatus {
            version: "3.5.30".to_owned(),
            cluster_id: 9,
            member_id: id,
            revision: 3,
            size: ByteSize::from_mib(size_mib),
            in_use: ByteSize::from_mib(10),
            quota: None,
            leader_id: Some(1),
            is_learner: false,
            term: 2,
            applied_index: 10_000,
            errors: Vec::new(),
        }),
    }
}

/// Three members; member 1 is the leader.
fn three() -> View {
    View {
        asked: 2,
        members: vec![member(1, 100), member(2, 300), member(3, 200)],
        alarms: Vec::new(),
    }
}

fn status(view: &mut View, place: usize) -> &mut MemberStatus {
    view.members[place].status.as_mut().expect("it tells")
}

#[test]
fn the_gate_names_everything_that_speaks_against_a_step() {
    #[track_caller]
    fn check(expected: &[&str], change: impl FnOnce(&mut View)) {
        let mut view = three();
        change(&mut view);
        let against = gate(&view, Step::TakeAway { member: 2 });
        assert_eq!(against.len(), expected.len(), "{against:?}");
        for (against, expected) in against.iter().zip(expected) {
            assert!(against.contains(expected), "{against:?}");
        }
    }
    check(&[], |_| {});
    check(
        &["n3 is unavailable (gone)", "1 of 3 members would be left"],
        |view| {
            view.members[2].status = Err("gone".to_owned());
        },
    );
    check(&["n2 is unavailable"], |view| {
        view.members[1].status = Err("gone".to_owned());
    });
    check(&["n3 has no leader"], |view| {
        status(view, 2).leader_id = None;
    });
    check(&["n3 follows another leader"], |view| {
        status(view, 2).leader_id = Some(2);
    });
    check(&["n2 is in another term"], |view| status(view, 1).term = 3);
    check(&["the leader 7 is not in the list"], |view| {
        for place in 0..3 {
            status(view, place).leader_id = Some(7);
        }
    });
    check(&["n3 is 5001 entries behind"], |view| {
        status(view, 2).applied_index = 4999;
    });
    check(&[], |view| status(view, 2).applied_index = 5000);
    check(&["CORRUPT"], |view| view.alarms = vec![(3, Alarm::Corrupt)]);
    check(&[], |view| view.alarms = vec![(3, Alarm::NoSpace)]);
    check(
        &["n3 is a learner", "1 of 2 members would be left"],
        |view| {
            view.members[2].listed.is_learner = true;
        },
    );
    check(&["different clusters"], |view| {
        status(view, 0).cluster_id = 8;
    });
    // With one of two members left there is no quorum; a single member is judged by its own pause.
    check(
        &["1 of 2 members would be left, but 2 are needed"],
        |view| {
            view.members.truncate(2);
        },
    );
    check(&[], |view| {
        view.members.truncate(1);
        view.asked = 1;
    });
    let mut two = three();
    two.members.truncate(2);
    assert!(gate(&two, Step::TakeAwayRegardless).is_empty());
    assert!(gate(&two, Step::Look).is_empty());
}

fn worth() -> Decision {
    Decision::Run {
        why: String::new(),
        forecast: Duration::ZERO,
    }
}

fn not_worth() -> Decision {
    Decision::Skip { why: String::new() }
}

fn put_off() -> Decision {
    Decision::Defer {
        why: "no room".to_owned(),
    }
}

#[test]
fn followers_come_first_by_size_and_the_leader_last_after_it_handed_over() {
    #[track_caller]
    fn check(expected: Next, decisions: [Decision; 3], done: &[u64]) {
        let decisions: BTreeMap<u64, Decision> = (1..).zip(decisions).collect();
        let done: BTreeSet<u64> = done.iter().copied().collect();
        assert_eq!(next(&three(), &decisions, &done), expected);
    }
    let all = || [worth(), worth(), worth()];
    check(Next::Defragment { member: 3 }, all(), &[]);
    check(Next::Defragment { member: 2 }, all(), &[3]);
    check(Next::MoveLeader { to: 3 }, all(), &[2, 3]);
    check(Next::Finished, all(), &[1, 2, 3]);
    // A member that needs no work may become the leader; one that is deferred would be next again.
    check(
        Next::MoveLeader { to: 2 },
        [worth(), not_worth(), put_off()],
        &[],
    );
    check(
        Next::Defragment { member: 1 },
        [worth(), put_off(), put_off()],
        &[],
    );
    check(Next::Finished, [not_worth(), not_worth(), put_off()], &[]);
}

/// A cluster in memory: a fragmented member shrinks, leadership moves, and selected calls fail.
struct FakeFleet {
    view: View,
    calls: Vec<String>,
    /// The number of the call that fails, among those that change something.
    fails_at: Option<usize>,
    /// After this many changes a member is lost.
    loses_a_member_after: Option<usize>,
    loses_the_lock_after: Option<usize>,
    /// Calls that always fail.
    broken: &'static [&'static str],
    /// This host's member exits soon after its restart.
    dies_young: bool,
}

impl FakeFleet {
    fn new() -> FakeFleet {
        FakeFleet {
            view: three(),
            calls: Vec::new(),
            fails_at: None,
            loses_a_member_after: None,
            loses_the_lock_after: None,
            broken: &[],
            dies_young: false,
        }
    }

    fn change(&mut self, call: String) -> Result<(), RollingError> {
        if self.fails_at == Some(self.calls.len()) || self.broken.contains(&call.as_str()) {
            return Err(RollingError::NotNow(vec![format!("{call} failed")]));
        }
        self.calls.push(call);
        if self.loses_a_member_after == Some(self.calls.len()) {
            self.view.members[2].status = Err("gone".to_owned());
        }
        Ok(())
    }
}

impl Fleet for FakeFleet {
    fn look(&mut self) -> Result<View, RollingError> {
        Ok(self.view.clone())
    }

    fn defragment(&mut self, view: &View, member: u64) -> Result<Duration, RollingError> {
        let well = view.members.iter().all(|it| it.status.is_ok());
        assert!(well, "a member is touched while another is away");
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

    fn move_leader(&mut self, _: &View, to: u64) -> Result<(), RollingError> {
        self.change(format!("lead {to}"))?;
        for seen in &mut self.view.members {
            if let Ok(status) = &mut seen.status {
                status.leader_id = Some(to);
                status.term += 1;
            }
        }
        Ok(())
    }

    fn restart_here(&mut self) -> Result<(), RollingError> {
        self.change("restart".to_owned())?;
        if self.dies_young {
            self.view.members[1].status = Err("ended".to_owned());
        }
        Ok(())
    }

    fn take_back_here(&mut self) -> Result<(), RollingError> {
        self.change("take back".to_owned())?;
        self.view.members[1] = member(2, 300);
        Ok(())
    }

    fn rest(&mut self, _: Duration) {}

    fn still_locked(&self) -> Result<(), String> {
        match self.loses_the_lock_after {
            Some(after) if self.calls.len() >= after => Err("broken".to_owned()),
            _ => Ok(()),
        }
    }
}

fn decide(view: &View, id: u64) -> Decision {
    let seen = view.member(id).expect("a member");
    match &seen.status {
        Ok(status) if status.size > status.in_use => worth(),
        Ok(_) => not_worth(),
        Err(_) => put_off(),
    }
}

fn defragment_all(fleet: &mut FakeFleet) -> Result<Ended, RollingError> {
    let run = DefragRun {
        decide: &decide,
        only: None,
        leadership_may_move: true,
        settle: Duration::ZERO,
        regardless: false,
    };
    defragment(fleet, &run, &mut |_, _| {}, &mut |_| {})
}

const ALL: [&str; 4] = ["defragment 3", "defragment 2", "lead 3", "defragment 1"];

#[test]
fn every_member_is_done_once_and_the_second_run_touches_nothing() {
    let mut fleet = FakeFleet::new();
    let ended = defragment_all(&mut fleet).expect("done");
    assert_eq!(fleet.calls, ALL);
    assert_eq!(ended.done.len(), 3);
    assert_eq!(ended.done[0].before, ByteSize::from_mib(200));
    assert_eq!(ended.done[0].after, ByteSize::from_mib(10));
    assert!(defragment_all(&mut fleet).expect("idle").done.is_empty());
    assert_eq!(fleet.calls, ALL);
}

#[test]
fn without_a_lock_of_the_cluster_the_leader_is_done_while_it_leads() {
    let mut fleet = FakeFleet::new();
    let run = DefragRun {
        decide: &decide,
        only: None,
        leadership_may_move: false,
        settle: Duration::ZERO,
        regardless: false,
    };
    defragment(&mut fleet, &run, &mut |_, _| {}, &mut |_| {}).expect("done");
    assert_eq!(
        fleet.calls,
        ["defragment 3", "defragment 2", "defragment 1"]
    );
}

#[test]
fn the_first_failure_stops_the_run_and_the_next_run_goes_on_from_there() {
    for fails_at in 0..ALL.len() {
        let mut fleet = FakeFleet::new();
        fleet.fails_at = Some(fails_at);
        let error = defragment_all(&mut fleet).expect_err("it fails");
        assert_eq!(error.exit(), crate::exit_code::Exit::PartlyDone, "{error}");
        assert_eq!(fleet.calls, ALL[..fails_at]);
        fleet.fails_at = None;
        defragment_all(&mut fleet).expect("the rest");
        let mut expected = ALL;
        if fails_at == 1 {
            // The new run has defragmented only this member so far.
            expected[2] = "lead 2";
        }
        assert_eq!(fleet.calls, expected);
    }
}

#[test]
fn a_member_that_does_not_come_back_and_a_lost_lock_stop_the_run() {
    for changes in 1..ALL.len() {
        let mut fleet = FakeFleet::new();
        fleet.loses_a_member_after = Some(changes);
        let error = defragment_all(&mut fleet).expect_err("it is gone");
        assert!(error.to_string().contains("gone"), "{error}");
        assert_eq!(fleet.calls, ALL[..changes]);

        let mut fleet = FakeFleet::new();
        fleet.loses_the_lock_after = Some(changes);
        let error = defragment_all(&mut fleet).expect_err("it is lost");
        assert!(matches!(error, RollingError::LockLost(_)), "{error}");
        assert_eq!(fleet.calls, ALL[..changes]);
    }
    let mut fleet = FakeFleet::new();
    fleet.view.members[0].listed.is_learner = true;
    let error = defragment_all(&mut fleet).expect_err("a learner");
    assert_eq!(error.exit(), crate::exit_code::Exit::Deferred);
    assert!(fleet.calls.is_empty());
}

#[test]
fn a_restart_hands_leadership_over_and_begins_nothing_that_the_gate_refuses() {
    let mut fleet = FakeFleet::new();
    let restarted = restart(&mut fleet, Duration::ZERO).expect("a follower");
    assert_eq!(restarted.leadership_to, None);
    assert_eq!(fleet.calls, ["restart"]);

    let mut leader = FakeFleet::new();
    leader.view.asked = 1;
    let restarted = restart(&mut leader, Duration::ZERO).expect("the leader");
    assert_eq!(restarted.leadership_to.as_deref(), Some("n3"));
    assert_eq!(leader.calls, ["lead 3", "restart"]);

    for changes in 0..2 {
        let mut fleet = FakeFleet::new();
        fleet.view.asked = 1;
        fleet.loses_the_lock_after = Some(changes);
        restart(&mut fleet, Duration::ZERO).expect_err("it is lost");
        assert_eq!(fleet.calls, &["lead 3", "restart"][..changes]);
    }
    let mut fleet = FakeFleet::new();
    fleet.view.asked = 1;
    fleet.loses_a_member_after = Some(1);
    let error = restart(&mut fleet, Duration::ZERO).expect_err("one is gone");
    assert!(matches!(error, RollingError::Stopped { .. }), "{error}");
    assert_eq!(fleet.calls, ["lead 3"]);

    let mut two = FakeFleet::new();
    two.view.members.truncate(2);
    let error = restart(&mut two, Duration::ZERO).expect_err("the quorum");
    assert!(matches!(error, RollingError::NotNow(_)), "{error}");
    assert!(two.calls.is_empty());
}

#[test]
fn a_new_version_that_does_not_come_up_well_is_taken_back_and_nothing_else_is_touched() {
    #[track_caller]
    fn check(expected: &[&str], exit: Exit, change: impl FnOnce(&mut FakeFleet)) {
        let mut fleet = FakeFleet::new();
        change(&mut fleet);
        let ended = on_trial(&mut fleet, Duration::ZERO);
        let code = ended
            .as_ref()
            .map_or_else(RollingError::exit, |_| Exit::Done);
        assert_eq!(
            (fleet.calls.as_slice(), code),
            (
                &expected
                    .iter()
                    .map(|it| (*it).to_owned())
                    .collect::<Vec<_>>()[..],
                exit
            ),
            "{ended:?}"
        );
    }
    check(&["restart"], Exit::Done, |_| {});
    // The new version does not start, or exits a moment later.
    check(&["take back"], Exit::VerificationFailed, |fleet| {
        fleet.broken = &["restart"];
    });
    check(
        &["restart", "take back"],
        Exit::VerificationFailed,
        |fleet| fleet.dies_young = true,
    );
    check(&[], Exit::PartlyDone, |fleet| {
        fleet.broken = &["restart", "take back"];
    });
    // Another member is lost meanwhile: another restart here would cost the quorum.
    check(&["restart"], Exit::PartlyDone, |fleet| {
        fleet.loses_a_member_after = Some(1);
    });
    // While the member has not been stopped, there is nothing to roll back.
    check(&[], Exit::PartlyDone, |fleet| {
        fleet.loses_the_lock_after = Some(0);
    });
    check(&[], Exit::Deferred, |fleet| {
        fleet.view.members[2].listed.is_learner = true;
    });
}

mod real {
    use std::ffi::OsString;
    use std::path::Path;

    use super::super::lock::LOCK_KEY;
    use super::super::{Holder, Taken, View, break_lock, holder, look, take, way_out_of_no_space};
    use crate::cli;
    use crate::clock;
    use crate::exit_code::Exit;
    use crate::member::started::{Started, free_ports};
    use crate::member::{Address, Alarm, Client, health, is_holdfast};
    use crate::spec::{self, HttpUrl, Spec};

    struct Cluster {
        folder: tempfile::TempDir,
        clients: [u16; 3],
        spec: Spec,
        members: Vec<Started>,
    }

    impl Cluster {
        /// Two members of etcd 3.5 and one of holdfast.
        fn start(flags: &[(&str, &str)]) -> Cluster {
            let folder = tempfile::tempdir().expect("temporary folder");
            let ports: [u16; 6] = free_ports();
            let clients = [ports[0], ports[1], ports[2]];
            let peer = |place: usize| format!("http://127.0.0.1:{}", ports[3 + place]);
            let initial: Vec<String> = (0..3)
                .map(|place| format!("n{place}={}", peer(place)))
                .collect();
            let mut members: Vec<Started> = (0..3)
                .map(|place| {
                    let client = format!("http://127.0.0.1:{}", clients[place]);
                    let mut environment = vec![
                        ("ETCD_LISTEN_CLIENT_URLS", client.clone()),
                        ("ETCD_ADVERTISE_CLIENT_URLS", client),
                        ("ETCD_LISTEN_PEER_URLS", peer(place)),
                        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", peer(place)),
                        ("ETCD_INITIAL_CLUSTER", initial.join(",")),
                        ("ETCD_ELECTION_TIMEOUT", "3000".to_owned()),
                        ("ETCD_HEARTBEAT_INTERVAL", "300".to_owned()),
                    ];
                    environment.extend(flags.iter().map(|(key, it)| (*key, (*it).to_owned())));
                    let name = format!("n{place}");
                    match place {
                        2 => Started::start(&name, folder.path(), &environment),
                        _ => Started::start_etcd(&name, folder.path(), &environment),
                    }
                })
                .collect();
            let spec = spec::parse("", None).expect("defaults");
            for (member, port) in members.iter_mut().zip(clients) {
                member.wait(&Address::of(&spec, HttpUrl::on_loopback(port)));
            }
            std::fs::create_dir(folder.path().join("state")).expect("folder");
            Cluster {
                folder,
                clients,
                spec,
                members,
            }
        }

        fn door(&self, place: usize) -> Address {
            Address::of(&self.spec, HttpUrl::on_loopback(self.clients[place]))
        }

        fn client(&self) -> Client {
            Client::connect(&self.door(0)).expect("a member")
        }

        fn look(&self) -> View {
            look(&self.spec, &self.door(0)).expect("a cluster")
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
            let seen = clock::wait_for(std::time::Duration::from_secs(30), || {
                // etcd updates its free space when it commits.
                client.put("tick", Vec::new()).expect("a put");
                let view = self.look();
                let mut statuses = view.members.iter().flat_map(|it| &it.status);
                let free = statuses.all(|it| it.in_use.bytes() < 4 << 20);
                free.then_some(())
            });
            assert!(seen.is_some(), "{:?}", self.look());
        }

        /// Runs `provision ARGUMENTS` as on the host of the first member.
        fn provision(&self, arguments: &[&str]) -> Exit {
            let config = self.folder.path().join("provision.toml");
            let text = format!(
                "[listen]\nclient = [\"http://127.0.0.1:{}\"]\n[defrag]\nmin_size = \"8MiB\"\nmin_free = \"4MiB\"\nsettle = \"1s\"\n",
                self.clients[0]
            );
            std::fs::write(&config, text).expect("configuration");
            let state = self.folder.path().join("state");
            let mut line: Vec<OsString> =
                vec!["provision".into(), "--config".into(), config.into()];
            line.extend(arguments.iter().map(OsString::from));
            if arguments[0] == "defrag" {
                line.extend(["--state-dir".into(), state.into()]);
            }
            cli::run(line)
        }
    }

    fn size(member: &super::SeenMember) -> u64 {
        member.status.as_ref().expect("it tells").size.bytes()
    }

    fn is_there(folder: &Path, name: &str) -> bool {
        folder.join("state").join(name).is_file()
    }

    #[test]
    fn a_cluster_is_defragmented_member_by_member_under_its_lock() {
        let cluster = Cluster::start(&[]);
        let ours = [0, 1, 2].map(|place| is_holdfast(&cluster.door(place)));
        assert_eq!(ours, [false, false, true]);
        cluster.fragment(24);
        assert_eq!(cluster.provision(&["defrag", "--plan"]), Exit::Done);
        assert!(cluster.look().alarms.is_empty());
        // Another host holds the lock: the timer leaves the work to that host, an operator gets exit code 5.
        let before = cluster.look();
        let taken = take(&before, &cluster.door(1), "defrag").expect("asked");
        let Taken::Acquired(lock) = taken else {
            panic!("{taken:?}")
        };
        let another = take(&before, &cluster.door(2), "restart").expect("asked");
        assert!(
            matches!(&another, Taken::HeldBy(it) if it.op == "defrag"),
            "{another:?}"
        );
        assert_eq!(lock.still_held(), Ok(()));
        assert_eq!(cluster.provision(&["lock", "show"]), Exit::Deferred);
        assert_eq!(cluster.provision(&["defrag"]), Exit::Done);
        assert_eq!(cluster.provision(&["defrag", "--now"]), Exit::Deferred);
        // The third member, a holdfast, reclaims its space by itself.
        let untouched = cluster.look();
        let etcds = untouched.members.iter().filter(|it| it.name() != "n2");
        let is_large = |it: &super::SeenMember| size(it) > 16 << 20;
        assert_eq!(etcds.filter(|it| is_large(it)).count(), 2, "{untouched:?}");
        // The lock is broken: its holder notices that, and stops before the next member.
        assert_eq!(
            cluster.provision(&["lock", "break"]),
            Exit::BadConfiguration
        );
        assert_eq!(cluster.provision(&["lock", "break", "--yes"]), Exit::Done);
        assert!(lock.still_held().is_err());
        drop(lock);
        assert_eq!(cluster.provision(&["lock", "show"]), Exit::Done);

        // A run on this host that was interrupted blocks no other run.
        let mut ended = std::process::Command::new("true")
            .spawn()
            .expect("a process");
        ended.wait().expect("it ends");
        let mut ghost = serde_json::to_value(Holder::this_process("restart")).expect("JSON");
        ghost["process"] = ended.id().into();
        let mut client = cluster.client();
        let minute = std::time::Duration::from_secs(60);
        let lease = client.grant_lease(minute).expect("a lease");
        let made = client.create(LOCK_KEY, ghost.to_string().into(), lease);
        assert_eq!(made.expect("asked"), Ok(()));
        assert_eq!(cluster.provision(&["lock", "show"]), Exit::Deferred);
        assert_eq!(cluster.provision(&["defrag"]), Exit::Done);
        let small = clock::wait_for(std::time::Duration::from_secs(60), || {
            let view = cluster.look();
            let is_small = view.members.iter().all(|it| size(it) < 8 << 20);
            is_small.then_some(view)
        });
        let after = small.unwrap_or_else(|| panic!("{:?}", cluster.look()));
        let mut client = cluster.client();
        assert_eq!(
            client.get("kept").expect("a get").as_deref(),
            Some(&b"value"[..])
        );
        assert_eq!(holder(&mut client).expect("asked"), None);
        for member in after.members.iter().filter(|it| it.name() != "n2") {
            let key = format!("/provision/history/defrag/{:x}", member.listed.id);
            assert!(client.get(&key).expect("a get").is_some(), "{key}");
        }
        assert!(is_there(cluster.folder.path(), "defrag.json"));
        assert!(is_there(cluster.folder.path(), "defrag-runs.json"));
        // The second run finds nothing to do and takes no lock.
        let revision = client.status().expect("a status").revision;
        assert_eq!(cluster.provision(&["defrag"]), Exit::Done);
        assert_eq!(client.status().expect("a status").revision, revision);
        assert!(!break_lock(&mut client).expect("asked"), "{LOCK_KEY}");
    }

    #[test]
    fn the_lock_is_taken_although_the_leader_changes_meanwhile() {
        let cluster = Cluster::start(&[
            ("ETCD_ELECTION_TIMEOUT", "1000"),
            ("ETCD_HEARTBEAT_INTERVAL", "100"),
        ]);
        let view = cluster.look();
        let leader = view.leader().expect("a leader").name();
        let place = (0..3).find(|place| leader == format!("n{place}"));
        let place = place.expect("its name");
        cluster.members[place].freeze();
        // Requests forwarded to the frozen leader are now lost.
        let taken = take(&view, &cluster.door((place + 1) % 3), "restart").expect("asked");
        let Taken::Acquired(lock) = taken else {
            panic!("{taken:?}")
        };
        assert_eq!(lock.still_held(), Ok(()));
    }

    #[test]
    fn a_cluster_without_space_takes_writes_again_after_one_command() {
        let cluster = Cluster::start(&[("ETCD_QUOTA_BACKEND_BYTES", "16777216")]);
        let mut client = cluster.client();
        let refused = (0..64).find_map(|_| client.put("large", vec![7; 1 << 20]).err());
        assert!(refused.is_some(), "the quota is not enforced");
        // The members respond and count towards the quorum; the message names the recovery command.
        let health = health(&cluster.door(0)).expect("an answer");
        assert!(!health.is_healthy() && health.is_serving(), "{health:?}");
        assert!(
            health
                .trouble()
                .contains("provision defrag --recover-space"),
            "{health:?}"
        );
        assert_eq!(cluster.provision(&["members"]), Exit::Unhealthy);
        let plan = ["defrag", "--recover-space", "--plan"];
        assert_ne!(cluster.provision(&plan), Exit::BadConfiguration);
        // Only the leader's host may work; make the first member the leader.
        let view = cluster.look();
        assert!(view.has(Alarm::NoSpace));
        let way_out = way_out_of_no_space(&view);
        let name = view.leader().expect("a leader").name();
        assert!(
            way_out.contains(&format!("on the host of {name}")),
            "{way_out}"
        );
        let (leader, first) = (view.leader().expect("a leader"), view.asked);
        if leader.listed.id != first {
            let door = leader.address.clone().expect("an address");
            assert_eq!(
                cluster.provision(&["defrag", "--recover-space"]),
                Exit::Deferred
            );
            let mut leader = Client::connect(&door).expect("the leader");
            leader.move_leader(first).expect("moved");
        }
        let well = clock::wait_for(std::time::Duration::from_secs(20), || {
            super::gate(&cluster.look(), super::Step::Look)
                .is_empty()
                .then_some(())
        });
        assert!(well.is_some());
        let config = cluster.folder.path().join("small.toml");
        let text = format!(
            "[listen]\nclient = [\"http://127.0.0.1:{}\"]\n[defrag]\nsettle = \"1s\"\n[storage]\nquota = \"16MiB\"\ncompaction = {{ mode = \"revision\", revisions = 1 }}\n",
            cluster.clients[0]
        );
        std::fs::write(&config, text).expect("configuration");
        let state = cluster.folder.path().join("state");
        let recover = || {
            let words = [
                "provision",
                "--config",
                config.to_str().expect("UTF-8"),
                "defrag",
            ];
            let more = [
                "--recover-space",
                "--state-dir",
                state.to_str().expect("UTF-8"),
            ];
            cli::run(words.into_iter().chain(more).map(OsString::from))
        };
        assert_eq!(recover(), Exit::Done);
        assert!(!cluster.look().has(Alarm::NoSpace));
        client.put("again", b"written".to_vec()).expect("a put");
        assert_eq!(recover(), Exit::Done);
    }
}
