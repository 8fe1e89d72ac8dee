//! Peer TLS between Holdfast and etcd members.

use holdfast_tests::cluster::{Cluster, ClusterOptions};
use holdfast_tests::curl::try_curl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;

use crate::certificate_kinds::self_signed;
use crate::tls::Certificates;

const FIXTURE: Fixture = PRODUCTION.plaintext("the tests configure TLS themselves");

const HOLDFAST: Product = Product::Holdfast;

fn https() -> ClusterOptions<'static> {
    ClusterOptions {
        https: true,
        ..ClusterOptions::default()
    }
}

fn mutual_tls_flags<'a>(certificate: &'a str, key: &'a str, authority: &'a str) -> [&'a str; 7] {
    [
        "--peer-cert-file",
        certificate,
        "--peer-key-file",
        key,
        "--peer-trusted-ca-file",
        authority,
        "--peer-client-cert-auth",
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd, curl and openssl"]
async fn peers_use_mutual_tls() {
    require!(EtcdVersion::reference(), "curl", "openssl");
    let certificates = Certificates::new();
    certificates.issue("peer", "ca", "peer");
    let [certificate, key, authority] = ["peer.crt", "peer.key", "ca.crt"].map(|name| certificates.path(name));
    let flags = mutual_tls_flags(&certificate, &key, &authority);
    let cluster = FIXTURE
        .cluster_in(&[HOLDFAST, Product::reference(), HOLDFAST], &flags, https())
        .await;
    write_through_all_members(&cluster).await;
    for member in &cluster.members {
        let url = format!("https://{}/members", member.dir().peer_endpoint());
        let of_stranger = try_curl(&["--http1.1", "--cacert", &authority, &url]);
        assert!(of_stranger.is_none(), "{:?} admits a stranger", member.product());
        let known = [
            "--http1.1",
            "--cacert",
            &authority,
            "--cert",
            &certificate,
            "--key",
            &key,
            &url,
        ];
        let listed = try_curl(&known).expect("a member is admitted");
        assert!(listed.text().contains("\"n3\""), "{}", listed.text());
    }
}

/// Whether the peer endpoint admits a client with this certificate.
fn is_accepted(member: &Member, certificates: &Certificates, name: &str) -> bool {
    let url = format!("https://{}/members", member.dir().peer_endpoint());
    let tls_args = certificates.curl_tls_args("ca", Some(name));
    let mut arguments = vec!["--http1.1"];
    arguments.extend(tls_args.iter().map(String::as_str));
    arguments.push(&url);
    try_curl(&arguments).is_some()
}

/// A member's certificate is rejected on hosts that it does not name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd, curl and openssl"]
async fn peer_certificate_san_must_match_the_host() {
    require!(EtcdVersion::reference(), "curl", "openssl");
    let certificates = Certificates::new();
    certificates.issue("peer", "ca", "peer");
    let rows = [
        ("address", "IP:127.0.0.1", true),
        ("other-address", "IP:10.1.2.3", false),
        ("host", "IP:10.1.2.3,DNS:localhost", true),
        ("other-host", "DNS:elsewhere.invalid", false),
        ("neither", "email:a@b.c", true),
    ];
    for (name, hosts, _) in rows {
        certificates.issue_for(name, "ca", "peer", hosts);
    }
    let [certificate, key, authority] = ["peer.crt", "peer.key", "ca.crt"].map(|name| certificates.path(name));
    let flags = mutual_tls_flags(&certificate, &key, &authority);
    let cluster = FIXTURE
        .cluster_in(&[HOLDFAST, Product::reference(), HOLDFAST], &flags, https())
        .await;
    for (name, _, expected) in rows {
        for member in &cluster.members {
            let found = is_accepted(member, &certificates, name);
            assert_eq!(found, expected, "{name} at {:?}", member.product());
        }
    }
    let mut flags = flags.to_vec();
    flags.push("--experimental-peer-skip-client-san-verification");
    let cluster = FIXTURE
        .cluster_in(&[HOLDFAST, Product::reference(), HOLDFAST], &flags, https())
        .await;
    for member in &cluster.members {
        let product = member.product();
        assert!(is_accepted(member, &certificates, "other-address"), "{product:?}");
    }
}

/// All members share one certificate created by `openssl req -x509`, as many guides recommend.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd and openssl"]
async fn shared_self_signed_certificate_works_as_ca_and_leaf() {
    require!(EtcdVersion::reference(), "openssl");
    let certificates = Certificates::new();
    self_signed(&certificates, "all", "-newkey ec -pkeyopt ec_paramgen_curve:P-521");
    let [certificate, key] = ["all.crt", "all.key"].map(|name| certificates.path(name));
    let flags = mutual_tls_flags(&certificate, &key, &certificate);
    let cluster = FIXTURE
        .cluster_in(&[HOLDFAST, Product::reference(), HOLDFAST], &flags, https())
        .await;
    write_through_all_members(&cluster).await;
}

/// Without a CA file, members trust the system's CA store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd and openssl"]
async fn peers_fall_back_to_system_ca_store() {
    require!(EtcdVersion::reference(), "openssl");
    let certificates = Certificates::new();
    certificates.issue("peer", "ca", "peer");
    let [certificate, key, authority] = ["peer.crt", "peer.key", "ca.crt"].map(|name| certificates.path(name));
    let flags = ["--peer-cert-file", &certificate, "--peer-key-file", &key];
    let options = ClusterOptions {
        https: true,
        environment: &[("SSL_CERT_FILE", &authority)],
        ..ClusterOptions::default()
    };
    let cluster = FIXTURE
        .cluster_in(&[HOLDFAST, Product::reference(), HOLDFAST], &flags, options)
        .await;
    write_through_all_members(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn peer_auto_tls_works() {
    require!(EtcdVersion::reference());
    let cluster = FIXTURE
        .cluster_in(
            &[HOLDFAST, Product::reference(), HOLDFAST],
            &["--peer-auto-tls"],
            https(),
        )
        .await;
    write_through_all_members(&cluster).await;
}

async fn write_through_all_members(cluster: &Cluster) {
    for (number, client) in cluster.clients().iter().enumerate() {
        client.put(format!("{number}"), "x").await.expect("a put");
    }
    for client in cluster.clients() {
        assert_eq!(client.all_keys().await.kvs.len(), 3);
    }
    cluster.wait_for_same_hash().await;
}
