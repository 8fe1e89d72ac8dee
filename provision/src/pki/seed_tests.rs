//! Hosts join a real signing server on loopback with the tokens of their seeds.

use std::net::{TcpListener, TcpStream};
use std::path::Path;

use rustls::ServerConnection;

use super::cluster_tests::{Node, node, temp_dir, with_signing_server};
use super::protocol::{Connection, Envelope, GrantedCertificates, SigningResponse};
use super::*;
use crate::clock;
use crate::config::HttpUrl;

const LIFETIME: u64 = 600;

fn host(root: &Path, name: &'static str) -> Node {
    // Hosts with the same peer address would replace each other.
    node(root, name, [2379, 2380 + name.bytes().map(u16::from).sum::<u16>()])
}

fn new_token() -> TokenSecret {
    TokenSecret::generate().expect("random numbers")
}

fn record(token: &TokenSecret, name: &str) -> StoredToken {
    token.seed_record(vec![name.to_owned()], clock::unix_seconds() + LIFETIME)
}

/// What the first host does at its first boot.
fn boot_first(first: &Node, records: &[StoredToken]) {
    let now = clock::unix_seconds();
    create_seeded_ca(&first.dir, &first.spec, records, now).expect("a CA");
    issue_missing(&first.dir, &first.spec, first.name, now).expect("certificates");
}

fn prepare<'a>(node: &'a Node, signer: &'a HttpUrl, token: &'a TokenSecret) -> SeedJoin<'a> {
    SeedJoin::prepare(&node.dir, &node.spec, node.name, signer, token).expect("keys")
}

fn join_from_seed(node: &Node, signer: &HttpUrl, token: &TokenSecret) {
    let join = prepare(node, signer, token);
    let response = join.send().expect("granted");
    let installed = join.install(&response, clock::unix_seconds());
    assert_eq!(installed.expect("installed").len(), 4);
    confirm_join(&node.dir).expect("confirmed");
}

#[track_caller]
fn check_refused(node: &Node, signer: &HttpUrl, token: &TokenSecret, reason: &str) {
    let join = prepare(node, signer, token);
    // A server that closes after an alert may reset the connection first. The first boot also tries again.
    let is_final = |error: &PkiError| !matches!(error, PkiError::SignerUnreachable { .. });
    let error = (0..5)
        .map(|_| join.send().expect_err(reason))
        .find(is_final)
        .expect("a response");
    assert!(error.to_string().contains(reason), "{error}");
    assert!(node.dir.trust().expect("readable").is_none());
}

fn loopback_listener() -> (TcpListener, HttpUrl) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    (listener, HttpUrl::on_loopback(port).with_tls(true))
}

#[test]
fn seed_token_is_deleted_after_joining_and_not_revived_by_first_host() {
    let (root, later) = (temp_dir(), temp_dir());
    let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| host(root.path(), name));
    let rebuilt = host(later.path(), "n2");
    let (second, third) = (new_token(), new_token());
    let records = [record(&second, "n2"), record(&third, "n3")];
    boot_first(&n1, &records);
    with_signing_server(&n1, |url| {
        join_from_seed(&n2, url, &second);
        boot_first(&n1, &records);
        assert_eq!(TokenStore::read(&n1.dir).expect("file").tokens, records[1..]);
        check_refused(&rebuilt, url, &second, "unknown or expired");
        join_from_seed(&n3, url, &third);
        check_refused(&rebuilt, url, &second, "used or expired");
        let now = clock::unix_seconds();
        let renewed = renew_all(&n2.dir, &n2.spec, n2.name, now, KeyPolicy::Regenerate);
        assert_eq!(renewed.expect("renewed").len(), 4);
    });
    let trusted = |node: &Node| std::fs::read(node.dir.bundle_path()).expect("a bundle");
    assert_eq!(trusted(&n3), trusted(&n1));
}

#[test]
fn lost_response_can_be_retried_only_with_the_same_keys() {
    let (root, other) = (temp_dir(), temp_dir());
    let [n1, n2] = ["n1", "n2"].map(|name| host(root.path(), name));
    let token = new_token();
    boot_first(&n1, &[record(&token, "n2")]);
    with_signing_server(&n1, |url| {
        drop(prepare(&n2, url, &token).send().expect("granted"));
        check_refused(&host(other.path(), "n2"), url, &token, "used by another host");
        // As after a reboot: only the files remain.
        join_from_seed(&n2, url, &token);
    });
}

#[test]
fn wrong_secret_expired_token_and_foreign_name_are_refused() {
    let root = temp_dir();
    let [n1, n2, mut n3] = ["n1", "n2", "n3"].map(|name| host(root.path(), name));
    let (token, expired) = (new_token(), new_token());
    let expired_record = expired.seed_record(Vec::new(), clock::unix_seconds() - 1);
    boot_first(&n1, &[record(&token, "n2"), expired_record]);
    let wrong = TokenSecret {
        id: token.id.clone(),
        ..new_token()
    };
    n3.spec.tls.names = vec!["n3".to_owned()];
    with_signing_server(&n1, |url| {
        check_refused(&n2, url, &wrong, "proof is wrong");
        check_refused(&n2, url, &expired, "expired");
        check_refused(&n3, url, &token, "does not allow the name n3");
        join_from_seed(&n2, url, &token);
    });
}

#[test]
fn signer_without_the_token_is_not_trusted() {
    let root = temp_dir();
    let [stranger, n2] = ["n1", "n2"].map(|name| host(root.path(), name));
    boot_first(&stranger, &[]);
    let (listener, url) = loopback_listener();
    let grant = |echoes_proof: bool| {
        let (socket, _) = listener.accept().expect("a host");
        let config = serve::server_config(&stranger.dir, Admission::TokenHolders);
        let tls = ServerConnection::new(config.expect("certificates")).expect("TLS");
        let mut connection = Connection::open(tls, socket).expect("a handshake");
        let envelope: Envelope = connection.receive().expect("a request");
        let authority = stranger.dir.authority().expect("a CA").pem().to_owned();
        let granted = GrantedCertificates {
            share: None,
            endpoints: Vec::new(),
            has_short_validity: false,
            bundle: authority.clone(),
            authority,
            leaves: vec![String::new(); 4],
            signer_proof: envelope.token.map(|it| it.proof).filter(|_| echoes_proof),
        };
        let response = SigningResponse::Granted(granted);
        connection.send(&response).expect("sent");
    };
    for echoes_proof in [false, true] {
        std::thread::scope(|scope| {
            scope.spawn(|| grant(echoes_proof));
            check_refused(&n2, &url, &new_token(), "did not prove");
        });
    }
}

#[test]
fn seed_does_not_replace_the_ca_of_another_cluster() {
    let root = temp_dir();
    let [n1, n2] = ["n1", "n2"].map(|name| host(root.path(), name));
    let token = new_token();
    boot_first(&n1, &[record(&token, "n2")]);
    boot_first(&n2, &[]);
    with_signing_server(&n1, |url| {
        let join = prepare(&n2, url, &token);
        let installed = join.install(&join.send().expect("granted"), clock::unix_seconds());
        let error = installed.expect_err("another CA").to_string();
        assert!(error.contains("its CA is not the one in"), "{error}");
    });
}

#[test]
fn only_a_host_with_a_seed_counts_as_waiting() {
    let root = temp_dir();
    let n2 = host(root.path(), "n2");
    let (listener, url) = loopback_listener();
    listener.set_nonblocking(true).expect("a socket");
    let seen = |client: &(dyn Fn() + Sync)| {
        std::thread::scope(|scope| {
            let client = scope.spawn(client);
            let mut names = Vec::new();
            while !client.is_finished() {
                names.extend(waiting_hosts(&listener));
                std::thread::sleep(clock::POLL_INTERVAL);
            }
            names.extend(waiting_hosts(&listener));
            names
        })
    };
    assert!(seen(&|| drop(TcpStream::connect(url.authority()))).is_empty());
    let (pin, id) = ("0".repeat(64), "0".repeat(12));
    let target: JoinTarget = format!("NT1.{pin}.{id}.{pin}@{}", url.authority())
        .parse()
        .expect("a token");
    assert!(seen(&|| drop(join(&n2.dir, &n2.spec, n2.name, &target, KeyPolicy::Reuse, 0))).is_empty());
    assert_eq!(seen(&|| drop(prepare(&n2, &url, &new_token()).send())), ["n2"]);
}
