//! Runs a real kube-apiserver on holdfast, while objects are written and members are killed, restarted, and replaced by
//! real etcd on the same data and back.
//!
//!     make job NAME=kubernetes-newest BUILD=debug
//!     make bench-kubernetes
//!
//! With `--compare` no faults are injected, and [`reads`] measures holdfast and etcd in turn.
//!
//! `tests/tools/build-kubernetes` builds kube-apiserver and `tests/kubernetes/load.go`, which writes the objects and
//! checks that nothing was lost and that each event was seen once.

mod reads;
mod runaway;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use clap::Parser as _;
use fastrand::Rng;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::ports::free_port;
use holdfast_tests::random;
use holdfast_tests::tools::{EtcdVersion, checkout};

const PLAINTEXT: Fixture = PRODUCTION.plaintext("the load generator starts kube-apiserver without certificates");

const TOKEN: &str = "token-of-the-test";
/// The API server compacts the revisions that are older than two such intervals.
const SHORT_COMPACTION: &str = "5s";
/// Lines of the apiserver's log that are printed after a failure.
const LINES_SHOWN: usize = 30;
/// The maximum time that the load program needs after its last write to verify all results.
const LOAD_SECONDS_MORE: u64 = 420;

/// Run a kube-apiserver on holdfast while members fail and are replaced
#[derive(clap::Parser)]
struct Options {
    /// The releases of Kubernetes
    #[arg(long, value_delimiter = ',', default_values = include_str!("../../../../kubernetes/releases").lines())]
    releases: Vec<String>,
    /// Sizes of the clusters under faults; without a value, only the runaways are tested
    #[arg(long, num_args = 0.., value_delimiter = ',', default_value = "1,3")]
    members: Vec<usize>,
    /// How long objects are written in each cluster
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// With --compare, the number of nodes whose writes accompany the reads
    #[arg(long, default_value_t = 1000)]
    nodes: u32,
    /// Print the latency of reads and the CPU time with holdfast and with etcd, over this many rounds
    #[arg(long, value_name = "ROUNDS")]
    compare: Option<usize>,
}

#[expect(clippy::print_stdout, reason = "a program that reports")]
#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let mut failed = false;
    if let Some(rounds) = options.compare {
        for release in &options.releases {
            reads::compare(release, rounds, &options).await;
        }
        return ExitCode::SUCCESS;
    }
    for release in &options.releases {
        println!("kube-apiserver {release} with clients that fill the store");
        failed |= !runaway::run(release).await;
        for members in &options.members {
            println!("kube-apiserver {release} on {members} member(s), seed {}", options.seed);
            failed |= !run(release, *members, &options).await;
        }
    }
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Runs the test for one Kubernetes release and cluster size. Returns true if nothing was lost.
#[expect(clippy::print_stdout, reason = "a program that reports")]
async fn run(release: &str, members: usize, options: &Options) -> bool {
    let mut cluster = PLAINTEXT
        .with_size(members, "kubeadm runs one member or three")
        .cluster(&vec![Product::Holdfast; members], &[])
        .await;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let urls: Vec<String> = cluster.members.iter().map(Member::url).collect();
    let port = free_port();
    let _server = start_server(&programs(release), dir.path(), &urls.join(","), port, SHORT_COMPACTION);
    let mut load = KillOnDrop(
        load_command(release, port, options)
            .spawn()
            .expect("the program was built"),
    );
    // kube-apiserver exits if it loses its store while it creates its first objects.
    runaway::wait_until_ready(port).await;

    let mut rng = random::generator(options.seed);
    let mut faults = 0;
    let latest = tokio::time::Instant::now() + Duration::from_secs(options.seconds + LOAD_SECONDS_MORE);
    let ended = loop {
        if let Some(status) = load.0.try_wait().expect("a child") {
            break status.success();
        }
        if tokio::time::Instant::now() > latest {
            println!("the load did not end in time");
            break false;
        }
        tokio::time::sleep(Duration::from_millis(rng.u64(2000..6000))).await;
        let index = rng.usize(..members);
        inject_fault(&mut cluster.members[index], &mut rng).await;
        faults += 1;
    };
    cluster.wait_for_same_hash().await;
    println!("{faults} faults; all members have the same hash");
    if !ended {
        let log = fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        println!("{}", lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n"));
    }
    ended
}

fn programs(release: &str) -> PathBuf {
    checkout().join("target/kubernetes").join(release)
}

/// The client of the API server on this port.
fn load_command(release: &str, port: u16, options: &Options) -> Command {
    let mut command = Command::new(programs(release).join("load"));
    command
        .args(["--server", &format!("https://127.0.0.1:{port}")])
        .args(["--token", TOKEN])
        .args(["--seconds", &options.seconds.to_string()])
        .args(["--seed", &options.seed.to_string()]);
    command
}

/// Kills or restarts a member, or lets real etcd run on its data for a while.
async fn inject_fault(member: &mut Member, rng: &mut Rng) {
    match rng.u64(..3) {
        0 => member.kill_process(),
        1 => drop(member.terminate_async().await),
        _ => {
            member.terminate_async().await;
            member.set_product(Product::Etcd(EtcdVersion::V3_7));
            member.launch();
            member.wait_until_ready().await;
            tokio::time::sleep(Duration::from_millis(rng.u64(..5000))).await;
            member.terminate_async().await;
            member.set_product(Product::Holdfast);
        }
    }
    member.launch();
    member.wait_until_ready().await;
}

fn start_server(programs: &Path, dir: &Path, etcd: &str, port: u16, compaction_interval: &str) -> KillOnDrop {
    let path = |name: &str| dir.join(name).display().to_string();
    let made = Command::new("openssl")
        .args(["genrsa", "-out", &path("accounts.key"), "2048"])
        .stderr(Stdio::null())
        .status();
    assert!(made.expect("openssl is installed").success());
    let users = format!("{TOKEN},admin,1,\"system:masters\"\n");
    fs::write(dir.join("tokens"), users).expect("written");
    let log = File::create(dir.join("log")).expect("a log");
    let flags = [
        ("etcd-servers", etcd.to_owned()),
        ("etcd-compaction-interval", compaction_interval.to_owned()),
        ("secure-port", port.to_string()),
        ("bind-address", "127.0.0.1".to_owned()),
        ("advertise-address", "127.0.0.1".to_owned()),
        // The default reconciler rejects a loopback address.
        ("endpoint-reconciler-type", "none".to_owned()),
        ("cert-dir", path("certificates")),
        ("token-auth-file", path("tokens")),
        ("authorization-mode", "RBAC".to_owned()),
        ("disable-admission-plugins", "ServiceAccount".to_owned()),
        ("service-cluster-ip-range", "10.0.0.0/24".to_owned()),
        ("service-account-issuer", format!("https://127.0.0.1:{port}")),
        ("service-account-key-file", path("accounts.key")),
        ("service-account-signing-key-file", path("accounts.key")),
    ];
    let server = Command::new(programs.join("kube-apiserver"))
        .args(flags.map(|(name, value)| format!("--{name}={value}")))
        .stdout(log.try_clone().expect("a file handle can be copied"))
        .stderr(log)
        .spawn();
    KillOnDrop(server.expect("the program was built"))
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already, so the error is ignored.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
