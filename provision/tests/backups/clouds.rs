//! Cloud object stores: instance roles, HTTP proxies, Azure Blob Storage and Google Cloud Storage.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der};
use aws_lc_rs::hmac;
use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::KeyPair as _;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use holdfast_tests::ports::free_port;

use crate::host::{Host, KEEP_ONE, run_command, wait_for};
use crate::member::{follower, single_member};
use crate::s3_server::{BUCKET, KEY, S3Options, S3Server, SECRET, credentials};

/// A mock instance metadata service, whose instance role has the store's keys.
fn metadata_service() -> String {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let address = listener.local_addr().expect("an address");
    let keys = format!(
        "{{\"AccessKeyId\": \"{KEY}\", \"SecretAccessKey\": \"{SECRET}\", \"Token\": \"session\", \"Expiration\": \"2100-01-01T00:00:00Z\"}}"
    );
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let head = read_request_head(&mut client);
            let body = match head.lines().next().unwrap_or_default() {
                "PUT /latest/api/token HTTP/1.1" => "secret-word",
                _ if !head.contains("x-aws-ec2-metadata-token: secret-word") => "",
                line if line.contains("/security-credentials/backup ") => &keys,
                _ => "backup",
            };
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            client.write_all(response.as_bytes()).expect("a client");
        }
    });
    format!("http://{address}")
}

/// Starts a CONNECT proxy that tunnels to `server` if set, and otherwise to the requested server. The proxy counts its
/// connections in `clients`.
fn proxy(clients: Arc<AtomicU64>, server: Option<SocketAddr>) -> String {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let head = read_request_head(&mut client);
            assert!(head.starts_with("CONNECT "), "{head}");
            let named = head.split(' ').nth(1).expect("a server").to_owned();
            let server = server.map_or(named, |server| server.to_string());
            clients.fetch_add(1, Ordering::SeqCst);
            let server = TcpStream::connect(server).expect("the store");
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").expect("a client");
            for (mut from, mut to) in [
                (client.try_clone(), server.try_clone()),
                (server.try_clone(), client.try_clone()),
            ]
            .map(|(from, to)| (from.expect("a socket"), to.expect("a socket")))
            {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(std::net::Shutdown::Write);
                });
            }
        }
    });
    format!("http://{address}")
}

/// Reads the head of an HTTP request that has no body.
fn read_request_head(client: &mut TcpStream) -> String {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        client.read_exact(&mut byte).expect("a request");
        head.push(byte[0]);
    }
    String::from_utf8(head).expect("text")
}

#[test]
fn backup_uses_instance_role_and_proxy() {
    let (_dir, member) = follower(20, 1000);
    let store = S3Server::plain();
    let clients = Arc::new(AtomicU64::new(0));
    let proxy = format!("proxy = \"{}\"", proxy(clients.clone(), None));
    let section = store.section(Path::new("instance"), &proxy);
    let host = Host::for_member(&member, &section);
    let mut create = host.backup_command("create");
    create.env("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata_service());
    run_command(&mut create).expect(0);
    assert_eq!(store.objects("SHA256SUMS").len(), 1);
    assert!(clients.load(Ordering::SeqCst) > 3);
}

#[test]
fn backup_needs_no_deletes_and_uploads_each_object_once() {
    let (dir, member) = follower(20, 1000);
    let store = S3Server::plain();
    store.refuse_deletes(true);
    let keys = credentials(dir.path(), &format!("\"{SECRET}\""));
    let host = Host::for_member(&member, &store.section(&keys, ""));
    host.backup("create", &[]).expect(0);
    let uploads = store.requests("PUT");
    for name in ["snapshot.db", "SHA256SUMS"] {
        let count = uploads.iter().filter(|path| path.ends_with(name)).count();
        assert_eq!(count, 1, "{name}: {uploads:?}");
    }
}

/// Azurite, Microsoft's Azure Storage emulator. It is killed on drop.
struct Azurite {
    address: SocketAddr,
    process: Child,
    _dir: tempfile::TempDir,
}

const ACCOUNT: &str = "fleet";
const ACCOUNT_KEY: &[u8] = b"a key of a test, and of nothing else";

impl Azurite {
    fn start() -> Azurite {
        let program =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/clients/node/node_modules/.bin/azurite-blob");
        let dir = tempfile::tempdir().expect("temporary directory");
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let process = Command::new(program)
            .args(["--blobHost", "127.0.0.1", "--blobPort"])
            .arg(address.port().to_string())
            .arg("--location")
            .arg(dir.path())
            .args(["--silent", "--disableTelemetry", "--skipApiVersionCheck"])
            .env(
                "AZURITE_ACCOUNTS",
                format!("{ACCOUNT}:{}", BASE64_STANDARD.encode(ACCOUNT_KEY)),
            )
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("Azurite runs");
        let azurite = Azurite {
            address,
            process,
            _dir: dir,
        };
        wait_for("Azurite", || TcpStream::connect(address).ok());
        azurite.create(BUCKET, "", Some(("restype", "container")));
        // Unrelated objects, which must not interfere.
        for name in ["photos//1.jpg", "/1.jpg"] {
            let other = format!("{BUCKET}/fleet/one/{name}");
            azurite.create(&other, "x-ms-blob-type:BlockBlob\n", None);
        }
        azurite
    }

    /// Creates a container, or an empty object in it, with an optional header and query.
    #[expect(clippy::disallowed_methods, reason = "requests are signed with the time")]
    fn create(&self, path: &str, header: &str, query: Option<(&str, &str)>) {
        let date = httpdate::fmt_http_date(SystemTime::now());
        let headers = format!("{header}x-ms-date:{date}\nx-ms-version:2021-12-02");
        let (signed, query) = match query {
            Some((name, value)) => (format!("\n{name}:{value}"), format!("?{name}={value}")),
            None => Default::default(),
        };
        let signed = format!("PUT\n\n\n\n\n\n\n\n\n\n\n\n{headers}\n/{ACCOUNT}/{path}{signed}");
        let key = hmac::Key::new(hmac::HMAC_SHA256, ACCOUNT_KEY);
        let signature = BASE64_STANDARD.encode(hmac::sign(&key, signed.as_bytes()));
        let mut socket = TcpStream::connect(self.address).expect("Azurite listens");
        let request = format!(
            "PUT /{path}{query} HTTP/1.1\r\nhost: {ACCOUNT}.blob.test\r\ncontent-length: 0\r\n\
             connection: close\r\nauthorization: SharedKey {ACCOUNT}:{signature}\r\n{}\r\n\r\n",
            headers.replace('\n', "\r\n")
        );
        socket.write_all(request.as_bytes()).expect("request sent");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    }
}

impl Drop for Azurite {
    fn drop(&mut self) {
        // The process may have exited already, so errors are ignored.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Writes a file with keys, and returns its path.
fn write_keys(dir: &Path, text: &str) -> PathBuf {
    let path = dir.join("keys");
    std::fs::write(&path, text).expect("keys");
    path
}

/// Creates two multipart backups, then lists them, runs a restore drill, and prunes them from the store.
fn check_backup_lifecycle(host: &Host) {
    for _ in 0..2 {
        host.backup("create", &[]).expect(0);
    }
    let listed = host.backup("list", &["--remote"]).expect(0).text();
    assert_eq!(listed.matches("\"verified\":true").count(), 2, "{listed}");
    for name in host.names() {
        std::fs::remove_dir_all(host.backups().join(name)).expect("lost");
    }
    host.backup("drill", &[]).expect(0);
    let verdict = host.drill_verdict();
    assert_eq!(verdict["passed"], true, "{verdict}");
    host.backup("create", &[]).expect(0);
    let pruned = host.backup("prune", &[]).expect(0);
    let removed = pruned.result()["removed_from_remote"].clone();
    assert_eq!(removed.as_array().expect("names").len(), 2, "{removed}");
    let listed = host.backup("list", &["--remote"]).expect(0);
    assert_eq!(listed.result()["count"], 1);
}

#[test]
#[ignore = "extended tier"]
fn backups_work_with_azure_blob_storage() {
    prerequisites::require!(prerequisites::Need::Clients, "node");
    let azurite = Azurite::start();
    let (dir, member) = single_member(20, 1 << 20);
    let key = BASE64_STANDARD.encode(ACCOUNT_KEY);
    let text = format!("AccountName={ACCOUNT};AccountKey={key};EndpointSuffix=test\n");
    // The account is part of the host name, which a test cannot resolve, so a proxy is used.
    let proxy = proxy(Arc::default(), Some(azurite.address));
    let section = |bucket: &str, text: &str| {
        format!(
            "{KEEP_ONE}[backup.remote]\nkind = \"azure\"\nendpoint = \"http://{ACCOUNT}.blob.test\"\n\
             bucket = \"{bucket}\"\nprefix = \"fleet/one\"\ncredentials = \"{}\"\nproxy = \"{proxy}\"\n\
             encrypt_to = []\n",
            write_keys(dir.path(), text).display()
        )
    };
    for (bucket, key, expected) in [
        ("elsewhere", &*key, "ContainerNotFound"),
        (BUCKET, "b3RoZXI=", "AuthorizationFailure"),
    ] {
        let host = Host::for_member(&member, &section(bucket, &format!("AccountKey={key}")));
        let failed = host.backup("create", &[]).expect(1);
        failed.expect_text(expected);
    }
    check_backup_lifecycle(&Host::for_member(&member, &section(BUCKET, &text)));
}

#[test]
#[ignore = "slow"]
fn backups_work_with_google_cloud_storage() {
    let (dir, member) = single_member(20, 1 << 20);
    let account = KeyPair::generate(KeySize::Rsa2048).expect("a key");
    // Google Cloud Storage accepts the same requests as S3; only the signing differs.
    let store = S3Server::start(S3Options {
        account: Some(account.public_key().as_ref().to_owned()),
        ..S3Options::default()
    });
    let key: Pkcs8V1Der<'_> = account.as_der().expect("it can be written");
    let key = BASE64_STANDARD.encode(key.as_ref());
    let text = serde_json::json!({
        "type": "service_account",
        "private_key": format!("-----BEGIN PRIVATE KEY-----\n{key}\n-----END PRIVATE KEY-----\n"),
        "private_key_id": "1",
        "client_email": "backup@fleet.iam.gserviceaccount.com",
    });
    let section = |text: &str| {
        format!(
            "{KEEP_ONE}[backup.remote]\nkind = \"google\"\nendpoint = \"http://{}\"\nbucket = \"{BUCKET}\"\n\
             credentials = \"{}\"\nencrypt_to = []\n",
            store.address,
            write_keys(dir.path(), text).display()
        )
    };
    let failed = Host::for_member(&member, &section("AccountKey=x")).backup("create", &[]);
    failed.expect(1).expect_text("is not the JSON file");
    check_backup_lifecycle(&Host::for_member(&member, &section(&text.to_string())));
}
