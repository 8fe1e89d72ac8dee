//! Checks `undo` and `restore --at` against a model of the acknowledged writes, on three members with fault injection.
//!
//! `TEST_SEED` selects a different fault sequence, and `RECOVERY_FAULTS` sets the number of faults.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use fastrand::Rng;
use holdfast_tests::ports::free_port;
use nix::sys::signal::Signal;
use proto::etcdserverpb::cluster_client::ClusterClient;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, MemberAddRequest, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use crate::archive::{Archiver, next_second, now};
use crate::disaster::{run, run_restore};
use crate::host::{Host, wait_for};
use crate::member::{Member, call, cluster, single_member, start, tool};
use crate::s3_server::{S3Server, SECRET, credentials};

/// The archive's retention in seconds: short enough that the archive is pruned during the test.
const KEEP: u64 = 16;
/// The key that counts the writes, which makes a retried write idempotent.
const COUNTER: &str = "/model/counter";

type Keys = BTreeMap<String, String>;

/// One acknowledged write of the test's only client.
struct AckedWrite {
    sent: Duration,
    acknowledged: Duration,
    /// The keys after this write.
    keys: Keys,
}

#[derive(Default)]
struct Model(Vec<AckedWrite>);

fn wall_clock() -> Duration {
    UNIX_EPOCH.elapsed().expect("a clock after 1970")
}

impl Model {
    /// Sends a write to any member, and retries until a member acknowledges it.
    fn write(&mut self, urls: &[String], rng: &mut Rng) {
        let mut keys = self.0.last().map(|last| last.keys.clone()).unwrap_or_default();
        let (key, number) = (format!("/model/{}", rng.usize(..12)), self.0.len() + 1);
        let put = |key: &str| {
            Request::RequestPut(PutRequest {
                key: key.to_owned().into(),
                value: number.to_string().into(),
                ..Default::default()
            })
        };
        let change = if rng.usize(..4) == 0 {
            keys.remove(&key);
            Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.into(),
                ..Default::default()
            })
        } else {
            keys.insert(key.clone(), number.to_string());
            put(&key)
        };
        keys.insert(COUNTER.to_owned(), number.to_string());
        let request = TxnRequest {
            compare: vec![Compare {
                key: COUNTER.into(),
                result: CompareResult::Equal.into(),
                target: CompareTarget::Version.into(),
                target_union: Some(TargetUnion::Version(i64::try_from(number - 1).expect("few"))),
                ..Default::default()
            }],
            success: [put(COUNTER), change].map(|it| RequestOp { request: Some(it) }).into(),
            failure: Vec::new(),
        };
        let sent = wall_clock();
        wait_for("a write", || {
            let url = &urls[rng.usize(..urls.len())];
            call(url, async |channel| KvClient::new(channel).txn(request.clone()).await).ok()
        });
        let acknowledged = wall_clock();
        self.0.push(AckedWrite {
            sent,
            acknowledged,
            keys,
        });
    }

    /// Checks the keys restored for the Unix time `second`: they must include every write acknowledged before that
    /// time, and no write sent after it.
    #[track_caller]
    fn check(&self, second: u64, found: &Keys, what: &str) {
        let time = Duration::from_secs(second);
        let least = self.0.iter().filter(|it| it.acknowledged < time).count();
        let most = self.0.iter().filter(|it| it.sent < time).count();
        let number: usize = found.get(COUNTER).map_or(0, |it| it.parse().expect("a number"));
        assert!(
            (least..=most).contains(&number),
            "{what} at {second}: write {number}, not {least} to {most}"
        );
        let expected = number.checked_sub(1).map(|last| self.0[last].keys.clone());
        assert_eq!(*found, expected.unwrap_or_default(), "{what} at {second}");
    }
}

fn keys_at(member: &Member, revision: i64) -> Keys {
    let request = RangeRequest {
        key: "/model/".into(),
        range_end: "/model0".into(),
        revision,
        ..Default::default()
    };
    let read = || {
        call(&member.url, async |channel| {
            KvClient::new(channel).range(request.clone()).await
        })
        .ok()
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    wait_for("a read", read)
        .kvs
        .into_iter()
        .map(|pair| (text(&pair.key), text(&pair.value)))
        .collect()
}

/// A host with its member and its archiver.
struct Node {
    name: String,
    host: Host,
    member: Member,
    archiver: Archiver,
}

/// These flags keep the log short, so that a member that was down receives a snapshot.
const COMMON_FLAGS: [(&str, &str); 3] = [
    ("snapshot-count", "20"),
    ("snapshot-catchup-entries", "5"),
    ("strict-reconfig-check", "false"),
];

/// The flags of a member that joins.
fn flags(peer: &str, initial: &str) -> Vec<(&'static str, String)> {
    let flags = [
        ("listen-peer-urls", peer),
        ("initial-advertise-peer-urls", peer),
        ("initial-cluster", initial),
        ("initial-cluster-state", "existing"),
    ];
    flags
        .into_iter()
        .chain(COMMON_FLAGS)
        .map(|(flag, value)| (flag, value.to_owned()))
        .collect()
}

struct Fixture {
    directory: PathBuf,
    settings: String,
    nodes: Vec<Node>,
    replaced: usize,
}

impl Fixture {
    fn node(&self, name: &str, member: Member) -> Node {
        let host = Host::named(&member, name, &self.settings);
        Node {
            name: name.to_owned(),
            archiver: Archiver::start(&host),
            host,
            member,
        }
    }

    fn start(&mut self) {
        let flags = COMMON_FLAGS.map(|(flag, value)| format!("--{flag}={value}"));
        let members = cluster(&self.directory, &flags.each_ref().map(String::as_str));
        for (name, member) in ["n1", "n2", "n3"].into_iter().zip(members) {
            let node = self.node(name, member);
            self.nodes.push(node);
        }
    }

    /// Replaces a host with a new one that has no data, backups or state.
    fn replace(&mut self, index: usize) {
        let member = &self.nodes[index].member;
        let (id, port) = (member.id(), member.port());
        drop(self.nodes.remove(index));
        let url = &self.nodes[0].member.url;
        let peer = format!("https://127.0.0.1:{}", free_port());
        let members = wait_for("the change of the members", || {
            let list = MemberListRequest { linearizable: true };
            let listed = call(url, async |it| ClusterClient::new(it).member_list(list).await);
            let members = listed.ok()?.members;
            if members.iter().any(|member| member.id == id) {
                let remove = MemberRemoveRequest { id };
                drop(call(url, async |it| ClusterClient::new(it).member_remove(remove).await));
            } else if members.len() == 2 {
                let add = MemberAddRequest {
                    peer_urls: vec![peer.clone()],
                    is_learner: false,
                };
                drop(call(url, async |it| ClusterClient::new(it).member_add(add).await));
            } else {
                return Some(members);
            }
            None
        });
        self.replaced += 1;
        let name = format!("new-{}", self.replaced);
        let entry = |member: &proto::etcdserverpb::Member| {
            let known = Some(&member.name).filter(|name| !name.is_empty());
            format!("{}={}", known.unwrap_or(&name), member.peer_urls[0])
        };
        let initial = members.iter().map(entry).collect::<Vec<_>>().join(",");
        let data = self.directory.join(&name);
        let node = self.node(&name, start(&data, &name, port, &flags(&peer, &initial)));
        self.nodes.insert(index, node);
    }

    /// Injects one fault, then waits until all three members serve again.
    fn inject(&mut self, kind: usize, rng: &mut Rng) {
        let leader = self.nodes[0].member.leader();
        let leader_index = self.nodes.iter().position(|node| node.member.id() == leader);
        let index = leader_index
            .filter(|_| rng.usize(..2) == 0)
            .unwrap_or_else(|| rng.usize(..3));
        let downtime = Duration::from_millis(500 + rng.u64(..2_000));
        eprintln!(
            "{}: fault {kind} on {}, leader {leader_index:?}",
            now(),
            self.nodes[index].name
        );
        let node = &mut self.nodes[index];
        match kind {
            0 | 1 => {
                node.member.stop([Signal::SIGKILL, Signal::SIGTERM][kind]);
                std::thread::sleep(downtime);
                node.member.restart();
            }
            2 => {
                node.member.signal(Signal::SIGSTOP);
                std::thread::sleep(downtime);
                node.member.signal(Signal::SIGCONT);
            }
            3 => self.replace(index),
            4 => {
                let url = &self.nodes[leader_index.unwrap_or(0)].member.url;
                let target_id = self.nodes[(leader_index.unwrap_or(0) + 1) % 3].member.id();
                let request = MoveLeaderRequest { target_id };
                drop(call(url, async |it| {
                    MaintenanceClient::new(it).move_leader(request).await
                }));
            }
            5 => {
                let node = &mut self.nodes[leader_index.unwrap_or(index)];
                node.archiver.stop(Signal::SIGKILL);
                std::thread::sleep(downtime);
                node.archiver = Archiver::start(&node.host);
            }
            // These commands may fail: the archiver may hold the lock, or may have made a backup with the same name.
            _ => drop(["create", "prune"].map(|word| node.host.backup(word, &[]))),
        }
        for node in &self.nodes {
            keys_at(&node.member, 0);
        }
    }
}

pub(crate) fn number_from(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |it| it.parse().expect("a number"))
}

/// Runs the client's writes while faults are injected. Returns the earliest Unix time that the archive lists as
/// restorable.
fn write_with_faults(fixture: &mut Fixture, model: &mut Model, rng: &mut Rng) -> u64 {
    wait_for("the archive", || fixture.nodes[0].host.spans(&["--remote"]).pop());
    // An empty store is not restored unless it is named.
    let urls: Vec<String> = fixture.nodes.iter().map(|it| it.member.url.clone()).collect();
    model.write(&urls, &mut Rng::with_seed(0));
    let first = next_second();
    let mut own = rng.fork();
    let has_ended = AtomicBool::new(false);
    // Each of the seven fault kinds occurs once per seven faults, in random order.
    let mut kinds: Vec<usize> = (0..number_from("RECOVERY_FAULTS", 8) as usize)
        .map(|it| (it + 3) % 7)
        .collect();
    std::thread::scope(|scope| {
        let faults = scope.spawn(|| {
            while !kinds.is_empty() {
                fixture.inject(kinds.swap_remove(rng.usize(..kinds.len())), rng);
                next_second();
            }
            has_ended.store(true, Ordering::Relaxed);
        });
        while !has_ended.load(Ordering::Relaxed) && !faults.is_finished() {
            model.write(&urls, &mut own);
            let pause = if own.usize(..60) == 0 { 1_500 } else { own.usize(..40) };
            std::thread::sleep(Duration::from_millis(pause as u64));
        }
    });
    first
}

#[test]
#[ignore = "extended tier"]
fn undo_and_point_in_time_restore_match_acknowledged_writes() {
    let seed = number_from("TEST_SEED", 36);
    eprintln!("TEST_SEED={seed}");
    let mut rng = Rng::with_seed(seed);
    let directory = tempfile::tempdir().expect("a directory");
    let store = S3Server::plain();
    let section = store.section(&credentials(directory.path(), SECRET), "");
    let settings =
        format!("[backup]\narchive = {{ enabled = true, interval = \"1s\", keep = \"{KEEP}s\" }}\n{section}");
    let mut fixture = Fixture {
        directory: directory.path().to_owned(),
        settings: settings.clone(),
        nodes: Vec::new(),
        replaced: 0,
    };
    fixture.start();
    wait_for("the archive", || fixture.nodes[0].host.spans(&["--remote"]).pop());
    let (_neighbour_directory, neighbour) = single_member(3, 10);
    let neighbour_host = Host::for_member(&neighbour, &settings);
    let _neighbour_archiver = Archiver::start(&neighbour_host);

    let mut model = Model::default();
    let first = write_with_faults(&mut fixture, &mut model, &mut rng);
    let last = next_second();
    for node in &mut fixture.nodes {
        node.archiver.stop(Signal::SIGTERM);
    }
    let kept_from = first.max(now() - KEEP);

    // A restore time may be rejected only if it has been pruned from the archive.
    let mut restorable = Vec::new();
    for second in first.. {
        // On a busy machine the archivers can take so long to stop that they prune every second up to `last`.
        if second > last && !restorable.is_empty() {
            break;
        }
        let at = format!("@{second}");
        for node in &fixture.nodes {
            let plan = tool(&node.member, &["undo", "/model/", "--prefix", "--to", &at]);
            let revision = plan.expect("no refusal")["to_revision"].as_i64().expect("a revision");
            let keys = keys_at(&node.member, revision);
            model.check(second, &keys, &format!("undo through {}", node.name));
        }
        let node = &fixture.nodes[rng.usize(..3)];
        let data = &node.member.data;
        let plan = run(&node.host, "restore", data, &["--at", &at, "--plan"]);
        if plan.code == 8 && second < kept_from {
            plan.expect_text("nearest restorable time");
            continue;
        }
        let revision = plan.expect(4).result()["revision"].as_i64().expect("a revision");
        let keys = keys_at(&node.member, revision);
        model.check(second, &keys, &format!("restore on {}", node.name));
        restorable.push(second);
    }
    // Seconds before `kept_from` may be restorable on some hosts only.
    let newest = *restorable.last().expect("a restorable second");
    let mut any_second = || rng.u64(kept_from.min(newest)..=newest);
    let second = any_second();
    let at = format!("@{second}");
    let undo = ["undo", "/model/", "--prefix", "--yes", "--to", &at];
    tool(&fixture.nodes[1].member, &undo).expect("undone");
    model.check(second, &keys_at(&fixture.nodes[2].member, 0), "undo");

    // Restore the original cluster twice to the same time, with different writes after each restore. Then restore a
    // point in time from each of the two resulting incarnations.
    let Node { host, mut member, .. } = fixture.nodes.swap_remove(0);
    drop(fixture);
    host.configure(&settings.replace(&format!("{KEEP}s"), "1d"));
    let mut attempts = Vec::new();
    let restore = |member: &mut Member, second: u64| {
        member.stop(Signal::SIGKILL);
        run_restore(&host, &member.data, &["--at", &format!("@{second}")]).expect(0);
        member.restart();
        keys_at(member, 0)
    };
    let second = any_second();
    for count in [2, 4] {
        model.check(second, &restore(&mut member, second), "restore");
        host.backup("archive", &["--once"]).expect(0);
        member.fill(count, 1);
        host.backup("archive", &["--once"]).expect(0);
        attempts.push((*host.spans(&[]).last().expect("a span").end(), count));
    }
    for (end, count) in attempts {
        model.check(second, &restore(&mut member, end), "restore of a restore");
        let found = (0..4).filter(|number| member.get(&format!("key-{number}")).is_some());
        assert_eq!(found.count(), count as usize);
    }
}
