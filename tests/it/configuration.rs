//! Hand-written configuration files: holdfast must interpret them like real etcd.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;

const ETCD_3_7: Product = Product::Etcd(EtcdVersion::V3_7);
/// On a loaded machine, a server may take this long to start.
pub(crate) const START_MAX: Duration = Duration::from_secs(60);

/// The settings that a server reports for a file.
#[derive(Debug, PartialEq)]
enum StartOutcome {
    Exited,
    Serving { name: String, quota: i64 },
}

/// A server process that is killed when the value is dropped.
pub(crate) struct Server(pub(crate) Child);

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have exited already, so the error is ignored.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a server with a file that consists of its ports and these lines, in which `$CLIENT` and `$PEER` stand for
/// the ports.
async fn start(product: Product, lines: &str, encode: fn(&str) -> Vec<u8>) -> StartOutcome {
    let dir = MemberDir::new();
    let home = dir.sibling_path("home");
    fs::create_dir(&home).expect("a directory");
    let (client, peer) = (free_port(), free_port());
    let lines = lines
        .replace("$CLIENT", &client.to_string())
        .replace("$PEER", &peer.to_string());
    let text = format!(
        "data-dir: {}\nlisten-client-urls: http://127.0.0.1:{client}\n\
         advertise-client-urls: http://127.0.0.1:{client}\nlisten-peer-urls: http://127.0.0.1:{peer}\n\
         initial-advertise-peer-urls: http://127.0.0.1:{peer}\n{lines}\n",
        dir.data().display(),
    );
    let path = dir.sibling_path("etcd.yml");
    fs::write(&path, encode(&text)).expect("a file");
    let log = File::create(dir.sibling_path("log")).expect("a file");
    let mut command = Command::new(product.program());
    let environment = std::env::vars_os().map(|(name, _)| name);
    for name in environment.filter(|name| name.to_string_lossy().starts_with("ETCD")) {
        command.env_remove(name);
    }
    command.arg("--config-file").arg(&path).current_dir(&home);
    command.stdout(Stdio::null()).stderr(log);
    let mut server = Server(command.spawn().expect("the server's program can be run"));

    let api = Client::new(&format!("http://127.0.0.1:{client}"));
    let started = tokio::time::Instant::now();
    while !api.is_serving().await {
        if server.0.try_wait().expect("the exit status of a child").is_some() {
            return StartOutcome::Exited;
        }
        assert!(started.elapsed() < START_MAX, "{product:?} does not respond: {lines}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let members = api.members().await.expect("a list");
    StartOutcome::Serving {
        name: members[0].name.clone(),
        quota: api.status().await.db_size_quota,
    }
}

fn as_utf_8(text: &str) -> Vec<u8> {
    text.into()
}

fn as_utf_16(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{text}");
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn config_file_is_interpreted_like_etcd() {
    require!(EtcdVersion::V3_7);
    // Keys in other letter case, repeated keys, and other notations of numbers and booleans.
    let files = [
        (
            "Name: a\nQuota-Backend-Bytes: 3000000000\nLog-Level: INFO",
            as_utf_8 as fn(&str) -> _,
        ),
        ("name: a\nname: b\nNAME: c\nquota-backend-bytes: 4e9", as_utf_8),
        ("name: a\nquota-backend-bytes: 4_000_000_000", as_utf_8),
        ("name: a\nquota-backend-bytes: 0x10000000", as_utf_8),
        ("name: a\nquota-backend-bytes: 010000000000", as_utf_8),
        (
            "name: a\nmax-txn-ops: 33554432\nsnapshot-count: 1000000000000",
            as_utf_8,
        ),
        ("name: größe\nstrict-reconfig-check: no", as_utf_16),
        ("name: a\nquota-backend-bytes: 1.5", as_utf_8),
        ("name: a\nmax-txn-ops: yes", as_utf_8),
        ("name: {a: b}", as_utf_8),
        ("name: 1.10", as_utf_8),
        ("name: yes", as_utf_8),
    ];
    for (lines, encode) in files {
        let expected = start(ETCD_3_7, lines, encode).await;
        let found = start(Product::subject(), lines, encode).await;
        assert_eq!(found, expected, "{lines}");
    }
}

/// Files from guides, charts and templates, on which at least one supported release of etcd starts.
#[tokio::test]
async fn member_starts_with_config_files_from_public_guides_and_charts() {
    let zoned = "http://[fe80::1%25lo]:$PEER";
    let zoned = format!("initial-advertise-peer-urls: '{zoned}'\ninitial-cluster: 'default={zoned}'");
    let files = [
        "initial-cluster: default=http://127.0.0.1:$PEER,",
        "client-transport-security: {ca-file: ca.pem}\npeer-transport-security: {ca-file: ca.pem}",
        "log-outputs: [logs/new/etcd.log]\nenable-log-rotation: true",
        &zoned,
        "listen-client-urls: 'http://[127.0.0.1]:$CLIENT'",
        "socket-options: {reuse-port: true, reuse-address: true}\n\
         listen-peer-urls: http://127.0.0.1:$PEER,http://0.0.0.0:$PEER",
        "data-dir: both\nwal-dir: both",
        "max-concurrent-streams: 0\nauth-token-ttl: 0",
        "auth-token-ttl: 315360000\nmax-request-bytes: 4294967296\nmax-learners: 9999",
    ];
    for lines in files {
        let outcome = start(Product::Holdfast, lines, as_utf_8).await;
        assert_ne!(outcome, StartOutcome::Exited, "{lines}");
    }
}
