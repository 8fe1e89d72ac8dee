//! Three real members get their certificates from the signing host, renew them, and rotate to a new CA, while clients
//! continue to work.

use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use holdfast_tests::fixture::spawn_from_environment;
use holdfast_tests::ports::free_ports;

use super::probe;
use super::rotation::Rotation;
use super::token::{Token, TokenPolicy, TokenStore};
use super::*;
use crate::client::test_server::{path, rendered_env, wait_until_healthy};
use crate::client::{MemberAddress, MemberClient, MembershipClient};
use crate::clock;
use crate::config::{self, HttpUrl, LeafRole, Spec};

fn copy_tree(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp").arg("-RT").args([from, to]).status();
    assert!(copied.expect("cp runs").success());
}

pub(super) struct Node {
    pub(super) name: &'static str,
    pub(super) dir: CertDir,
    pub(super) spec: Spec,
}

pub(super) fn node(root: &Path, name: &'static str, [client, peer]: [u16; 2]) -> Node {
    let mut spec = config::parse(
        &format!(
            "[node]\nname = \"{name}\"\n[listen]\nclient = [\"https://127.0.0.1:{client}\"]\npeer = [\"https://127.0.0.1:{peer}\"]\nmetrics = []\n[tls]\nmode = \"cluster-ca\"\n"
        ),
        None,
    )
    .expect("good");
    spec.tls.dir = path(&root.join(name).join("pki"));
    spec.data_dir = path(&root.join(format!("{name}.etcd")));
    Node {
        name,
        dir: CertDir::new(spec.tls.dir.as_path(), FileOwner::current_user()),
        spec,
    }
}

pub(super) fn temp_dir() -> tempfile::TempDir {
    tempfile::Builder::new()
        .prefix("holdfast-test-")
        .tempdir()
        .expect("temporary directory")
}

/// Creates three nodes. The first node has the CA; the other two have no certificates yet.
fn nodes(root: &Path) -> [Node; 3] {
    let ports = free_ports::<6>();
    let nodes = [
        node(root, "n1", [ports[0], ports[1]]),
        node(root, "n2", [ports[2], ports[3]]),
        node(root, "n3", [ports[4], ports[5]]),
    ];
    issue_missing(&nodes[0].dir, &nodes[0].spec, "n1", clock::unix_seconds()).expect("made");
    nodes
}

fn token(signer: &Node, allowed: &str, hosts_max: u32) -> Token {
    let now = clock::unix_seconds();
    let pin = signer.dir.authority().expect("authority").fingerprint();
    let policy = TokenPolicy {
        allowed: vec![allowed.to_owned()],
        hosts_max,
        expires_at: now + 600,
    };
    TokenStore::update(&signer.dir, |tokens| tokens.create(pin, policy, now))
        .expect("file")
        .expect("token")
}

/// Runs the signing server of `signer` while `work` runs with its URL. Returns the results of all connections.
pub(super) fn with_signing_server(signer: &Node, work: impl FnOnce(&HttpUrl)) -> Vec<ConnectionOutcome> {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let url = HttpUrl::on_loopback(port).with_tls(true);
    let stopped = AtomicBool::new(false);
    let connections = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let server = scope.spawn(|| {
            let report = |connection: &ConnectionOutcome| {
                connections.lock().expect("no panic").push(connection.clone());
            };
            let stop = || stopped.load(Ordering::SeqCst);
            serve(&signer.dir, &signer.spec, &listener, stop, report)
        });
        {
            let _stop_guard = StopOnDrop(&stopped);
            work(&url);
        }
        server.join().expect("no panic").expect("served");
    });
    connections.into_inner().expect("no panic")
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

fn join_with_token(node: &Node, token: &Token, signer: &HttpUrl) -> Result<Vec<IssuedCertificate>, PkiError> {
    let target = JoinTarget {
        token: token.clone(),
        signer: signer.clone(),
    };
    let now = clock::unix_seconds();
    join(&node.dir, &node.spec, node.name, &target, KeyPolicy::Reuse, now)
}

#[track_caller]
fn check_join_fails(node: &Node, token: &Token, signer: &HttpUrl, reason: &str) {
    let error = join_with_token(node, token, signer).expect_err(reason);
    assert!(error.to_string().contains(reason), "{error}");
}

fn renewed(node: &Node) -> Vec<IssuedCertificate> {
    renew(&node.dir, &node.spec, node.name, clock::unix_seconds()).expect(node.name)
}

#[test]
fn join_token_pins_the_ca_and_limits_certificate_names_and_host_count() {
    let root = temp_dir();
    let [n1, n2, n3] = nodes(root.path());
    let good = token(&n1, "127.0.0.0/8", 1);
    let narrow = token(&n1, "10.0.0.0/8", 1);
    let connections = with_signing_server(&n1, |url| {
        // 1. If the token pins another CA, the client sends nothing.
        let wrong_pin = Token {
            pin: "0".repeat(64),
            ..good.clone()
        };
        check_join_fails(&n2, &wrong_pin, url, "UnknownIssuer");

        // 2. Names that the token does not allow are rejected, and so is the secret of another token.
        let mut outside = node(root.path(), "n4", free_ports());
        outside.spec.tls.names = vec!["store.example.org".to_owned()];
        check_join_fails(&outside, &narrow, url, "does not allow the name store.example.org");
        let forged = Token {
            id: good.id.clone(),
            ..narrow.clone()
        };
        check_join_fails(&n2, &forged, url, "proof is wrong");
        assert!(n2.dir.trust().expect("readable").is_none(), "nothing was written");

        // 3. The token lets one host join, and lets the same host join again.
        for _ in 0..2 {
            assert_eq!(join_with_token(&n2, &good, url).expect("joined").len(), 4);
        }
        check_join_fails(&n3, &good, url, "as many hosts");
        assert!(!n2.dir.has_authority());

        // 4. A joined host renews as a member, and may renew only its own certificates.
        assert_eq!(renewed(&n2), []);
        let now = clock::unix_seconds();
        let all = renew_all(&n2.dir, &n2.spec, n2.name, now, KeyPolicy::Reuse).expect("renewed");
        assert_eq!(all.len(), 4);
        let mut more = n2.spec.clone();
        more.tls.names = vec!["store.example.org".to_owned()];
        let error = renew(&n2.dir, &more, n2.name, now).expect_err("names");
        let reason = "is not allowed to use the name store.example.org";
        assert!(error.to_string().contains(reason), "{error}");
        assert_eq!(renewed(&n2), []);
    });
    let signed = |connection: &&ConnectionOutcome| {
        let what = connection.result.as_deref().unwrap_or_default();
        what.starts_with("signed")
    };
    assert_eq!(connections.iter().filter(signed).count(), 3, "{connections:?}");
}

#[test]
fn without_tokens_only_joined_hosts_are_admitted() {
    let root = temp_dir();
    let [n1, n2, n3] = nodes(root.path());
    let now = clock::unix_seconds();
    let admitted = || admission(&n1.dir, &n1.spec, now).expect("readable");
    assert_eq!(admitted(), Admission::Closed);
    // No host is allowed to connect, so the signing server exits by itself.
    with_signing_server(&n1, |_| ());
    let good = token(&n1, "*", 9);
    assert_eq!(admitted(), Admission::TokenHolders);
    with_signing_server(&n1, |url| {
        join_with_token(&n2, &good, url).expect("joined");
        let revoked = TokenStore::update(&n1.dir, |tokens| tokens.tokens.clear());
        revoked.expect("file");
        assert_eq!(admitted(), Admission::JoinedOnly);
        check_join_fails(&n3, &good, url, "CertificateRequired");
        assert_eq!(renewed(&n2), []);
    });
    // While no certificate is due, renewal succeeds even if the signing host is down.
    assert_eq!(renewed(&n2), []);
    let error = renew_all(&n2.dir, &n2.spec, n2.name, now, KeyPolicy::Reuse).expect_err("down");
    assert!(matches!(error, PkiError::SignerUnreachable { .. }), "{error}");
}

#[test]
fn used_token_and_copied_files_do_not_outlast_new_keys() {
    let root = temp_dir();
    let [n1, n2, _] = nodes(root.path());
    let copy = node(&root.path().join("copy"), "n2", free_ports());
    let good = token(&n1, "*", 1);
    let renew_with = |node: &Node, keys| renew_all(&node.dir, &node.spec, node.name, clock::unix_seconds(), keys);
    with_signing_server(&n1, |url| {
        join_with_token(&n2, &good, url).expect("joined");
        check_join_fails(&copy, &good, url, "as many hosts");

        std::fs::remove_dir_all(copy.dir.path()).expect("removed");
        copy_tree(n2.dir.path(), copy.dir.path());
        renew_with(&copy, KeyPolicy::Reuse).expect("nothing tells the two apart yet");
        renew_with(&n2, KeyPolicy::Regenerate).expect("new keys");
        let error = renew_with(&copy, KeyPolicy::Reuse).expect_err("retired");
        assert!(error.to_string().contains("no host has joined"), "{error}");
        renew_with(&n2, KeyPolicy::Reuse).expect("renewed");
    });
}

#[test]
fn another_host_can_sign_with_copied_ca() {
    let root = temp_dir();
    let [n1, n2, n3] = nodes(root.path());
    let good = token(&n1, "*", 1);
    with_signing_server(&n1, |url| {
        drop(join_with_token(&n2, &good, url).expect("joined"));
    });
    let fingerprint = n1.dir.authority().expect("authority").fingerprint();

    // The first host is lost; only a copy of its CA directory is left.
    let ca_dir = |dir: &CertDir| dir.path().join("authority");
    n3.dir.create(false).expect("a directory");
    copy_tree(&ca_dir(&n1.dir), &ca_dir(&n3.dir));
    std::fs::remove_dir_all(n1.dir.path()).expect("removed");
    let now = clock::unix_seconds();
    ensure_ca(&n3.dir, &n3.spec, now).expect("the copied CA");
    issue_missing(&n3.dir, &n3.spec, n3.name, now).expect("made");
    let good = token(&n3, "*", 1);
    assert_eq!(good.pin, fingerprint);
    with_signing_server(&n3, |url| {
        join_with_token(&n2, &good, url).expect("it knows the authority");
        let all = renew_all(&n2.dir, &n2.spec, n2.name, now, KeyPolicy::Reuse).expect("renewed");
        assert_eq!(all.len(), 4);
    });
}

#[test]
fn join_refuses_to_replace_another_clusters_ca() {
    let root = temp_dir();
    let [n1, n2, _] = nodes(root.path());
    issue_missing(&n2.dir, &n2.spec, "n2", clock::unix_seconds()).expect("made");
    let before = std::fs::read_to_string(n2.dir.bundle_path()).expect("bundle");
    let good = token(&n1, "*", 1);
    with_signing_server(&n1, |url| {
        check_join_fails(&n2, &good, url, "trusts another CA");
    });
    let after = std::fs::read_to_string(n2.dir.bundle_path()).expect("bundle");
    assert_eq!(before, after);
}

/// The results of the clients.
#[derive(Default)]
struct ClientResults {
    done: AtomicUsize,
    failed: Mutex<Vec<String>>,
}

/// Writes to one member after the other, with a new connection each time and the certificates in the directory of the
/// first node.
fn write_loop(nodes: &[Node; 3], results: &ClientResults, stopped: &AtomicBool) {
    let mut count = 0;
    while !stopped.load(Ordering::SeqCst) {
        let node = &nodes[count % nodes.len()];
        let dir = &nodes[0].dir;
        let texts = [
            dir.bundle_path(),
            dir.certificate_path(LeafRole::Client),
            dir.key_path(LeafRole::Client),
        ]
        .map(|path| std::fs::read_to_string(path).expect("a file"));
        let config = probe::config(&texts[0], &texts[1], &texts[2]).expect("a matching pair");
        count += 1;
        let url = node.spec.local_client();
        match probe::send_request(
            &url,
            config,
            &hyper::Method::POST,
            "/v3/kv/put",
            "{\"key\": \"Zm9v\", \"value\": \"YmFy\"}",
        ) {
            Ok(response) if response.contains("\"revision\"") => {
                results.done.fetch_add(1, Ordering::SeqCst);
            }
            result => {
                let message = format!("write {count} at {url}: {result:?}");
                results.failed.lock().expect("failures").push(message);
            }
        }
    }
}

/// Requests the status repeatedly with one long-lived client.
fn status_loop(node: &Node, results: &ClientResults, stopped: &AtomicBool) {
    let mut client = MemberClient::connect(&MemberAddress::local(&node.spec)).expect("connected");
    while !stopped.load(Ordering::SeqCst) {
        // The member closes the connection with the old certificate; the client notices it at its next call.
        match client.status().or_else(|_| client.status()) {
            Ok(_) => {
                results.done.fetch_add(1, Ordering::SeqCst);
            }
            Err(error) => results.failed.lock().expect("failures").push(error.to_string()),
        }
        std::thread::sleep(clock::POLL_INTERVAL);
    }
}

fn fingerprint_of(node: &Node, role: LeafRole) -> String {
    let leaf = node.dir.leaf(role).expect("readable").expect("a leaf");
    leaf.fingerprint()
}

#[test]
#[ignore = "slow"]
fn renewal_and_ca_rotation_cause_no_client_errors() {
    let root = temp_dir();
    let nodes = nodes(root.path());
    let good = token(&nodes[0], "127.0.0.1", 2);
    with_signing_server(&nodes[0], |url| {
        for node in &nodes[1..] {
            join_with_token(node, &good, url).expect(node.name);
        }

        // 1. Start a cluster of three members, which all get the CA's key.
        let _servers = start_members(&nodes);
        for node in &nodes[1..] {
            assert_eq!(follow(node), Some(CopyChange::Received));
        }

        let results = Arc::new(ClientResults::default());
        let stopped = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop_guard = StopOnDrop(&stopped);
            let (nodes, results, stopped) = (&nodes, &*results, &stopped);
            scope.spawn(|| write_loop(nodes, results, stopped));
            for node in nodes {
                scope.spawn(|| status_loop(node, results, stopped));
            }
            let wait_for_progress = |more: usize| {
                let wanted = results.done.load(Ordering::SeqCst) + more;
                let limit = std::time::Duration::from_secs(60);
                let done = clock::wait_for(limit, || (results.done.load(Ordering::SeqCst) >= wanted).then_some(()));
                assert!(done.is_some(), "the clients made no progress: {:?}", results.failed);
            };
            wait_for_progress(20);

            // 2. Renew every certificate.
            for node in nodes {
                let before = fingerprint_of(node, LeafRole::Server);
                let now = clock::unix_seconds();
                renew_all(&node.dir, &node.spec, node.name, now, KeyPolicy::Reuse).expect(node.name);
                assert_ne!(fingerprint_of(node, LeafRole::Server), before);
                wait_for_progress(20);
            }

            // 3. Replace the CA, with a new run for every step.
            let old = nodes[0].dir.authority().expect("authority");
            let mut waited = Vec::new();
            let mut reached = Vec::new();
            loop {
                let now = clock::unix_seconds();
                let first = &nodes[0];
                match advance_rotation(&first.dir, &first.spec, first.name, now).expect("rotation") {
                    RotationProgress::Done => break,
                    RotationProgress::Reached(phase) => reached.push(phase),
                    RotationProgress::Waiting { phase, pending } => {
                        assert!(pending.iter().all(|one| !one.starts_with("n1 ")), "{pending:?}");
                        if waited.last() != Some(&phase) {
                            assert_eq!(pending.len(), 2, "{pending:?}");
                            waited.push(phase);
                        }
                        // Renew one host after the other, as the timers do.
                        let late = &nodes[3 - pending.len()];
                        assert_eq!(follow(late), Some(CopyChange::Received));
                    }
                }
                wait_for_progress(10);
            }
            assert_eq!(waited, reached, "each step waits for the others");
            assert_eq!(reached.len(), 3);

            // 4. Nothing of the old CA is left.
            let new = nodes[0].dir.authority().expect("authority");
            assert_ne!(new.fingerprint(), old.fingerprint());
            for node in nodes {
                let trust = node.dir.trust().expect("readable").expect("trust");
                assert_eq!(trust.fingerprints(), [new.fingerprint()], "{}", node.name);
                assert_eq!(node.dir.authority().expect("a key").fingerprint(), new.fingerprint());
                assert!(Rotation::read(&node.dir).expect("readable").is_none());
                assert!(!node.dir.authority_path("old.key").exists());
                for role in LeafRole::ALL {
                    let leaf = node.dir.leaf(role).expect("readable").expect("a leaf");
                    leaf.verify(role, &trust, clock::unix_seconds()).expect(node.name);
                }
            }
        });
        let failed = results.failed.lock().expect("failures");
        assert!(failed.is_empty(), "{failed:?}");
        assert!(results.done.load(Ordering::SeqCst) > 100);
    });
}

#[test]
#[ignore = "slow"]
fn only_present_members_get_and_keep_the_key_of_the_ca() {
    let root = temp_dir();
    let nodes = nodes(root.path());
    let [n1, n2, n3] = &nodes;
    let list = Applications {
        validities: [("web".to_owned(), 86_400)].into(),
        endpoints: Vec::new(),
        revoked: RevokedUsers(["web".to_owned()].into()),
    };
    list.write(&n1.dir).expect("written");
    let good = token(n1, "127.0.0.1", 3);
    with_signing_server(n1, |url| {
        // The former host has had the name and the address of n2.
        let former = Node {
            dir: CertDir::new(&root.path().join("former"), FileOwner::current_user()),
            spec: n2.spec.clone(),
            name: n2.name,
        };
        for node in [&former, n2, n3] {
            join_with_token(node, &good, url).expect(node.name);
        }
        let _servers = start_members(&nodes);

        // 1. Neither a member's former certificate nor its other ones get the key.
        check_gets_no_key(&former, "no member responds");
        for role in [LeafRole::Server, LeafRole::Client, LeafRole::Metrics] {
            let pair = [n2.dir.certificate_path(role), n2.dir.key_path(role)];
            let as_peer = [
                former.dir.certificate_path(LeafRole::Peer),
                former.dir.key_path(LeafRole::Peer),
            ];
            for (from, to) in pair.iter().zip(as_peer) {
                std::fs::copy(from, to).expect("copied");
            }
            check_gets_no_key(&former, "not the certificate of a member");
        }

        // 2. A member gets it, with the revocations, and then has nothing to fetch.
        assert_eq!(follow(n3), Some(CopyChange::Received));
        assert_eq!(Applications::read(&n3.dir).expect("readable"), list);
        assert_eq!(follow(n3), None);

        // 3. A removed host deletes its copy, and gets neither another nor certificates.
        let status = MemberClient::status_at(&MemberAddress::local(&n3.spec)).expect("a status");
        let deleted = clock::wait_for(std::time::Duration::from_secs(120), || {
            // The removal fails during an election.
            let _ = MembershipClient::connect(&MemberAddress::local(&n1.spec))
                .and_then(|mut client| client.remove(status.member_id));
            std::thread::sleep(std::time::Duration::from_secs(2));
            fetch_shares(n3).adopt(&n3.dir).expect("adopted")
        });
        assert_eq!(deleted, Some(CopyChange::Deleted));
        assert_eq!(fetch_shares(n3).adopt(&n3.dir).expect("adopted"), None);
        let error =
            renew_all(&n3.dir, &n3.spec, n3.name, clock::unix_seconds(), KeyPolicy::Reuse).expect_err("removed");
        assert!(error.to_string().contains("n3 is not a member"), "{error}");

        // 4. The new CA of a rotation after a leak is not given to anybody.
        start_key_rotation(&n1.dir, &n1.spec, n1.name, clock::unix_seconds()).expect("started");
        check_gets_no_key(n2, "over ssh");
    });
}

/// The members stop when the result is dropped.
fn start_members(nodes: &[Node; 3]) -> impl Sized {
    let members: Vec<String> = nodes
        .iter()
        .map(|node| format!("{}={}", node.name, node.spec.listen.peer[0]))
        .collect();
    let mut servers = Vec::new();
    for node in nodes {
        let mut environment = rendered_env(&node.spec);
        environment.retain(|(key, _)| key != "ETCD_INITIAL_CLUSTER");
        environment.push(("ETCD_INITIAL_CLUSTER".to_owned(), members.join(",")));
        servers.push(spawn_from_environment(&environment));
    }
    for (server, node) in servers.iter_mut().zip(nodes) {
        wait_until_healthy(server, &node.spec);
    }
    servers
}

fn fetch_shares(node: &Node) -> Shares {
    Shares::fetch(&node.dir, &node.spec, node.name, Vec::new).expect(node.name)
}

/// What the timer of a host does.
fn follow(node: &Node) -> Option<CopyChange> {
    let change = fetch_shares(node).adopt(&node.dir).expect(node.name);
    renewed(node);
    change
}

#[track_caller]
fn check_gets_no_key(node: &Node, reason: &str) {
    let shares = fetch_shares(node);
    assert!(shares.errors.concat().contains(reason), "{shares:?}");
    assert_eq!(shares.adopt(&node.dir).expect("adopted"), None);
    assert!(!node.dir.has_authority());
}
