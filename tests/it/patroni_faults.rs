//! Counts how often a fault of one member demotes Patroni's primary, with Holdfast and with etcd. etcd needs a password,
//! so Holdfast runs with one too, besides its default.
//!
//! Each store has three members, and serves a Patroni cluster of two nodes with Patroni's default timeouts. A fault
//! begins shortly before the primary renews its lock. The stores of a test run side by side, each on a thread in its
//! own network.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use fastrand::Rng;
use holdfast_tests::cluster::{Cluster, ClusterOptions, retry};
use holdfast_tests::fixture::{PRODUCTION, block_on};
use holdfast_tests::lossy_file_system::LossyFileSystem;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::network::Network;
use holdfast_tests::patroni::{FOLLOWING, Patroni, PatroniOptions, RENEWED, Release, SqlWriter, TlsFiles};
use holdfast_tests::tools::{self, EtcdVersion};
use holdfast_tests::{pki, random};
use nix::sys::signal::Signal;
use prerequisites::require;
use tokio::time::sleep;

use crate::neighbours::add_user_with_directory;

const MEMBERS: usize = 3;
const STORES: usize = 5;
/// Patroni's default.
const LOOP_WAIT: Duration = Duration::from_secs(10);
/// Longer than `loop_wait` and `retry_timeout` together. It ends over 30 s, the lock's TTL, after the last renewal before it.
const FAULT_DURATION: Duration = Duration::from_secs(23);
/// A fault begins at most this long before a renewal, which then meets the election.
const LEAD_MILLISECONDS_MAX: u64 = 1500;
/// The stores start one after the other, because starting them all at once would starve the first ones of CPU time.
const START_INTERVAL: Duration = Duration::from_secs(4);
/// The common name of the fixture's certificate for an application.
const USER: &str = "steady";
const PASSWORD: &str = "a long password";

/// How Patroni names its user. Both ways use mutual TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Login {
    Certificate,
    /// etcd's gateway takes no user from a certificate, and refuses a certificate that names one.
    Password,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill(Victim),
    Freeze(Victim),
    StallDisk(Victim),
    /// The victim reaches no other member, but clients reach it.
    Isolate(Victim),
    /// Only the link between the leader and one follower is cut.
    CutLink(Victim),
    RollingRestart,
    /// A rolling restart from the previous release.
    Upgrade,
}

/// The role of the member with the fault, and whether the primary is connected to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    ConnectedLeader,
    ConnectedFollower,
    OtherLeader,
}

/// The ten faults of one store. Consecutive stores rotate the victims, so each kind of fault meets each victim.
fn plan(store: usize, rng: &mut Rng) -> Vec<Fault> {
    let victims = [Victim::ConnectedLeader, Victim::ConnectedFollower, Victim::OtherLeader];
    let victim = |offset: usize| victims[(store + offset) % victims.len()];
    let mut faults = vec![
        Fault::Isolate(victim(0)),
        Fault::CutLink(victim(1)),
        Fault::RollingRestart,
    ];
    for kind in [Fault::Kill, Fault::Freeze, Fault::StallDisk] {
        faults.extend([kind(victim(0)), kind(victim(2))]);
    }
    rng.shuffle(&mut faults);
    faults.insert(0, Fault::Upgrade);
    faults
}

/// A primary under a writer, and its replica. The fields are dropped in this order.
struct Database {
    writer: SqlWriter,
    _replica: Patroni,
    primary: Patroni,
}

impl Database {
    async fn start(cluster: &Cluster, login: Login) -> Database {
        let (certificate, login) = match login {
            Login::Certificate => (USER, None),
            Login::Password => ("anonymous", Some((USER, PASSWORD))),
        };
        let hosts: Vec<String> = cluster.members.iter().map(Member::address).collect();
        let start = |name| {
            Patroni::start(&PatroniOptions {
                scope: "orders",
                name,
                hosts: &hosts,
                tls: Some(TlsFiles::in_directory(pki::directory(), certificate)),
                login,
                ..PatroniOptions::default()
            })
        };

        let primary = start("a");
        primary.wait_for(RENEWED).await;
        let replica = start("b");
        replica.wait_for(FOLLOWING).await;
        Database {
            writer: primary.start_writer(),
            _replica: replica,
            primary,
        }
    }

    /// A demotion restarts PostgreSQL, and so ends the writer's session.
    fn is_demoted(&mut self) -> bool {
        self.primary.demotions() > 0 || self.writer.has_ended()
    }

    /// Waits for the primary's next renewal of its lock, or for its demotion.
    async fn wait_for_cycle(&self) {
        self.primary.wait_for_any(&[RENEWED, "demot", FOLLOWING]).await;
    }
}

/// The members are dropped before their disks.
struct Store<'a> {
    cluster: Cluster,
    disks: &'a [LossyFileSystem],
    network: &'a Network,
    /// The release after the upgrade.
    product: Product,
    rng: Rng,
}

impl Store<'_> {
    /// The member to which the primary sends its requests.
    fn connected(&self, database: &Database) -> usize {
        let log = database.primary.log();
        let (_, rest) = log.rsplit_once("Selected new etcd server ").expect("a selection");
        let is_selected = |member: &Member| rest.lines().next() == Some(&member.url());
        self.cluster.members.iter().position(is_selected).expect("a member")
    }

    /// Gives the members the roles that `victim` describes, and waits until just before the primary's next renewal.
    /// Returns the victim and, as the other end of a link, the leader or one of its followers.
    async fn aim(&mut self, victim: Victim, database: &Database) -> (usize, usize) {
        let connected = self.connected(database);
        let mut leader = self.cluster.leader_index().await;
        let should_lead = victim == Victim::ConnectedLeader;
        let other = (connected + self.rng.usize(1..MEMBERS)) % MEMBERS;
        if should_lead != (leader == connected) {
            leader = if should_lead { connected } else { other };
            self.cluster.make_leader(leader).await;
        }
        self.approach_renewal().await;
        match victim {
            Victim::ConnectedLeader => (leader, other),
            Victim::ConnectedFollower => (connected, leader),
            Victim::OtherLeader => (leader, connected),
        }
    }

    async fn approach_renewal(&mut self) {
        let lead = Duration::from_millis(self.rng.u64(..LEAD_MILLISECONDS_MAX));
        sleep(LOOP_WAIT.saturating_sub(lead)).await;
    }

    /// Causes a fault and ends it. The primary must just have renewed its lock.
    async fn suffer(&mut self, fault: Fault, database: &Database) {
        match fault {
            Fault::Kill(victim) => {
                let (index, _) = self.aim(victim, database).await;
                self.cluster.members[index].kill_process();
                sleep(FAULT_DURATION).await;
                self.cluster.members[index].launch();
            }
            Fault::Freeze(victim) => {
                let (index, _) = self.aim(victim, database).await;
                self.cluster.members[index].signal(Signal::SIGSTOP);
                sleep(FAULT_DURATION).await;
                self.cluster.members[index].signal(Signal::SIGCONT);
            }
            Fault::StallDisk(victim) => {
                let (index, _) = self.aim(victim, database).await;
                self.disks[index].slow_down(2 * FAULT_DURATION);
                sleep(FAULT_DURATION).await;
                self.disks[index].slow_down(Duration::ZERO);
            }
            Fault::Isolate(victim) => {
                let (index, _) = self.aim(victim, database).await;
                let others = (0..MEMBERS).filter(|other| *other != index);
                self.cut_links(index, others).await;
            }
            Fault::CutLink(victim) => {
                let (index, other) = self.aim(victim, database).await;
                self.cut_links(index, [other]).await;
            }
            Fault::RollingRestart | Fault::Upgrade => {
                let first = self.connected(database);
                self.approach_renewal().await;
                for offset in 0..MEMBERS {
                    let member = &mut self.cluster.members[(first + offset) % MEMBERS];
                    member.terminate_async().await;
                    member.set_product(self.product);
                    member.launch();
                    member.wait_until_ready().await;
                }
            }
        }
        self.cluster.wait_until_ready().await;
    }

    async fn cut_links(&self, index: usize, others: impl IntoIterator<Item = usize>) {
        for other in others {
            self.network.cut(index, other);
            self.network.cut(other, index);
        }
        sleep(FAULT_DURATION).await;
        self.network.heal();
    }
}

/// What one store runs on.
struct Site {
    network: Network,
    disks: Vec<LossyFileSystem>,
}

impl Site {
    fn new() -> Option<Site> {
        Some(Site {
            network: Network::new(MEMBERS)?,
            disks: (0..MEMBERS).map(|_| LossyFileSystem::new()).collect::<Option<_>>()?,
        })
    }

    /// Starts a store with the program `previous`, and runs its plan. Returns for each fault whether it has demoted the
    /// primary.
    #[expect(clippy::print_stdout, reason = "progress of a long test")]
    async fn run(&self, product: Product, login: Login, previous: &Path, number: usize, seed: u64) -> Vec<bool> {
        let data: Vec<PathBuf> = self.disks.iter().map(|disk| disk.path().join("data")).collect();
        let options = ClusterOptions {
            network: Some(&self.network),
            data: &data,
            program: Some(previous),
            ..ClusterOptions::default()
        };
        let mut store = Store {
            cluster: PRODUCTION.cluster_in(&[product; MEMBERS], &[], options).await,
            disks: &self.disks,
            network: &self.network,
            product,
            rng: random::generator(seed),
        };
        let root = store.cluster.members[0].client();
        let password = (login == Login::Password).then_some(PASSWORD);
        add_user_with_directory(&root, USER, password, "/service/orders").await;
        let mut database = Database::start(&store.cluster, login).await;
        database.wait_for_cycle().await;

        let mut outcomes = Vec::new();
        for fault in plan(number, &mut store.rng) {
            let logged = database.primary.log().len();
            store.suffer(fault, &database).await;
            database.wait_for_cycle().await;
            let log = database.primary.log().split_off(logged);
            let switches = log.matches("Selected new etcd server").count();
            let is_demoted = database.is_demoted();
            let verdict = if is_demoted { "DEMOTED" } else { "primary" };
            println!("store {number}, {fault:?}: {verdict}, {switches} changes of the member");
            if is_demoted {
                println!("--- the log of that primary\n{log}---");
                drop(database);
                retry(async || root.delete("/service/", "/service0").await).await;
                database = Database::start(&store.cluster, login).await;
                database.wait_for_cycle().await;
            }
            outcomes.push(is_demoted);
        }

        // The control: without a quorum, the primary is demoted, and both signs show it.
        store.cluster.members.truncate(1);
        database.primary.wait_for("demoted self").await;
        assert_eq!(database.primary.demotions(), 1);
        database.writer.wait_for_end().await;
        outcomes
    }
}

/// Unpacks the server of the package that `tests/tools/build-previous-release` has built.
fn previous_holdfast(into: &Path) -> PathBuf {
    let script = r#"dpkg-deb --extract target/previous-release/deb/holdfast_*.deb "$0""#;
    let mut unpack = Command::new("sh");
    let status = unpack.args(["-c", script]).arg(into).current_dir(tools::checkout());
    let is_unpacked = status.status().expect("a shell").success();
    assert!(is_unpacked, "run tests/tools/build-previous-release first");
    into.join("usr/bin/holdfast")
}

/// Runs all faults, and returns how many of them have demoted the primary. `None` if the machine cannot run them.
#[expect(clippy::print_stdout, reason = "the counts for the manual")]
fn count_demotions(product: Product, login: Login, previous: &Path) -> Option<usize> {
    let seed = random::seed(1);
    println!("TEST_SEED={seed}");
    let sites: Vec<Site> = (0..STORES).map(|_| Site::new()).collect::<Option<_>>()?;
    let outcomes: Vec<bool> = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (number, site) in sites.iter().enumerate() {
            let seed = seed.wrapping_mul(STORES as u64).wrapping_add(number as u64);
            threads.push(scope.spawn(move || {
                site.network.enter();
                block_on(Box::pin(site.run(product, login, previous, number, seed)))
            }));
            std::thread::sleep(START_INTERVAL);
        }
        let results = threads.into_iter().map(|thread| thread.join().expect("no panic"));
        results.flatten().collect()
    });

    let demotions = outcomes.iter().filter(|is_demoted| **is_demoted).count();
    println!(
        "{product:?}, {login:?}: {demotions} demotions in {} faults",
        outcomes.len()
    );
    Some(demotions)
}

fn check_holdfast(login: Login) {
    require!(Release::Latest, "dpkg-deb");
    let unpacked = tempfile::tempdir().expect("a directory");
    if let Some(demotions) = count_demotions(Product::Holdfast, login, &previous_holdfast(unpacked.path())) {
        assert_eq!(demotions, 0, "the output has the logs of the primaries");
    }
}

#[test]
#[ignore = "extended tier"]
fn no_fault_demotes_a_primary_with_a_certificate() {
    check_holdfast(Login::Certificate);
}

#[test]
#[ignore = "extended tier"]
fn no_fault_demotes_a_primary_with_a_password() {
    check_holdfast(Login::Password);
}

/// Any count passes. The control must hold, and the store must recover from each fault.
#[test]
#[ignore = "extended tier"]
fn demotions_with_etcd_are_counted() {
    require!(Release::Latest, EtcdVersion::V3_6, EtcdVersion::V3_7);
    let previous = Product::Etcd(EtcdVersion::V3_6).program();
    count_demotions(Product::Etcd(EtcdVersion::V3_7), Login::Password, &previous);
}
