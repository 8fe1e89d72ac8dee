//! A member that cannot serve fails no more writes than etcd does in the same state.
//!
//! The client is etcd's Go library with all three endpoints, as in kube-apiserver. Each test prints its row of the table in
//! `docs/concepts/unavailable-members.md`.

use std::fmt;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_tests::cluster::{Cluster, ClusterOptions, SMALL_LOG, retry, retry_delete};
use holdfast_tests::damage::{Bit, flip};
use holdfast_tests::fixture::{PRODUCTION, block_on};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::network::Network;
use holdfast_tests::proxy::{LinkQuality, Proxy};
use holdfast_tests::tools::grpc_client;
use holdfast_tests::{http, pki, random};
use prerequisites::{Need, require};
use proto::etcdserverpb::{HashRequest, MemberRemoveRequest};
use tonic::Status;

use crate::rejoining::{roll_back_majority, wait_until_diverged};

/// The clients that write, one put after the other, while a member enters its state.
const WRITERS: usize = 20;
/// The puts that are sent once the member is in its state. The client's round robin divides them evenly.
const PUTS: usize = 60;
/// An election on a loaded machine loses writes too, so a worse result counts only if it recurs this often.
const ATTEMPTS: usize = 3;
/// Leaves both products fewer than this many connections for clients.
const FILES_MAX: usize = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Killed,
    Starting,
    Stopping,
    Removed,
    Damaged,
    Diverged,
    WithoutLeader,
    ReceivingSnapshot,
    AtConnectionLimit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Follower,
    Leader,
}

macro_rules! comparisons {
    ($($name:ident: $state:ident, $role:ident;)*) => {$(
        #[test]
        #[ignore = "extended tier"]
        fn $name() {
            compare(State::$state, Role::$role);
        }
    )*};
}

comparisons! {
    killed_follower_is_no_worse_than_etcd: Killed, Follower;
    killed_leader_is_no_worse_than_etcd: Killed, Leader;
    starting_member_is_no_worse_than_etcd: Starting, Follower;
    stopping_follower_is_no_worse_than_etcd: Stopping, Follower;
    stopping_leader_is_no_worse_than_etcd: Stopping, Leader;
    removed_follower_is_no_worse_than_etcd: Removed, Follower;
    removed_leader_is_no_worse_than_etcd: Removed, Leader;
    damaged_follower_is_no_worse_than_etcd: Damaged, Follower;
    damaged_leader_is_no_worse_than_etcd: Damaged, Leader;
    diverged_member_is_no_worse_than_a_dead_etcd: Diverged, Follower;
    member_without_leader_is_no_worse_than_etcd: WithoutLeader, Follower;
    member_receiving_a_snapshot_is_no_worse_than_etcd: ReceivingSnapshot, Follower;
    member_at_its_connection_limit_is_no_worse_than_etcd: AtConnectionLimit, Follower;
}

/// Numbers of failed writes.
#[derive(Clone, Copy, Debug)]
struct Failures {
    /// Of the [`WRITERS`]. `None` if the number would only measure how long the test takes to reach the state.
    during_change: Option<usize>,
    /// Of the [`PUTS`].
    in_state: usize,
}

impl fmt::Display for Failures {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let during_change = self.during_change.map_or(String::new(), |count| count.to_string());
        write!(formatter, "{during_change} | {}", self.in_state)
    }
}

#[expect(clippy::print_stdout, reason = "the table for the documentation")]
fn compare(state: State, role: Role) {
    require!(Need::GrpcClients, Product::reference(), "prlimit");
    // etcd has no such state.
    let etcd_state = if state == State::Diverged { State::Killed } else { state };
    // If a member ends abruptly, the writes in flight to it are lost. They are about a third, but chance decides.
    let is_abrupt = matches!(state, State::Killed | State::Removed | State::Damaged);
    let in_flight = if is_abrupt { WRITERS / 2 } else { 0 };

    let Some(etcd) = measure(Product::reference(), etcd_state, role) else {
        return;
    };
    let allowed = etcd.during_change.unwrap_or(0).max(in_flight);
    for _ in 0..ATTEMPTS {
        let ours = measure(Product::Holdfast, state, role).expect("a second network");
        println!("| {state:?} | {role:?} | {etcd} | {ours} |");
        if ours.in_state <= etcd.in_state && ours.during_change.unwrap_or(0) <= allowed {
            return;
        }
    }
    panic!("more writes fail than with etcd");
}

/// Returns `None` if the machine allows no virtual network.
fn measure(product: Product, state: State, role: Role) -> Option<Failures> {
    let network = Network::new(3)?;
    let run = || {
        network.enter();
        block_on(async {
            let mut scenario = Scenario::new(product, state, role, &network).await;
            Box::pin(scenario.run(state)).await
        })
    };
    // A separate thread, because it moves to another network namespace.
    let measured = std::thread::scope(|scope| scope.spawn(run).join());
    Some(measured.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

struct Scenario {
    cluster: Cluster,
    proxy: Proxy,
    hosts: Vec<String>,
    /// The index of the member that cannot serve.
    victim: usize,
    client: GoClient,
}

impl Scenario {
    async fn new(product: Product, state: State, role: Role, network: &Network) -> Scenario {
        let flags: &[&str] = match (state, product) {
            (State::ReceivingSnapshot, _) => &SMALL_LOG,
            (State::Damaged, Product::Holdfast) => &["--scrub-interval=1s"],
            (State::Damaged, Product::Etcd(_)) => &["--experimental-corrupt-check-time=1s"],
            _ => &[],
        };
        let proxy = Proxy::new(network, 0);
        let options = ClusterOptions {
            network: Some(network),
            proxy: Some(&proxy),
            ..ClusterOptions::default()
        };
        let cluster = PRODUCTION.cluster_in(&[product; 3], flags, options).await;
        let victim = (cluster.leader_index().await + usize::from(role == Role::Follower)) % 3;
        let mut client = GoClient::connect(&cluster);
        client.run("reach 3").await;
        Scenario {
            cluster,
            proxy,
            hosts: network.addresses().collect(),
            victim,
            client,
        }
    }

    async fn run(&mut self, state: State) -> Failures {
        match state {
            State::Killed => self.change(async |this| this.victim().kill_process()).await,
            State::Starting => self.start().await,
            State::Stopping => {
                self.change(async |this| _ = this.victim().terminate_async().await)
                    .await
            }
            State::Removed => self.change(Scenario::remove).await,
            State::Damaged => self.damage().await,
            State::Diverged => self.diverge().await,
            State::WithoutLeader => {
                self.isolate().await;
                self.send().await
            }
            State::ReceivingSnapshot => self.receive_snapshot().await,
            State::AtConnectionLimit => self.exhaust_connections().await,
        }
    }

    fn victim(&mut self) -> &mut Member {
        &mut self.cluster.members[self.victim]
    }

    fn other(&self) -> &Member {
        &self.cluster.members[(self.victim + 1) % 3]
    }

    /// Counts the failures in the current state.
    async fn send(&mut self) -> Failures {
        Failures {
            during_change: None,
            in_state: self.client.run(&format!("send {PUTS}")).await,
        }
    }

    /// Counts the failures during a change, and after it.
    async fn change(&mut self, change: impl AsyncFnOnce(&mut Scenario)) -> Failures {
        self.client.run(&format!("start {WRITERS}")).await;
        change(self).await;
        // The change lasts until the others have a leader.
        let other = self.other().client();
        wait_until(async || other.is_serving().await).await;
        Failures {
            during_change: Some(self.client.run("stop").await),
            ..self.send().await
        }
    }

    /// The state is that of a member that waits for its peers, and the change is the rest of its start.
    async fn start(&mut self) -> Failures {
        self.victim().kill_process();
        self.cut_off();
        self.victim().launch();
        let address = self.victim().address();
        wait_until(async || tokio::net::TcpStream::connect(&address).await.is_ok()).await;
        let waiting = self.send().await;

        self.client.run(&format!("start {WRITERS}")).await;
        self.proxy.heal();
        self.client.run("reach 3").await;
        Failures {
            during_change: Some(self.client.run("stop").await),
            ..waiting
        }
    }

    async fn remove(&mut self) {
        let id = self.victim().id().await;
        let other = self.other().client();
        retry_delete(async || other.cluster.clone().member_remove(MemberRemoveRequest { id }).await).await;
        wait_until(async || self.victim().exited().is_some()).await;
    }

    /// Holdfast's member exits, and etcd raises an alarm.
    async fn damage(&mut self) -> Failures {
        let mut client = self.victim().client();
        retry(async || client.put("damaged", "the-value").await).await;
        // Holdfast writes its file for a hash, and etcd for a defragmentation.
        client.defragment().await.expect("defragmented");
        client.maintenance.hash(HashRequest {}).await.expect("a hash");
        flip(&self.victim().dir().database(), "the-value", Bit::InText);

        let other = self.other().client();
        let has_alarm = async || {
            other
                .try_status()
                .await
                .is_ok_and(|status| format!("{:?}", status.errors).contains("CORRUPT"))
        };
        self.change(async |this| wait_until(async || this.victim().exited().is_some() || has_alarm().await).await)
            .await
    }

    async fn diverge(&mut self) -> Failures {
        let _directories = roll_back_majority(&mut self.cluster).await;
        self.victim = 0;
        self.client = GoClient::connect(&self.cluster);
        self.client.run("reach 2").await;
        self.change(async |this| {
            this.victim().launch();
            wait_until_diverged(this.victim()).await;
        })
        .await
    }

    fn cut_off(&self) {
        for host in &self.hosts {
            self.proxy.cut(host, &self.hosts[self.victim]);
            self.proxy.cut(&self.hosts[self.victim], host);
        }
    }

    /// Cuts the member off from its peers, and waits until it has noticed that.
    async fn isolate(&mut self) {
        self.cut_off();
        wait_until(async || metric(self.victim(), "etcd_server_has_leader") == 0.0).await;
    }

    async fn receive_snapshot(&mut self) -> Failures {
        // These 8 MiB take 80 s to arrive.
        let slow = LinkQuality {
            bytes_per_second: 100 << 10,
            ..LinkQuality::default()
        };
        let other = self.other().client();
        let mut generator = random::generator(0);
        for number in 0..16 {
            let mut value = vec![0; 512 << 10];
            generator.fill(&mut value);
            retry(async || other.put(format!("large-{number}"), value.clone()).await).await;
        }
        self.cluster.wait_for_same_hash().await;

        // The entries that the leader has already sent arrive after the cut, so there must be more.
        self.isolate().await;
        for _ in 0..100 {
            join_all((0..50).map(|_| retry(async || other.put("missed", "").await))).await;
        }
        self.proxy.set_for_host(&self.hosts[self.victim], slow);
        self.proxy.heal();

        let is_receiving = |member: &Member| metric(member, "etcd_network_snapshot_receive_inflights_total") > 0.0;
        wait_until(async || is_receiving(self.victim())).await;
        let failures = self.send().await;
        let installed = metric(self.victim(), "etcd_network_snapshot_receive_success");
        assert!(installed == 0.0, "the snapshot has arrived too early");
        failures
    }

    /// The client connects when the member is already at its limit.
    async fn exhaust_connections(&mut self) -> Failures {
        self.victim().limit_files(FILES_MAX);
        self.victim().restart().await;
        let mut held = Vec::new();
        let mut refusals = 0;
        while refusals < ATTEMPTS {
            let client = self.victim().client();
            // Holdfast closes a further connection, and etcd leaves it in the backlog.
            let served = tokio::time::timeout(Duration::from_secs(2), client.is_serving()).await;
            refusals = if served == Ok(true) { 0 } else { refusals + 1 };
            held.push(client);
            assert!(held.len() < FILES_MAX, "the member has no limit");
        }

        let _earlier = std::mem::replace(&mut self.client, GoClient::connect(&self.cluster));
        self.client.run("reach 2").await;
        self.send().await
    }
}

async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    retry(async || {
        let unmet = || Status::unavailable("the member has not reached its state");
        condition().await.then_some(()).ok_or_else(unmet)
    })
    .await;
}

/// The sum of all series with this name.
fn metric(member: &Member, name: &str) -> f64 {
    let page = http::request("GET", &member.endpoint(), "/metrics").body;
    let samples = page.lines().filter(|line| line.starts_with(name));
    samples
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

/// A process of `tests/clients/etcd/writer.go`, which describes the commands.
struct GoClient {
    process: Child,
    /// Absent while a command runs.
    output: Option<BufReader<ChildStdout>>,
}

impl GoClient {
    fn connect(cluster: &Cluster) -> GoClient {
        let mut command = Command::new(grpc_client("etcd/writer"));
        pki::add_credentials(command.args(cluster.members.iter().map(Member::url)));
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = spawned.expect("the writer runs");
        let output = process.stdout.take().map(BufReader::new);
        GoClient { process, output }
    }

    async fn run(&mut self, command: &str) -> usize {
        writeln!(self.process.stdin.as_ref().expect("a pipe"), "{command}").expect("the writer reads");
        let mut output = self.output.take().expect("a pipe");
        // The proxy between the members runs on this thread.
        let read = tokio::task::spawn_blocking(move || {
            let mut line = String::new();
            output.read_line(&mut line).expect("text");
            (output, line)
        });
        let (output, line) = read.await.expect("no panic");
        self.output = Some(output);
        line.trim().parse().expect("a number")
    }
}

impl Drop for GoClient {
    fn drop(&mut self) {
        // The process may have exited already, so the errors are ignored.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
