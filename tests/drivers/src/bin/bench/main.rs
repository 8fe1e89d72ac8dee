//! Compares holdfast with real etcd on this host. Both run at the same time and the loads alternate between them, so
//! that other activity on the host affects both alike. The client runs on the same host, so the most reliable
//! measurement is the server's CPU time per operation; the client itself needs a few microseconds per operation. For
//! the watch loads, an operation is an event that reaches its watcher.
//!
//!     make bench                                      # the table of docs/reference/performance.md
//!     cargo run --release -p test-drivers --bin bench -- --help

mod bulk;
mod calls;
mod chart;
mod cluster;
mod connection;
mod deployed;
mod fan_out;
mod features;
mod history;
mod housekeeping;
mod join;
mod large;
mod measurement;
mod noisy_neighbour;
mod prefixes;
mod sizing;
mod slow_disks;
mod startup;
mod sustained;
mod tls;
mod verify_writes;

use std::path::PathBuf;

use clap::Parser as _;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::tools::EtcdVersion;

use crate::calls::Call;
use crate::connection::ServerAddress;
use crate::fan_out::FanOut;
use crate::measurement::Measurement;
use crate::prefixes::WatchLayout;
use crate::tls::Certificates;

const PLAINTEXT: Fixture = PRODUCTION.plaintext("`deployed` adds TLS and authentication step by step");
const SINGLE: Fixture = PLAINTEXT.single_member("measures the cost without replication");

/// Calls share at most this many connections, as in real clients.
const CONNECTIONS_MAX: usize = 4;

/// A load that runs on both Holdfast and etcd.
enum Load {
    /// Calls, with this many in flight.
    Calls(&'static str, usize, Call),
    /// Like `Calls`, over TLS.
    Encrypted(&'static str, usize, Call),
    /// Puts of a key with this many watchers.
    Watch(&'static str, usize),
    /// Puts, with this many in flight, under prefixes that are watched.
    Prefixes(&'static str, usize, WatchLayout),
}

const LOADS: [Load; 21] = [
    Load::Calls("put 256 B, one client", 1, Call::Put { bytes: 256 }),
    Load::Calls("put 256 B, four clients", 4, Call::Put { bytes: 256 }),
    Load::Calls("put 256 B, 64 in flight", 64, Call::Put { bytes: 256 }),
    Load::Calls("put 1 KiB, 512 in flight", 512, Call::Put { bytes: 1024 }),
    Load::Calls("linearizable get, 64 in flight", 64, Call::Get),
    Load::Calls("serializable get, 64 in flight", 64, Call::SerializableGet),
    Load::Calls("80 % gets, 20 % puts, 64", 64, Call::Mixed),
    Load::Encrypted("put over TLS, 64 in flight", 64, Call::Put { bytes: 256 }),
    Load::Encrypted("linearizable get over TLS, 64", 64, Call::Get),
    Load::Calls("list of 500 x 1 KiB, 64 in flight", 64, Call::ListPods),
    Load::Calls("page of 500 of 10,000, 8 in flight", 8, Call::List { keys: 500 }),
    Load::Calls("list of 10,000, 2 in flight", 2, Call::List { keys: 10_000 }),
    Load::Calls("create (txn), 64 in flight", 64, Call::Create),
    Load::Calls("update (get, txn), 64 in flight", 64, Call::Update),
    Load::Calls("lease (grant, put, revoke), 64", 64, Call::Lease),
    Load::Calls("renewal of a lease, 64 in flight", 64, Call::Renew),
    Load::Watch("events to 1 watcher", 1),
    Load::Watch("events to 100 watchers", 100),
    Load::Watch("events to 10,000 watchers", 10_000),
    Load::Prefixes(
        "events to 200 streams, 4 writers",
        4,
        WatchLayout {
            prefixes: 1,
            streams: 50,
            value_bytes: 1024,
        },
    ),
    Load::Prefixes("puts to 200 watched prefixes, 64", 64, WatchLayout::ONE_PREFIX_EACH),
];

/// The two parts of PGO training. They take different paths: batches are large in one, and small in the other.
#[derive(Clone, Copy, clap::ValueEnum)]
enum Training {
    /// Each kind of call, as fast as possible
    Saturated,
    /// The load of a Kubernetes cluster, at a fixed rate
    Sustained,
}

/// Compare holdfast with real etcd on this host. Benchmarks that take a size run only if their option is set.
#[derive(clap::Parser)]
struct Options {
    /// Seconds for each load, round and server
    #[arg(long, value_name = "N", default_value_t = 5)]
    seconds: u64,
    /// Rounds, in which the servers alternate
    #[arg(long, value_name = "N", default_value_t = 3)]
    rounds: usize,
    /// Run only the loads whose name contains this text
    #[arg(long, value_name = "TEXT", default_value = "")]
    only: String,
    /// Sizes of the Kubernetes clusters whose load is sustained, in ascending order
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "1000,5000,10000,25000,50000"
    )]
    #[arg(value_parser = clap::value_parser!(u64).range(100..))]
    nodes: Vec<u64>,
    /// Windows of a sustained load; each but the first begins with a compaction
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..))]
    windows: u32,
    /// Seconds for each window
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    window_seconds: u64,
    /// Compare the database of Kubernetes clusters of these sizes with the prediction of `provision size`
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..))]
    sized_nodes: Vec<u64>,
    /// Keys that the noisy neighbour lists and deletes
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    noisy_keys: u64,
    /// Run these loads on holdfast alone and print nothing; `packaging/tools/build-server` uses this for PGO training
    #[arg(long, value_name = "LOADS", num_args = 0..=1, default_missing_value = "saturated")]
    rehearse: Option<Training>,
    /// Measure compaction, space reclamation and backups of a database with this many MiB of history
    #[arg(long, value_name = "MIB", default_value_t = 0)]
    housekeeping: u64,
    /// Measure a start with this many keys
    #[arg(long, value_name = "N", default_value_t = 0)]
    keys: u64,
    /// Size of the values of those keys
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    value_bytes: usize,
    /// Fill, back up, restart, extend and compact a cluster with a database of this many MiB; needs three times that on
    /// disk
    #[arg(long, value_name = "MIB", value_delimiter = ',')]
    large: Vec<u64>,
    /// Draw the CPU time saved on three members to this SVG file
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
    /// Measure the compaction of this many revisions
    #[arg(long, value_name = "N", default_value_t = 0)]
    revisions: u64,
    /// Measure this many updates, with compactions between them
    #[arg(long, value_name = "N", default_value_t = 0)]
    updates: u64,
    /// Measure failovers in clusters of three, and add a member when they hold this many MiB
    #[arg(long, value_name = "MIB", default_value_t = 0)]
    cluster: u64,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let options = Options::parse();
    match options.rehearse {
        Some(Training::Saturated) => {
            run_pgo_training(options.seconds).await;
            deployed::run_pgo_training(options.seconds).await;
        }
        Some(Training::Sustained) => sustained::run_pgo_training(&options).await,
        None => compare(&options).await,
    }
}

async fn compare(options: &Options) {
    measurement::print_command();
    sustained::run(options).await;
    deployed::run(options).await;
    if options.keys > 0 {
        startup::run(options.keys, options.value_bytes).await;
    }
    compare_single_members(options).await;
    features::run(options).await;
    noisy_neighbour::run(options).await;
    slow_disks::run(options).await;
    join::run(options).await;
    sizing::run(options).await;
    for mebibytes in &options.large {
        large::run(*mebibytes).await;
    }
    if options.housekeeping > 0 {
        housekeeping::run(options.housekeeping).await;
    }
    if options.revisions > 0 || options.updates > 0 {
        history::run(options.revisions, options.updates).await;
    }
    if options.cluster > 0 {
        cluster::run_failover_and_join(options.cluster).await;
    }
}

/// The servers that are compared.
fn products() -> [Product; 2] {
    [Product::subject(), Product::Etcd(EtcdVersion::V3_7)]
}

async fn compare_single_members(options: &Options) {
    let loads: Vec<_> = LOADS
        .iter()
        .filter(|load| format!("1 member: {}", load.name()).contains(&options.only))
        .collect();
    if loads.is_empty() {
        return;
    }
    let (certificates, mut members) = (Certificates::generate(), Vec::new());
    for product in products() {
        members.push(start(product, &certificates).await);
    }
    measurement::print_header("1 member");
    for load in loads {
        let mut measured = [Measurement::default(), Measurement::default()];
        for round in 0..options.rounds {
            for turn in 0..members.len() {
                // The order of the servers alternates between rounds.
                let which = (turn + round) % members.len();
                run(load, &members[which], options.seconds, &mut measured[which]).await;
            }
        }
        measurement::print_load(load.name(), &mut measured);
    }
}

/// Starts a member, and returns it with the address of its TLS listener.
async fn start(product: Product, certificates: &Certificates) -> (Member, ServerAddress) {
    let flags = ["--quota-backend-bytes", "8589934592", "--log-level", "warn"];
    let mut member = SINGLE.start_on(product, MemberDir::new(), &flags).await;
    let encrypted = certificates.add_listener(&mut member);
    member.wait_until_ready().await;
    Call::prepare(&member.client()).await;
    (member, encrypted)
}

/// Runs each load once, without measuring it.
async fn run_pgo_training(seconds: u64) {
    let certificates = Certificates::generate();
    let subject = start(Product::subject(), &certificates).await;
    for load in &LOADS {
        run(load, &subject, seconds, &mut Measurement::default()).await;
    }
    // An instrumented server writes its PGO profile only on a clean exit.
    subject.0.stop();
}

impl Load {
    fn name(&self) -> &'static str {
        match self {
            Load::Calls(name, ..) | Load::Encrypted(name, ..) | Load::Watch(name, _) | Load::Prefixes(name, ..) => name,
        }
    }
}

async fn run(load: &Load, (member, encrypted): &(Member, ServerAddress), seconds: u64, measured: &mut Measurement) {
    let members = std::slice::from_ref(member);
    match *load {
        Load::Calls(_, in_flight, call) | Load::Encrypted(_, in_flight, call) => {
            let mut addresses = connections(member, in_flight);
            if matches!(load, Load::Encrypted(..)) {
                addresses.fill(encrypted.clone());
            }
            let mut written = Vec::new();
            let calls = async |end| call.repeat(&addresses, in_flight, end, &mut written);
            measured.add(members, seconds, calls).await;
            verify_writes::check(&member.client(), "", written).await;
        }
        Load::Prefixes(_, in_flight, watched) => {
            let addresses = connections(member, in_flight);
            let puts = async |end| prefixes::run(&addresses, in_flight, watched, end);
            measured.add(members, seconds, puts).await;
        }
        Load::Watch(_, watchers) => {
            let mut watchers = FanOut::open(member, watchers).await;
            let puts = async |end| watchers.run_until(end, member).await;
            measured.add(members, seconds, puts).await;
        }
    }
}

/// One address for each connection over which `in_flight` calls to a member are spread.
fn connections(member: &Member, in_flight: usize) -> Vec<ServerAddress> {
    vec![ServerAddress::Plain(member.endpoint()); in_flight.min(CONNECTIONS_MAX)]
}
