//! Checks which backup a restore chooses, and what pruning removes, through the years of a cluster with TLS and
//! authentication: it begins with etcd members, loses its quorum, is cloned, starts empty and has wrong clocks.
//!
//! After each event:
//!
//! - a restore on a new host gives the newest backed-up data of the intended cluster, or refuses;
//! - that data, and each time that the archive has offered, can be restored by naming the cluster;
//! - no revision is served twice.
//!
//! `TEST_SEED` selects the order of the events.

use std::path::PathBuf;

use fastrand::Rng;
use holdfast_tests::clocks::FakeClocks;
use holdfast_tests::member::Product;
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::EtcdVersion;
use nix::sys::signal::Signal;

use crate::archive::next_second;
use crate::disaster::{FORCE, run, run_restore};
use crate::host::{CommandOutput, Host, run_command, wait_for};
use crate::member::{Member, cluster_of, start};
use crate::recovery_model::number_from;
use crate::s3_server::{S3Server, SECRET, credentials};

const KEY: &str = "state";
const RETENTION: &str = "retention = { hourly = 1, daily = 0, weekly = 0 }";

#[derive(Clone, Copy, Debug)]
enum Event {
    Clone,
    EmptyStart,
    WrongClock,
    TotalLoss,
    RepeatedRestore,
}

struct World {
    /// The setting of the bucket.
    bucket: String,
    clocks: FakeClocks,
    host: Host,
    member: Member,
    /// The value of [`KEY`], the revision and the incarnation of the newest good backup.
    value: u64,
    revision: u64,
    incarnation: String,
    /// The highest revision that the cluster has served.
    served: i64,
    /// A time that must stay restorable, with its incarnation and revision.
    promised: Option<(u64, String, u64)>,
    /// Whether a member that started empty has left a backup with keys, so that a refusal is right.
    is_ambiguous: bool,
}

fn settings(bucket: &str, name: &str, keep: &str) -> String {
    let archive = format!("archive = {{ enabled = true, interval = \"1s\", keep = \"{keep}\" }}");
    format!("[cluster]\ntoken = \"{name}\"\n[backup]\n{RETENTION}\n{archive}\n{bucket}")
}

fn production(bucket: &str) -> String {
    settings(bucket, "holdfast-cluster", "1d")
}

/// A host without data or state, its data directory and its client port.
fn new_host(settings: &str) -> (Host, PathBuf, u16) {
    let port = free_port();
    let host = Host::at(&format!("https://127.0.0.1:{port}"), "n1", settings);
    let data = host.path("data");
    std::fs::create_dir(&data).expect("a directory");
    (host, data, port)
}

/// Does what the backup timer does, in a second of its own.
fn back_up(host: &Host) -> CommandOutput {
    next_second();
    let created = host.backup("create", &[]).expect(0);
    host.backup("prune", &[]).expect(0);
    created
}

impl World {
    fn write_and_back_up(&mut self) {
        self.value += 1;
        self.member.put(KEY, &self.value.to_string());
        self.served = self.member.revision();
        let created = back_up(&self.host);
        let meta = &created.result()["backup"];
        self.revision = meta["revision"].as_u64().expect("a revision");
        self.incarnation = ["cluster_id", "incarnation"]
            .iter()
            .filter_map(|key| meta[key].as_str())
            .collect::<Vec<_>>()
            .join("-");
    }

    fn archive(&mut self) {
        let second = next_second();
        self.host.backup("archive", &["--once"]).expect(0);
        let is_offered = self.host.spans(&[]).iter().any(|span| span.contains(&second));
        if is_offered && self.promised.as_ref().is_none_or(|(_, id, _)| *id != self.incarnation) {
            self.promised = Some((second, self.incarnation.clone(), self.revision));
        }
    }

    fn check(&self) {
        let (host, data, _) = new_host(&production(&self.bucket));
        let plan = |arguments: &[&str]| run(&host, "restore", &data, &[arguments, &["--plan"]].concat());
        for source in ["--remote", "--at=latest"] {
            let mut chosen = plan(&[source]);
            if self.is_ambiguous {
                assert!([3, 8].contains(&chosen.code), "{chosen:#?}");
                chosen.expect_text(&format!("--from-cluster {}: holdfast-cluster", self.incarnation));
                chosen = plan(&[source, "--from-cluster", &self.incarnation]);
            }
            assert_eq!(chosen.expect(4).result()["revision"], self.revision, "{source}");
        }
        if let Some((second, id, revision)) = &self.promised {
            let restored = plan(&[&format!("--at=@{second}"), "--from-cluster", id]).expect(4);
            assert_eq!(restored.result()["revision"], *revision);
        }
    }

    fn check_restored_member(&mut self) {
        self.member.leader();
        assert_eq!(self.member.get(KEY), Some(self.value.to_string().into_bytes()));
        assert!(self.member.revision() > self.served, "a revision is served twice");
        self.member.put("never backed up", "");
        self.served = self.member.revision();
    }

    fn restore_on_new_host(&mut self) {
        self.member.stop(Signal::SIGKILL);
        let (host, data, port) = new_host(&production(&self.bucket));
        let cluster = format!("--from-cluster={}", self.incarnation);
        let mut arguments = vec!["--at=latest"];
        arguments.extend(self.is_ambiguous.then_some(&*cluster));
        run_restore(&host, &data, &arguments).expect(0);
        (self.member, self.host) = (start(&data, "n1", port, &[]), host);
        self.check_restored_member();
    }

    /// A member misses a write, makes a backup while it is alone, and the quorum is recovered on another.
    fn lose_quorum(&mut self, mut stale: Member, mut third: Member) {
        self.write_and_back_up();
        stale.get(KEY);
        stale.signal(Signal::SIGSTOP);
        // The paused member would find the next entries in the sockets of the present processes.
        for member in [&mut self.member, &mut third] {
            member.stop(Signal::SIGKILL);
        }
        for member in [&mut self.member, &mut third] {
            member.restart();
        }
        self.write_and_back_up();
        drop(third);
        self.member.stop(Signal::SIGTERM);
        stale.signal(Signal::SIGCONT);
        wait_for("the loss of the leader", || {
            stale.status().filter(|status| status.leader == 0)
        });
        back_up(&Host::for_member(&stale, &production(&self.bucket))).expect_text("no quorum");
        self.check();

        stale.stop(Signal::SIGKILL);
        let recover = |flag| run(&self.host, FORCE, &self.member.data, &[flag]);
        let plan = recover("--plan").expect(4);
        let chosen = plan.lines.iter().find(|line| line["chosen"] == true).expect("a choice");
        assert_eq!(chosen["source"]["position"]["revision"], self.revision);
        recover("--confirm=holdfast-cluster").expect(0);
        self.member.restart();
        self.check_restored_member();
    }

    fn execute(&mut self, event: Event, rng: &mut Rng) {
        match event {
            Event::Clone => {
                let (host, data, port) = new_host(&settings(&self.bucket, "staging", "2s"));
                run(
                    &host,
                    "restore",
                    &data,
                    &["--from-cluster", &self.incarnation, "--confirm=staging"],
                )
                .expect(0);
                let clone = start(&data, "n1", port, &[]);
                clone.put(KEY, "staging");
                back_up(&host);
                host.backup("archive", &["--once"]).expect(0);
            }
            Event::EmptyStart => {
                self.member.stop(Signal::SIGKILL);
                std::fs::remove_dir_all(self.member.data.join("member")).expect("removed");
                let mut empty = start(&self.member.data, "n1", self.member.port(), &[]);
                empty.wait_until_ready();
                if rng.bool() {
                    empty.put(KEY, "from a client that has reconnected");
                    self.is_ambiguous = true;
                }
                back_up(&self.host);
                let data = empty.kill();
                run_restore(&self.host, &data, &[])
                    .expect(8)
                    .expect_text(&self.incarnation);
                self.check();
                run_restore(&self.host, &data, &["--from-cluster", &self.incarnation]).expect(0);
                self.member.restart();
                self.check_restored_member();
                self.write_and_back_up();
                // The operator has decided.
                self.is_ambiguous = false;
            }
            Event::WrongClock => {
                self.clocks.set(0, if rng.bool() { 30 } else { -30 });
                let run = |command| run_command(self.host.backup_command(command).envs(self.clocks.environment(0)));
                // The bucket may reject the signatures of such a host, so only the local backup is certain.
                run("create").expect_text("saved");
                run("prune");
            }
            Event::TotalLoss => self.restore_on_new_host(),
            Event::RepeatedRestore => {
                self.restore_on_new_host();
                self.restore_on_new_host();
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn restore_gives_the_intended_data_or_refuses() {
    run_model(1);
}

#[test]
#[ignore = "extended tier"]
fn restore_gives_the_intended_data_or_refuses_with_second_seed() {
    run_model(2);
}

#[test]
#[ignore = "extended tier"]
fn restore_gives_the_intended_data_or_refuses_with_third_seed() {
    run_model(3);
}

fn run_model(default_seed: u64) {
    let Some(clocks) = FakeClocks::new(1) else {
        return;
    };
    prerequisites::require!(prerequisites::Need::Etcd("3.7"));
    let seed = number_from("TEST_SEED", default_seed);
    eprintln!("TEST_SEED={seed}");
    let mut rng = Rng::with_seed(seed);
    let directory = tempfile::tempdir().expect("a directory");
    let store = S3Server::plain();
    let bucket = store.section(&credentials(directory.path(), SECRET), "");
    let products = [Product::Holdfast, Product::Holdfast, Product::Etcd(EtcdVersion::V3_7)];
    let mut members = cluster_of(products, directory.path(), &[]);
    let member = members.remove(0);
    let mut world = World {
        host: Host::for_member(&member, &production(&bucket)),
        bucket,
        clocks,
        member,
        value: 0,
        revision: 0,
        incarnation: String::new(),
        served: 0,
        promised: None,
        is_ambiguous: false,
    };
    rng.shuffle(&mut members);
    world.lose_quorum(members.remove(0), members.remove(0));

    let mut events = [
        Event::Clone,
        Event::EmptyStart,
        Event::WrongClock,
        Event::TotalLoss,
        Event::RepeatedRestore,
    ];
    rng.shuffle(&mut events);
    for event in events {
        eprintln!("{event:?}");
        world.write_and_back_up();
        world.archive();
        world.write_and_back_up();
        world.host.backup("archive", &["--once"]).expect(0);
        world.execute(event, &mut rng);
        world.check();
    }
}
