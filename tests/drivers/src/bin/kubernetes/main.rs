//! Runs a real kube-apiserver on holdfast, while objects are written and members are killed, restarted, and replaced by
//! real etcd on the same data and back.
//!
//!     make job NAME=kubernetes-newest BUILD=debug
//!     make bench-kubernetes
//!
//! With `--compare` no faults are injected: the same writes go to holdfast and to etcd in turn, and their CPU times are
//! printed.
//!
//! `tests/tools/build-kubernetes` builds kube-apiserver and `tests/kubernetes/load.go`, which writes the objects and
//! checks that nothing was lost and that each event was seen once.

mod runaway;

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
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
const SINGLE: Fixture = PLAINTEXT.single_member("measures the cost without replication");

const TOKEN: &str = "token-of-the-test";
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
    /// Print the CPU time that holdfast and etcd need for the same writes, over this many rounds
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
            compare(release, rounds, &options).await;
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
    let (_server, mut load) = start(release, dir.path(), &urls, port, options, Stdio::inherit());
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

/// Prints the CPU time of both stores for each write that was acknowledged to the same clients.
#[expect(clippy::print_stdout, reason = "a program that reports")]
async fn compare(release: &str, rounds: usize, options: &Options) {
    println!("kube-apiserver {release}: CPU time of the store for each write of an object");
    for round in 0..rounds {
        let mut products = [Product::Holdfast, Product::Etcd(EtcdVersion::V3_7)];
        // Alternate the order, so that background load does not always affect the same product.
        products.rotate_left(round % 2);
        for product in products {
            let member = SINGLE.start(product).await;
            let dir = tempfile::tempdir().expect("a temporary directory");
            let (_server, load) = start(
                release,
                dir.path(),
                &[member.url()],
                free_port(),
                options,
                Stdio::piped(),
            );
            let before = member.cpu_time();
            let stdout = load.output();
            let took = member.cpu_time() - before;
            let report: Report = serde_json::from_slice(&stdout).expect("the load prints what it did");
            let each = took.as_secs_f64() * 1e6 / f64::from(report.acknowledged);
            println!(
                "{product:?}: {each:.0} us ({} writes, {} events)",
                report.acknowledged, report.events
            );
        }
    }
}

/// The report that the load program prints.
#[derive(serde::Deserialize)]
struct Report {
    acknowledged: u32,
    events: u32,
}

/// Starts a kube-apiserver on this store, and the program that writes objects.
fn start(
    release: &str,
    dir: &Path,
    store: &[String],
    port: u16,
    options: &Options,
    output: Stdio,
) -> (KillOnDrop, KillOnDrop) {
    let programs = checkout().join("target/kubernetes").join(release);
    let server = start_server(&programs, dir, &store.join(","), port);
    let load = Command::new(programs.join("load"))
        .args(["--server", &format!("https://127.0.0.1:{port}")])
        .args(["--token", TOKEN])
        .args(["--seconds", &options.seconds.to_string()])
        .args(["--seed", &options.seed.to_string()])
        .stdout(output)
        .spawn();
    (KillOnDrop(server), KillOnDrop(load.expect("the program was built")))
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

fn start_server(programs: &Path, dir: &Path, etcd: &str, port: u16) -> Child {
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
        // Revisions older than two intervals are compacted.
        ("etcd-compaction-interval", "5s".to_owned()),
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
    Command::new(programs.join("kube-apiserver"))
        .args(flags.map(|(name, value)| format!("--{name}={value}")))
        .stdout(log.try_clone().expect("a file handle can be copied"))
        .stderr(log)
        .spawn()
        .expect("the program was built")
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl KillOnDrop {
    /// Waits until the process exits, and returns its standard output.
    fn output(mut self) -> Vec<u8> {
        let mut stdout = Vec::new();
        let mut output = self.0.stdout.take().expect("a pipe");
        output.read_to_end(&mut stdout).expect("readable");
        let ended = self.0.wait().expect("a child");
        assert!(ended.success(), "the load found faults");
        stdout
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already, so the error is ignored.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
