//! Access control of servers started with configurations from common tools: etcd's sample file, kubeadm and the Chef
//! cookbook. Each case runs on real etcd and on our server, which must admit the same clients.

use std::time::Duration;

use holdfast_tests::curl::try_curl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product, subject_and};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::{Need, require};

use crate::tls::Certificates;

const FIXTURE: Fixture = PRODUCTION
    .single_member("a listener does not depend on other members")
    .plaintext("the tests configure TLS themselves");

/// The clients, by the name of their certificate.
const CLIENTS: [Option<&str>; 3] = [None, Some("stranger"), Some("client")];
/// The host in the URL that the clients connect to.
const HOSTS: [&str; 2] = ["127.0.0.1", "[::1]"];

/// The admitted clients if a server requires no certificate.
const EVERYBODY: &[&str] = &[
    "nobody from 127.0.0.1",
    "stranger from 127.0.0.1",
    "client from 127.0.0.1",
    "nobody from [::1]",
    "stranger from [::1]",
    "client from [::1]",
];
/// The admitted clients if a server requires a certificate from its CA.
const TRUSTED_ONLY: &[&str] = &["client from 127.0.0.1", "client from [::1]"];

/// A server started with one of the tools' configurations.
struct ConfiguredServer {
    member: Member,
    port: u16,
    scheme: &'static str,
}

impl ConfiguredServer {
    /// Waits until the client that must be admitted succeeds, then returns all admitted clients.
    async fn admitted_clients(&self, certificates: &Certificates) -> Vec<String> {
        let mut waited = 0;
        while !self.accepts(certificates, HOSTS[0], Some("client")) {
            let log = self.member.log();
            assert!(waited < 300, "no response; {log}");
            tokio::time::sleep(Duration::from_millis(100)).await;
            waited += 1;
        }
        HOSTS
            .iter()
            .flat_map(|host| CLIENTS.map(|client| (*host, client)))
            .filter(|(host, client)| self.accepts(certificates, host, *client))
            .map(|(host, client)| format!("{} from {host}", client.unwrap_or("nobody")))
            .collect()
    }

    fn accepts(&self, certificates: &Certificates, host: &str, client: Option<&str>) -> bool {
        let url = format!("{}://{host}:{}/version", self.scheme, self.port);
        let arguments = certificates.curl_tls_args("ca", client);
        let mut arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        arguments.push(&url);
        try_curl(&arguments).is_some_and(|response| response.status == 200)
    }
}

fn certificates() -> Certificates {
    let certificates = Certificates::new();
    certificates.create_ca("other");
    let hosts = "IP:127.0.0.1,IP:::1,DNS:localhost";
    for (name, authority) in [("server", "ca"), ("client", "ca"), ("stranger", "other")] {
        certificates.issue_for(name, authority, name, hosts);
    }
    certificates
}

/// Checks that both etcd and our server admit exactly the expected clients.
async fn compare(
    what: &str,
    etcd: EtcdVersion,
    certificates: &Certificates,
    expected: &[&str],
    start: impl Fn(Product) -> ConfiguredServer,
) {
    for product in subject_and(etcd) {
        let admitted = start(product).admitted_clients(certificates).await;
        assert_eq!(admitted, expected, "{what}: {product:?}");
    }
}

/// The keys of etcd's sample file with their values; only the addresses, directories and file names differ.
fn sample(version: EtcdVersion, dir: &MemberDir, port: u16, tls: &str) -> String {
    let scheme = if tls.is_empty() { "http" } else { "https" };
    let (client, peer) = (
        format!("{scheme}://127.0.0.1:{port},{scheme}://[::1]:{port}"),
        format!("http://127.0.0.1:{}", free_port()),
    );
    let data = dir.data();
    let data = data.display();
    let of_3_5 = match version {
        EtcdVersion::V3_5 => {
            "discovery-fallback: 'proxy'\nproxy: 'off'\nproxy-failure-wait: 5000\nproxy-refresh-interval: 30000\n\
             proxy-dial-timeout: 1000\nproxy-write-timeout: 5000\nproxy-read-timeout: 0\n"
        }
        _ => "",
    };
    format!(
        "name: 'default'\ndata-dir: {data}\nwal-dir:\nsnapshot-count: 10000\nheartbeat-interval: 100\n\
         election-timeout: 1000\nquota-backend-bytes: 0\nlisten-peer-urls: {peer}\nlisten-client-urls: {client}\n\
         max-snapshots: 5\nmax-wals: 5\ncors:\ninitial-advertise-peer-urls: {peer}\nadvertise-client-urls: {client}\n\
         discovery:\ndiscovery-proxy:\ndiscovery-srv:\ninitial-cluster: 'default={peer}'\ninitial-cluster-token: 'etcd-cluster'\n\
         initial-cluster-state: 'new'\nstrict-reconfig-check: false\nenable-pprof: true\n{of_3_5}\
         client-transport-security:\n{tls}  auto-tls: false\npeer-transport-security:\n  cert-file:\n  key-file:\n  \
         client-cert-auth: false\n  trusted-ca-file:\n  auto-tls: false\nself-signed-cert-validity: 1\n\
         log-level: debug\nlogger: zap\nlog-outputs: [stderr]\nforce-new-cluster: false\n\
         auto-compaction-mode: periodic\nauto-compaction-retention: \"1\"\ncipher-suites: [\n  \
         TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,\n  TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384\n]\n\
         tls-min-version: 'TLS1.2'\ntls-max-version: 'TLS1.3'\n"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn etcd_sample_config_admits_same_clients_as_etcd() {
    require!("curl", "openssl", Need::Ipv6);
    let certificates = certificates();
    let path = |name: &str| certificates.path(name);
    let pair = format!(
        "  cert-file: {}\n  key-file: {}\n",
        path("server.crt"),
        path("server.key")
    );
    let authority = format!("  trusted-ca-file: {}\n", path("ca.crt"));
    let cases = [
        (EtcdVersion::V3_5, String::new(), EVERYBODY),
        (EtcdVersion::V3_6, pair.clone(), EVERYBODY),
        (
            EtcdVersion::V3_7,
            format!("{pair}{authority}  client-cert-auth: false\n"),
            TRUSTED_ONLY,
        ),
        (
            EtcdVersion::V3_5,
            format!("{pair}{authority}  client-cert-auth: true\n"),
            TRUSTED_ONLY,
        ),
    ];
    for (version, tls, expected) in &cases {
        let start = |product| {
            let (dir, port) = (MemberDir::new(), free_port());
            let file = dir.sibling_path("etcd.conf.yml");
            std::fs::write(&file, sample(*version, &dir, port, tls)).expect("written");
            let file = file.to_str().expect("text").to_owned();
            ConfiguredServer {
                member: FIXTURE.spawn(product, dir, &["--config-file", &file]),
                port,
                scheme: if tls.is_empty() { "http" } else { "https" },
            }
        };
        let what = format!("{version:?}: {tls}");
        compare(&what, *version, &certificates, expected, start).await;
    }
}

/// Tests the flags of kubeadm's static pod, both the current flags and those for etcd 3.5. Kubernetes 1.34 to 1.37 use
/// no other flags.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn kubeadm_flags_admit_same_clients_as_etcd() {
    require!("curl", "openssl", Need::Ipv6);
    let certificates = certificates();
    let newer = [
        "--feature-gates=InitialCorruptCheck=true",
        "--watch-progress-notify-interval=5s",
    ];
    let older = [
        "--experimental-initial-corrupt-check=true",
        "--experimental-watch-progress-notify-interval=5s",
    ];
    for (etcd, own) in [
        (EtcdVersion::V3_5, older),
        (EtcdVersion::V3_6, newer),
        (EtcdVersion::V3_7, newer),
    ] {
        let start = |product| {
            let port = free_port();
            let path = |flag: &str, name: &str| format!("--{flag}={}", certificates.path(name));
            let both = format!("https://127.0.0.1:{port},https://[::1]:{port}");
            let metrics = format!("--listen-metrics-urls=http://127.0.0.1:{}", free_port());
            let peer = format!("https://127.0.0.1:{}", free_port());
            let mut flags = vec![
                format!("--advertise-client-urls=https://[::1]:{port}"),
                path("cert-file", "server.crt"),
                "--client-cert-auth=true".to_owned(),
                format!("--initial-advertise-peer-urls={peer}"),
                format!("--initial-cluster=node={peer}"),
                path("key-file", "server.key"),
                format!("--listen-client-urls={both}"),
                metrics,
                format!("--listen-peer-urls={peer}"),
                "--name=node".to_owned(),
                path("peer-cert-file", "server.crt"),
                "--peer-client-cert-auth=true".to_owned(),
                path("peer-key-file", "server.key"),
                path("peer-trusted-ca-file", "ca.crt"),
                "--snapshot-count=10000".to_owned(),
                path("trusted-ca-file", "ca.crt"),
            ];
            flags.extend(own.map(str::to_owned));
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
            ConfiguredServer {
                member: FIXTURE.spawn(product, MemberDir::new(), &flags),
                port,
                scheme: "https",
            }
        };

        compare(&format!("{own:?}"), etcd, &certificates, TRUSTED_ONLY, start).await;
    }
}

/// The cookbook writes flags with one dash, an empty `-wal-dir`, and `-client-cert-auth` only if it is enabled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn chef_cookbook_flags_admit_same_clients_as_etcd() {
    require!("curl", "openssl", Need::Ipv6);
    let certificates = certificates();
    for requires_cert in [true, false] {
        let start = |product| {
            let (port, peer_port) = (free_port(), free_port());
            let path = |flag: &str, name: &str| format!("-{flag}={}", certificates.path(name));
            let urls = format!("https://127.0.0.1:{port},https://[::1]:{port}");
            let peer = format!("http://127.0.0.1:{peer_port}");
            let mut flags = vec![
                "-name=node0".to_owned(),
                format!("-advertise-client-urls={urls}"),
                path("cert-file", "server.crt"),
                "-election-timeout=2500".to_owned(),
                "-heartbeat-interval=250".to_owned(),
                format!("-initial-advertise-peer-urls={peer}"),
                "-initial-cluster-state=new".to_owned(),
                "-initial-cluster-token=seeds".to_owned(),
                format!("-initial-cluster=node0={peer}"),
                path("key-file", "server.key"),
                format!("-listen-client-urls={urls}"),
                format!("-listen-peer-urls={peer}"),
                "-max-snapshots=5".to_owned(),
                "-max-wals=5".to_owned(),
                "-snapshot-count=10000".to_owned(),
                "-wal-dir=".to_owned(),
            ];
            if requires_cert {
                flags.push(path("trusted-ca-file", "ca.crt"));
            }
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
            ConfiguredServer {
                member: FIXTURE.spawn(product, MemberDir::new(), &flags),
                port,
                scheme: "https",
            }
        };

        let expected = if requires_cert { TRUSTED_ONLY } else { EVERYBODY };
        compare(
            &format!("asks: {requires_cert}"),
            EtcdVersion::V3_5,
            &certificates,
            expected,
            start,
        )
        .await;
    }
}
