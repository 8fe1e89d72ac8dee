//! Generated spellings of settings, as flags, variables and keys of a file. A member with data must start with each one
//! that etcd 3.7 starts with, except for those in [`STRICTER`].

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_ports;
use holdfast_tests::tools::{EtcdVersion, checkout};
use prerequisites::require;

use crate::configuration::{START_MAX, Server};

const ETCD: Product = Product::Etcd(EtcdVersion::V3_7);

/// Settings of etcd by type, and values for each of them. Most values are invalid for some settings or sources.
const TYPES: [(&str, &[&str]); 5] = [
    (
        "max-snapshots max-wals snapshot-count snapshot-catchup-entries max-txn-ops max-concurrent-streams \
         self-signed-cert-validity bcrypt-cost auth-token-ttl bootstrap-defrag-threshold-megabytes \
         quota-backend-bytes backend-batch-limit compaction-batch-limit max-learners",
        &["0", "-1", "0x1_0", "9223372036854775807"],
    ),
    (
        "backend-batch-interval grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout \
         corrupt-check-time compact-hash-check-time compaction-sleep-interval watch-progress-notify-interval \
         warning-apply-duration warning-unary-request-duration raft-read-timeout discovery-dial-timeout",
        &["0", "-1", "-1.5s", "2562047h"],
    ),
    (
        "strict-reconfig-check pre-vote enable-pprof",
        &["T", "0", "off", "\"true\""],
    ),
    (
        "name initial-cluster initial-cluster-token initial-cluster-state discovery-srv-name discovery-user \
         discovery-cert cert-file key-file trusted-ca-file client-crl-file client-cert-allowed-hostname \
         peer-crl-file peer-client-cert-file peer-cert-allowed-cn cors host-whitelist metrics log-format \
         auto-compaction-mode tls-max-version backend-bbolt-freelist-type",
        &["", "\"x\"", "x\r"],
    ),
    (
        "auto-compaction-retention",
        &["08", "+1", "1.5h", "0s", "-0", "1.5", "'1'"],
    ),
];

/// Spellings that do not follow from a type. Words are separated by `|`.
const OTHERS: &[&str] = &[
    "--",
    "-test.outputdir=x",
    "--auto-compaction-mode=revision|--auto-compaction-retention=1h",
    "--auth-token=simple,a=b",
    "--feature-gates=LeaseCheckpoint = true,",
    "--feature-gates=AllAlpha=true,LeaseCheckpointPersist=true",
    "--log-outputs=default,default",
    "--log-level=WARN",
    "--advertise-client-urls=",
    "--advertise-client-urls=HTTP://localhost:1",
    "--advertise-client-urls=http://$(HOSTNAME):1",
    "--advertise-client-urls=http://0.0.0.0:1, http://[::]:1",
    "--initial-cluster=a=http://localhost:1,b=http://localhost:1",
    "--discovery-token=a/b|--discovery-endpoints=127.0.0.1:$PEER",
    "--peer-cert-allowed-cn=a|--peer-cert-allowed-hostname=b",
    "--cert-file=absent|--key-file=absent|--client-cert-auth",
    "--max-learners=2|ETCD_EXPERIMENTAL_MAX_LEARNERS=3",
    "--feature-gates=LeaseCheckpoint=true|ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=true",
    "ETCD_DISCOVERY=http://127.0.0.1:$PEER/token",
    "ETCD_PORT=tcp://127.0.0.1:1|ETCD_HELP=1",
    "discovery: http://127.0.0.1:$PEER/token",
    "client-transport-security: {cert-file: absent}",
    "client-transport-security:",
    "heartbeat_interval: 100",
    "max-wals: 1|max-wals: 2|Max-Wals: 3",
    "x-base: &base {max-wals: 3}|<<: *base",
    "x-wals: &n 3|max-wals: *n",
    "1: a|true: b|x: [{y: ~}]",
    "initial-cluster-token: 2020-01-01",
    "initial-cluster-token: 1:30",
    "initial-cluster-token: !!str 1.10",
    "initial-cluster-token: >|  folded",
    "max-wals: 5.0|log-outputs: []|cipher-suites: []",
    "max-wals: 1|---",
    "max-wals: 1|...",
    "max-wals: 1|--- # nothing|---|{}",
];

/// The spellings with which only etcd starts, each with words from its row in `docs/reference/differences.md`.
const STRICTER: &[(&str, &str)] = &[
    ("--data-dir=\"quoted\"", "quotation marks or control characters in"),
    ("ETCD_DATA_DIR=returned\r", "quotation marks or control characters in"),
    ("wal_dir: elsewhere", "a misspelled key"),
    (
        "client-transport-security: {trusted_ca_file: ca.pem}",
        "a misspelled key",
    ),
    ("max-wals: 1|---|wal-dir: elsewhere", "a second YAML document"),
    (
        "--auto-compaction-mode=revision|--auto-compaction-retention=-1h",
        "a negative `--auto-compaction-retention`",
    ),
    (
        "--auto-compaction-retention=999999999",
        "a negative `--auto-compaction-retention`",
    ),
    ("initial-cluster-token: 12e34567", "invalid or ambiguous YAML"),
    ("initial-cluster-token: oN", "invalid or ambiguous YAML"),
    ("max-wals: 1|---|}{", "invalid or ambiguous YAML"),
    ("discovery-token: t", "a key that etcd ignores in a file"),
    ("ETCD_PROXY=on", "`proxy`"),
    (
        "--advertise-client-urls=http://user:secret@localhost:1",
        "a URL with a user name",
    ),
    (
        "--advertise-client-urls=http://localhost:1?query",
        "a URL with a user name",
    ),
    ("--advertise-client-urls=http://localhost:", "a URL with a user name"),
];

/// Each value of each setting as a key, and alternately as a flag and as a variable, which etcd parses alike.
fn generated() -> Vec<String> {
    let mut spellings = Vec::new();
    for (names, values) in TYPES {
        for (row, name) in names.split(' ').enumerate() {
            for (column, value) in values.iter().enumerate() {
                spellings.push(format!("{name}: {value}"));
                spellings.push(if (row + column) % 2 == 0 {
                    format!("--{name}={value}")
                } else {
                    format!("ETCD_{}={value}", name.to_uppercase().replace('-', "_"))
                });
            }
        }
    }
    spellings
}

/// The directory and ports of a member, for many starts.
struct Home {
    dir: MemberDir,
    ports: [u16; 2],
}

impl Home {
    fn new() -> Home {
        Home {
            dir: MemberDir::new(),
            ports: free_ports(),
        }
    }
}

/// Starts a server in `home` with a spelling, whose words are flags, variables, or else the last lines of a file. Returns
/// the log if the server exits instead of serving.
async fn start(product: Product, home: &Home, spelling: &str) -> Result<(), String> {
    let (dir, [client, peer]) = (&home.dir, home.ports);
    let spelling = spelling.replace("$PEER", &peer.to_string());
    let [client, peer] = [client, peer].map(|port| format!("http://127.0.0.1:{port}"));
    let mut base = vec![
        ("listen-client-urls", client.as_str()),
        ("advertise-client-urls", &client),
        ("listen-peer-urls", &peer),
        ("heartbeat-interval", "10"),
        ("election-timeout", "100"),
    ];
    if !spelling.contains("ETCD_DATA_DIR") {
        base.push(("data-dir", "data"));
    }
    let mut command = Command::new(product.program());
    command.env_clear().current_dir(dir.sibling_path("."));
    if spelling.starts_with('-') || spelling.starts_with("ETCD_") {
        command.args(base.iter().map(|(name, value)| format!("--{name}={value}")));
        for word in spelling.split('|') {
            match word.split_once('=').filter(|_| word.starts_with("ETCD_")) {
                Some((name, value)) => command.env(name, value),
                None => command.arg(word),
            };
        }
    } else {
        let lines: Vec<String> = base.iter().map(|(name, value)| format!("{name}: {value}")).collect();
        let text = format!("---\n{}\n{}\n", lines.join("\n"), spelling.replace('|', "\n"));
        fs::write(dir.sibling_path("etcd.yml"), text).expect("written");
        command.arg("--config-file=etcd.yml");
    }
    let log = dir.sibling_path("log");
    command
        .stdout(Stdio::null())
        .stderr(File::create(&log).expect("a file"));
    let mut server = Server(command.spawn().expect("the server's program can be run"));
    let api = Client::new(&client);
    let started = tokio::time::Instant::now();
    while !api.is_serving().await {
        let log = || fs::read_to_string(&log).expect("a log");
        if server.0.try_wait().expect("the exit status of a child").is_some() {
            return Err(log());
        }
        assert!(started.elapsed() < START_MAX, "{product:?}: {spelling:?}: {}", log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// A home in which etcd has created a member.
async fn with_data() -> Home {
    let home = Home::new();
    start(ETCD, &home, "--log-level=info").await.expect("etcd starts");
    home
}

/// [SE-1]
#[tokio::test]
#[ignore = "extended tier"]
async fn member_starts_with_every_spelling_that_etcd_starts_with() {
    require!(EtcdVersion::V3_7);
    let (ours, etcds) = (with_data().await, with_data().await);
    let mut refused = Vec::new();
    for spelling in generated().iter().map(String::as_str).chain(OTHERS.iter().copied()) {
        if let Err(log) = start(Product::Holdfast, &ours, spelling).await
            && start(ETCD, &etcds, spelling).await.is_ok()
        {
            refused.push(format!("{spelling:?}: {}", log.lines().last().unwrap_or_default()));
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
}

/// [SE-1]
#[tokio::test]
#[ignore = "extended tier"]
async fn spellings_that_only_etcd_starts_with_are_documented() {
    require!(EtcdVersion::V3_7);
    let page = fs::read_to_string(checkout().join("docs/reference/differences.md")).expect("the page");
    let (_, section) = page.split_once("## Stricter than etcd").expect("the section");
    let section = section.split("\n## ").next().unwrap_or_default();
    let home = with_data().await;
    for (spelling, row) in STRICTER {
        assert!(section.contains(row), "{spelling:?} is not documented");
        assert!(start(Product::Holdfast, &home, spelling).await.is_err(), "{spelling:?}");
        assert_eq!(start(ETCD, &home, spelling).await, Ok(()), "{spelling:?}");
    }
}

/// [SE-2]: the settings that a member with data ignores must still stop one that would create a cluster with them.
#[tokio::test]
async fn invalid_bootstrap_settings_stop_only_a_member_without_data() {
    let spellings = [
        ("--initial-cluster=default", "expected NAME=URL"),
        ("ETCD_DISCOVERY=http://127.0.0.1:$PEER/token", "v2 API is not supported"),
    ];
    let home = Home::new();
    for (spelling, reason) in spellings {
        let log = start(Product::Holdfast, &home, spelling).await.expect_err(spelling);
        assert!(log.lines().last().is_some_and(|line| line.contains(reason)), "{log}");
    }
    assert_eq!(start(Product::Holdfast, &home, "--log-level=info").await, Ok(()));
    for (spelling, _) in spellings {
        assert_eq!(start(Product::Holdfast, &home, spelling).await, Ok(()));
    }
}
