//! Three real members get their certificates from the signing host, renew them, and rotate to a new CA, while clients
//! continue to work.

use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::probe;
use super::rotation::Rotation;
use super::token::{Allowance, Token, Tokens};
use super::*;
use crate::clock;
use crate::host::copy_tree;
use crate::member::started::{Started, free_ports, path, variables};
use crate::member::{Address, Client};
use crate::spec::{self, HttpUrl, LeafRole, Spec};

struct Node {
    name: &'static str,
    folder: Folder,
    spec: Spec,
}

fn node(ground: &Path, name: &'static str, [client, peer]: [u16; 2]) -> Node {
    let mut spec = spec::parse(
        &format!(
            "[node]\nname = \"{name}\"\n[listen]\nclient = [\"https://127.0.0.1:{client}\"]\npeer = [\"https://127.0.0.1:{peer}\"]\nmetrics = []\n[tls]\nmode = \"cluster-ca\"\n"
        ),
        None,
    )
    .expect("good");
    spec.tls.dir = path(&ground.join(name).join("pki"));
    spec.data_dir = path(&ground.join(format!("{name}.etcd")));
    Node {
        name,
        folder: Folder::new(spec.tls.dir.as_path(), Keeper::of_caller()),
        spec,
    }
}

fn ground() -> tempfile::TempDir {
    tempfile::Builder::new()
        .prefix("holdfast-test-")
        .tempdir()
        .expect("temporary folder")
}

/// The first node has the CA; the others have nothing yet.
fn nodes(ground: &Path) -> [Node; 3] {
    let ports = free_ports::<6>();
    let nodes = [
        node(ground, "n1", [ports[0], ports[1]]),
        node(ground, "n2", [ports[2], ports[3]]),
        node(ground, "n3", [ports[4], ports[5]]),
    ];
    make_missing(
        &nodes[0].folder,
        &nodes[0].spec,
        "n1",
        clock::unix_seconds(),
    )
    .expect("made");
    nodes
}

fn token(signer: &Node, allowed: &str, hosts_max: u32) -> Token {
    let now = clock::unix_seconds();
    let pin = signer.folder.authority().expect("authority").fingerprint();
    let allowance = Allowance {
        allowed: vec![allowed.to_owned()],
        hosts_max,
        ends: now + 600,
    };
    Tokens::change(&signer.folder, |tokens| tokens.create(pin, allowance, now))
        .expect("file")
        .expect("token")
}

/// Runs the signing server of `signer` while `work` runs with its URL. Returns the results of all connections.
fn with_door(signer: &Node, work: impl FnOnce(&HttpUrl)) -> Vec<Visit> {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let url = HttpUrl::on_loopback(port).with_tls(true);
    let over = Over(AtomicBool::new(false));
    let visits = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let door = scope.spawn(|| {
            let tell = |visit: &Visit| visits.lock().expect("visits").push(visit.clone());
            let stop = || over.0.load(Ordering::SeqCst);
            serve(&signer.folder, &signer.spec, &listener, stop, tell)
        });
        {
            let _over = OverWhenDropped(&over);
            work(&url);
        }
        door.join().expect("the door").expect("served");
    });
    visits.into_inner().expect("visits")
}

struct Over(AtomicBool);
struct OverWhenDropped<'a>(&'a Over);

impl Drop for OverWhenDropped<'_> {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::SeqCst);
    }
}

fn enter(node: &Node, token: &Token, signer: &HttpUrl) -> Result<Vec<Made>, PkiError> {
    let invitation = Invitation {
        token: token.clone(),
        signer: signer.clone(),
    };
    join(
        &node.folder,
        &node.spec,
        node.name,
        &invitation,
        clock::unix_seconds(),
    )
}

fn renewed(node: &Node) -> Vec<Made> {
    renew(&node.folder, &node.spec, node.name, clock::unix_seconds()).expect(node.name)
}

#[test]
fn a_token_lets_in_whom_it_names_and_pins_the_authority() {
    let ground = ground();
    let [n1, n2, n3] = nodes(ground.path());
    let good = token(&n1, "127.0.0.0/8", 1);
    let narrow = token(&n1, "10.0.0.0/8", 1);
    let visits = with_door(&n1, |url| {
        // 1. The pin of another CA: the client sends nothing.
        let stranger = Token {
            pin: "0".repeat(64),
            ..good.clone()
        };
        let error = enter(&n2, &stranger, url).expect_err("pin").to_string();
        assert!(error.contains("UnknownIssuer"), "{error}");

        // 2. Names that are not allowed, and the secret of another token.
        let mut outside = node(ground.path(), "n4", free_ports());
        outside.spec.tls.names = vec!["store.example.org".to_owned()];
        let error = enter(&outside, &narrow, url)
            .expect_err("names")
            .to_string();
        assert!(
            error.contains("does not allow the name store.example.org"),
            "{error}"
        );
        let forged = Token {
            id: good.id.clone(),
            ..narrow.clone()
        };
        let error = enter(&n2, &forged, url).expect_err("secret").to_string();
        assert!(error.contains("proof is wrong"), "{error}");
        assert!(
            n2.folder.trust().expect("readable").is_none(),
            "nothing was written"
        );

        // 3. One host may join, and the same host again.
        assert_eq!(enter(&n2, &good, url).expect("joined").len(), 4);
        assert_eq!(enter(&n2, &good, url).expect("joined again").len(), 4);
        let error = enter(&n3, &good, url).expect_err("used").to_string();
        assert!(error.contains("as many hosts"), "{error}");
        assert!(!n2.folder.has_authority());

        // 4. Afterwards it renews as a member, and only its own certificates.
        assert_eq!(renewed(&n2), []);
        let now = clock::unix_seconds();
        let all = renew_all(&n2.folder, &n2.spec, n2.name, now, Keys::Stay).expect("renewed");
        assert_eq!(all.len(), 4);
        let mut more = n2.spec.clone();
        more.tls.names = vec!["store.example.org".to_owned()];
        let error = renew(&n2.folder, &more, n2.name, now).expect_err("names");
        assert!(
            error
                .to_string()
                .contains("is not allowed to use the name store.example.org"),
            "{error}"
        );
        assert_eq!(renewed(&n2), []);
    });
    let signed = |visit: &&Visit| {
        let what = visit.ended.as_deref().unwrap_or_default();
        what.starts_with("signed")
    };
    assert_eq!(visits.iter().filter(signed).count(), 3, "{visits:?}");
}

#[test]
fn the_door_closes_with_the_last_token_and_stays_ajar_for_those_who_joined() {
    let ground = ground();
    let [n1, n2, n3] = nodes(ground.path());
    let now = clock::unix_seconds();
    assert_eq!(door(&n1.folder, now).expect("door"), Door::Closed);
    // The server exits by itself.
    with_door(&n1, |_| ());
    let good = token(&n1, "*", 9);
    assert_eq!(door(&n1.folder, now).expect("door"), Door::Everybody);
    with_door(&n1, |url| {
        enter(&n2, &good, url).expect("joined");
        let revoked = Tokens::change(&n1.folder, |tokens| tokens.tokens.clear());
        revoked.expect("file");
        assert_eq!(door(&n1.folder, now).expect("door"), Door::Joined);
        let error = enter(&n3, &good, url).expect_err("revoked").to_string();
        assert!(error.contains("CertificateRequired"), "{error}");
        assert_eq!(renewed(&n2), []);
    });
    // While nothing is due, the signing host may be down.
    assert_eq!(renewed(&n2), []);
    let error = renew_all(&n2.folder, &n2.spec, n2.name, now, Keys::Stay).expect_err("down");
    assert!(matches!(error, PkiError::Unreached { .. }), "{error}");
}

#[test]
fn another_host_goes_on_to_sign_with_a_copy_of_the_authority() {
    let ground = ground();
    let [n1, n2, n3] = nodes(ground.path());
    let good = token(&n1, "*", 1);
    with_door(&n1, |url| drop(enter(&n2, &good, url).expect("joined")));
    let fingerprint = n1.folder.authority().expect("authority").fingerprint();

    // Of the first host, only a copy of that folder is left.
    let copy = |folder: &Folder| {
        folder
            .authority_path("ca.key")
            .parent()
            .expect("a folder")
            .to_owned()
    };
    n3.folder.make(false).expect("a folder");
    copy_tree(&copy(&n1.folder), &copy(&n3.folder)).expect("copied");
    std::fs::remove_dir_all(n1.folder.path()).expect("removed");
    let now = clock::unix_seconds();
    found(&n3.folder, &n3.spec, now).expect("it goes on");
    make_missing(&n3.folder, &n3.spec, n3.name, now).expect("made");
    let good = token(&n3, "*", 1);
    assert_eq!(good.pin, fingerprint);
    with_door(&n3, |url| {
        enter(&n2, &good, url).expect("it knows the authority");
        let all = renew_all(&n2.folder, &n2.spec, n2.name, now, Keys::Stay).expect("renewed");
        assert_eq!(all.len(), 4);
    });
}

#[test]
fn a_host_of_another_cluster_keeps_its_certificates() {
    let ground = ground();
    let [n1, n2, _] = nodes(ground.path());
    make_missing(&n2.folder, &n2.spec, "n2", clock::unix_seconds()).expect("made");
    let before = std::fs::read_to_string(n2.folder.bundle_path()).expect("bundle");
    let good = token(&n1, "*", 1);
    with_door(&n1, |url| {
        let error = enter(&n2, &good, url).expect_err("another").to_string();
        assert!(error.contains("trusts another CA"), "{error}");
    });
    let after = std::fs::read_to_string(n2.folder.bundle_path()).expect("bundle");
    assert_eq!(before, after);
}

/// The results of the clients.
#[derive(Default)]
struct Seen {
    done: AtomicUsize,
    failed: Mutex<Vec<String>>,
}

/// Writes to one member after the other, with a new connection each time and the certificates in the folder of the
/// first node.
fn write_on(nodes: &[Node; 3], seen: &Seen, over: &AtomicBool) {
    let mut count = 0;
    while !over.load(Ordering::SeqCst) {
        let node = &nodes[count % nodes.len()];
        let folder = &nodes[0].folder;
        let texts = [
            folder.bundle_path(),
            folder.certificate_path(LeafRole::Client),
            folder.key_path(LeafRole::Client),
        ]
        .map(|path| std::fs::read_to_string(path).expect("a file"));
        let config = probe::config(&texts[0], &texts[1], &texts[2]).expect("they fit");
        count += 1;
        let url = node.spec.local_client();
        let put = (
            &hyper::Method::POST,
            "/v3/kv/put",
            "{\"key\": \"Zm9v\", \"value\": \"YmFy\"}",
        );
        match probe::ask(&url, config, put) {
            Ok(answer) if answer.contains("\"revision\"") => {
                seen.done.fetch_add(1, Ordering::SeqCst);
            }
            ended => {
                let said = format!("write {count} at {url}: {ended:?}");
                seen.failed.lock().expect("failures").push(said);
            }
        }
    }
}

/// Calls through a single persistent connection.
fn call_on(node: &Node, seen: &Seen, over: &AtomicBool) {
    let mut client = Client::connect(&Address::local(&node.spec)).expect("connected");
    while !over.load(Ordering::SeqCst) {
        match client.status() {
            Ok(_) => {
                seen.done.fetch_add(1, Ordering::SeqCst);
            }
            Err(error) => seen
                .failed
                .lock()
                .expect("failures")
                .push(error.to_string()),
        }
        std::thread::sleep(clock::POLL_INTERVAL);
    }
}

fn fingerprint_of(node: &Node, role: LeafRole) -> String {
    let leaf = node.folder.leaf(role).expect("readable").expect("a leaf");
    leaf.fingerprint()
}

#[test]
fn certificates_and_the_authority_are_replaced_while_clients_go_on() {
    let ground = ground();
    let nodes = nodes(ground.path());
    let good = token(&nodes[0], "127.0.0.1", 2);
    with_door(&nodes[0], |url| {
        for node in &nodes[1..] {
            enter(node, &good, url).expect(node.name);
        }

        // 1. A cluster of three.
        let members: Vec<String> = nodes
            .iter()
            .map(|node| format!("{}={}", node.name, node.spec.listen.peer[0]))
            .collect();
        let mut servers = Vec::new();
        for node in &nodes {
            let mut environment = variables(&node.spec);
            environment.retain(|(key, _)| key != "ETCD_INITIAL_CLUSTER");
            environment.push(("ETCD_INITIAL_CLUSTER".to_owned(), members.join(",")));
            servers.push(Started::start(node.name, ground.path(), &environment));
        }
        for (server, node) in servers.iter_mut().zip(&nodes) {
            server.wait(&Address::local(&node.spec));
        }

        let seen = Arc::new(Seen::default());
        let over = Over(AtomicBool::new(false));
        std::thread::scope(|scope| {
            let _over = OverWhenDropped(&over);
            let (nodes, seen, over) = (&nodes, &*seen, &over.0);
            scope.spawn(|| write_on(nodes, seen, over));
            for node in nodes {
                scope.spawn(|| call_on(node, seen, over));
            }
            let passed = |more: usize| {
                let wanted = seen.done.load(Ordering::SeqCst) + more;
                let limit = std::time::Duration::from_secs(60);
                let done = clock::wait_for(limit, || {
                    (seen.done.load(Ordering::SeqCst) >= wanted).then_some(())
                });
                assert!(
                    done.is_some(),
                    "the clients made no progress: {:?}",
                    seen.failed
                );
            };
            passed(20);

            // 2. Renew every certificate.
            for node in nodes {
                let before = fingerprint_of(node, LeafRole::Server);
                let now = clock::unix_seconds();
                renew_all(&node.folder, &node.spec, node.name, now, Keys::Stay).expect(node.name);
                assert_ne!(fingerprint_of(node, LeafRole::Server), before);
                passed(20);
            }

            // 3. Replace the CA, with a new run for every step.
            let old = nodes[0].folder.authority().expect("authority");
            let mut waited = Vec::new();
            let mut reached = Vec::new();
            loop {
                let now = clock::unix_seconds();
                let first = &nodes[0];
                match advance(&first.folder, &first.spec, first.name, now).expect("rotation") {
                    Progress::Done => break,
                    Progress::Reached(phase) => reached.push(phase),
                    Progress::Waiting { phase, who } => {
                        assert!(who.iter().all(|one| !one.starts_with("n1 ")), "{who:?}");
                        if waited.last() != Some(&phase) {
                            assert_eq!(who.len(), 2, "{who:?}");
                            waited.push(phase);
                        }
                        // One host after the other, as the timers do.
                        let late = &nodes[3 - who.len()];
                        renewed(late);
                    }
                }
                passed(10);
            }
            assert_eq!(waited, reached, "each step waits for the others");
            assert_eq!(reached.len(), 3);

            // 4. Nothing of the old CA is left.
            let new = first_authority(nodes);
            assert_ne!(new.fingerprint(), old.fingerprint());
            for node in nodes {
                let trust = node.folder.trust().expect("readable").expect("trust");
                assert_eq!(trust.fingerprints(), [new.fingerprint()], "{}", node.name);
                for role in LeafRole::ALL {
                    let leaf = node.folder.leaf(role).expect("readable").expect("a leaf");
                    leaf.verify(role, &trust, clock::unix_seconds())
                        .expect(node.name);
                }
            }
            assert!(
                Rotation::read(&nodes[0].folder)
                    .expect("readable")
                    .is_none()
            );
            assert!(!nodes[0].folder.authority_path("old.key").exists());
        });
        let failed = seen.failed.lock().expect("failures");
        assert!(failed.is_empty(), "{failed:?}");
        assert!(seen.done.load(Ordering::SeqCst) > 100);
    });
}

fn first_authority(nodes: &[Node; 3]) -> Authority {
    nodes[0].folder.authority().expect("authority")
}
