//! TLS for clients, with certificates created by openssl and requests sent with curl and etcdctl.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::curl::{CurlResponse, try_curl};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product, both_products};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use prerequisites::require;

const FIXTURE: Fixture = PRODUCTION
    .single_member("a listener does not depend on other members")
    .plaintext("the tests configure TLS themselves");

/// The arguments with which openssl creates a P-256 key.
pub(crate) const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";

/// A directory with keys and certificates.
pub(crate) struct Certificates(MemberDir);

impl Certificates {
    /// Creates a CA with the name `ca`.
    pub(crate) fn new() -> Certificates {
        let certificates = Certificates(MemberDir::new());
        certificates.create_ca("ca");
        certificates
    }

    pub(crate) fn path(&self, name: &str) -> String {
        let path: PathBuf = self.0.sibling_path(name);
        path.to_str().expect("text").to_owned()
    }

    /// Runs openssl in the directory; `arguments` are separated by spaces.
    pub(crate) fn openssl(&self, arguments: &str) {
        let mut command = Command::new("openssl");
        command.args(arguments.split(' ')).current_dir(self.0.sibling_path("."));
        let output = command.output().expect("openssl can be run");
        let output_text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "openssl {arguments:?}: {output_text}");
    }

    pub(crate) fn create_ca(&self, name: &str) {
        self.openssl(&format!(
            "req -x509 {P256} -nodes -days 30 -subj /CN={name} -keyout {name}.key -out {name}.crt"
        ));
    }

    /// Issues a certificate for a common name and for 127.0.0.1.
    pub(crate) fn issue(&self, name: &str, authority: &str, common_name: &str) {
        let hosts = "IP:127.0.0.1,DNS:client.example";
        self.issue_for(name, authority, common_name, hosts);
    }

    /// Issues a certificate for a common name and for hosts, in openssl's notation.
    pub(crate) fn issue_for(&self, name: &str, authority: &str, common_name: &str, hosts: &str) {
        self.openssl(&format!(
            "req {P256} -nodes -subj /CN={common_name} -addext subjectAltName={hosts} \
             -keyout {name}.key -out {name}.csr"
        ));
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA {authority}.crt -CAkey {authority}.key \
             -CAcreateserial -days 30 -copy_extensions copy -out {name}.crt"
        ));
    }

    /// The arguments with which curl trusts a CA and presents a client certificate.
    pub(crate) fn curl_tls_args(&self, authority: &str, client: Option<&str>) -> Vec<String> {
        let mut arguments = vec!["--cacert".to_owned(), self.path(&format!("{authority}.crt"))];
        if let Some(client) = client {
            arguments.extend(["--cert".to_owned(), self.path(&format!("{client}.crt"))]);
            arguments.extend(["--key".to_owned(), self.path(&format!("{client}.key"))]);
        }
        arguments
    }
}

/// A member with `https` URLs.
pub(crate) struct TlsMember {
    pub(crate) member: Member,
    pub(crate) url: String,
}

impl TlsMember {
    pub(crate) fn start(product: Product, flags: &[&str]) -> TlsMember {
        TlsMember::start_in(product, flags, &[])
    }

    /// Starts the member with additional environment variables.
    fn start_in(product: Product, flags: &[&str], environment: &[(&str, &str)]) -> TlsMember {
        let url = format!("https://127.0.0.1:{}", free_port());
        let mut all = vec!["--listen-client-urls", &url, "--advertise-client-urls", &url];
        all.extend(flags);
        let member = FIXTURE.spawn_in(product, MemberDir::new(), &all, environment);
        TlsMember { member, url }
    }

    pub(crate) fn request(&self, arguments: &[String], path: &str) -> Option<CurlResponse> {
        let url = format!("{}{path}", self.url);
        let mut all: Vec<&str> = arguments.iter().map(String::as_str).collect();
        all.push(&url);
        try_curl(&all)
    }

    /// Repeats a request until there is a response.
    pub(crate) async fn request_with_retry(&self, arguments: &[String], path: &str) -> CurlResponse {
        let started = tokio::time::Instant::now();
        loop {
            if let Some(response) = self.request(arguments, path) {
                return response;
            }
            let log = self.member.log();
            assert!(started.elapsed() < Duration::from_secs(30), "no response; {log}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// [GR-5]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd, curl and openssl"]
async fn https_serves_http_endpoints_gateway_and_grpc() {
    require!(EtcdVersion::reference(), "curl", "openssl");
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    let [certificate, key] = ["server.crt", "server.key"].map(|name| certificates.path(name));
    for product in both_products() {
        let flags = ["--cert-file", &certificate, "--key-file", &key];
        let server = TlsMember::start(product, &flags);
        let trusting = certificates.curl_tls_args("ca", None);
        let response = server.request_with_retry(&trusting, "/version").await;
        assert_eq!(response.status, 200, "{product:?}");
        let mut range = trusting.clone();
        range.extend(["--data".to_owned(), r#"{"key":"YQ=="}"#.to_owned()]);
        let response = server.request(&range, "/v3/kv/range").expect("a response");
        assert_eq!(response.status, 200, "{product:?}: {}", response.text());
        // A client that does not trust the CA cannot connect, nor can one without TLS.
        assert!(server.request(&[], "/version").is_none(), "{product:?}");
        let plain = server.url.replace("https://", "http://") + "/version";
        let response = try_curl(&[&plain]);
        assert!(response.is_none_or(|response| response.status == 400), "{product:?}");
        let etcdctl = Command::new(etcd_program(EtcdVersion::reference(), "etcdctl"))
            .args(["--endpoints", &server.url, "--cacert", &certificates.path("ca.crt")])
            .args(["put", "a", "b"])
            .output()
            .expect("etcdctl runs");
        assert_eq!(String::from_utf8_lossy(&etcdctl.stdout), "OK\n", "{product:?}");
    }
}

/// [AU-12], [HT-10], [A6]: a client of the gateway never acts as the user in the server's own certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd, curl and openssl"]
async fn client_certificate_cn_is_the_user() {
    require!(EtcdVersion::reference(), "curl", "openssl");
    let certificates = Certificates::new();
    certificates.create_ca("other");
    certificates.issue("server", "ca", "root");
    certificates.issue("root", "ca", "root");
    certificates.issue("web", "ca", "web");
    certificates.issue("nameless", "ca", "");
    certificates.issue("stranger", "other", "root");
    let path = |name: &str| certificates.path(name);
    for product in both_products() {
        let flags = [
            "--cert-file",
            &path("server.crt"),
            "--key-file",
            &path("server.key"),
            "--client-cert-auth",
            "--trusted-ca-file",
            &path("ca.crt"),
            "--bcrypt-cost",
            "4",
        ];
        let server = TlsMember::start(product, &flags);
        let root = certificates.curl_tls_args("ca", Some("root"));
        assert_eq!(
            server.request_with_retry(&root, "/version").await.status,
            200,
            "{product:?}"
        );
        for nobody in [None, Some("stranger")] {
            let nobody = certificates.curl_tls_args("ca", nobody);
            assert!(server.request(&nobody, "/version").is_none(), "{product:?}");
        }
        let etcdctl = |arguments: &[&str]| {
            let output = Command::new(etcd_program(EtcdVersion::reference(), "etcdctl"))
                .args(["--endpoints", &server.url, "--cacert", &path("ca.crt")])
                .args(["--cert", &path("root.crt"), "--key", &path("root.key")])
                .args(arguments)
                .output()
                .expect("etcdctl runs");
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        etcdctl(&["user", "add", "root", "--no-password"]);
        etcdctl(&["user", "grant-role", "root", "root"]);
        etcdctl(&["auth", "enable"]);
        assert_eq!(etcdctl(&["put", "a", "b"]), "OK\n", "{product:?}");
        let mut through_gateway = root.clone();
        through_gateway.extend(["--data".to_owned(), r#"{"key":"YQ=="}"#.to_owned()]);
        if product == Product::Holdfast {
            let response = server.request(&through_gateway, "/v3/kv/range").expect("a response");
            assert_eq!(response.json()["kvs"][0]["value"], "Yg==");
            let mut other_user = certificates.curl_tls_args("ca", Some("web"));
            other_user.extend(["--data".to_owned(), r#"{"key":"YQ=="}"#.to_owned()]);
            let response = server.request(&other_user, "/v3/kv/range").expect("a response");
            assert_eq!(response.json()["message"], "etcdserver: permission denied");
            through_gateway.extend(["--header".to_owned(), "Origin: https://page.example".to_owned()]);
        }
        let (status, text) = if product == Product::Holdfast {
            (403, "The Origin of the request")
        } else {
            (400, "CommonName of client sending a request")
        };
        let response = server.request(&through_gateway, "/v3/kv/range").expect("a response");
        assert_eq!(response.status, status, "{product:?}");
        assert!(response.text().starts_with(text), "{product:?}");
        let mut nameless = certificates.curl_tls_args("ca", Some("nameless"));
        nameless.extend(["--data".to_owned(), r#"{"key":"YQ=="}"#.to_owned()]);
        nameless.extend(["--header".to_owned(), "Accept:".to_owned()]);
        // etcd 3.5 treats this client as root.
        if product != Product::Holdfast {
            continue;
        }
        for path in ["/v3/kv/range", "/v3/kv/put", "/v3/auth/user/list"] {
            let response = server.request(&nameless, path).expect("a response");
            let text = "etcdserver: user name is empty";
            assert_eq!(response.json()["message"], text, "{product:?}: {path}");
        }
    }
}

/// As in etcd, `--trusted-ca-file` alone requires certificates from all clients, including those that read metrics.
/// With this flag alone, common names are not treated as user names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd, curl and openssl"]
async fn trusted_ca_file_alone_requires_client_certificates() {
    require!(EtcdVersion::reference(), "curl", "openssl");
    let certificates = Certificates::new();
    certificates.create_ca("other");
    for (name, authority) in [("server", "ca"), ("root", "ca"), ("stranger", "other")] {
        certificates.issue(name, authority, name);
    }
    let path = |name: &str| certificates.path(name);
    for product in both_products() {
        let metrics = format!("https://127.0.0.1:{}", free_port());
        let flags = [
            "--cert-file",
            &path("server.crt"),
            "--key-file",
            &path("server.key"),
            "--trusted-ca-file",
            &path("ca.crt"),
            "--client-cert-allowed-hostname",
            "client.example",
            "--listen-metrics-urls",
            &metrics,
            "--bcrypt-cost",
            "4",
        ];
        let server = TlsMember::start(product, &flags);
        let root = certificates.curl_tls_args("ca", Some("root"));
        server.request_with_retry(&root, "/version").await;
        for (client, is_accepted) in [(None, false), (Some("stranger"), false), (Some("root"), true)] {
            let arguments = certificates.curl_tls_args("ca", client);
            let responds = server.request(&arguments, "/version").is_some();
            assert_eq!(responds, is_accepted, "{product:?}: {client:?}");
            let mut scraping: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let page = format!("{metrics}/metrics");
            scraping.push(&page);
            let responds = try_curl(&scraping).is_some();
            assert_eq!(responds, is_accepted, "{product:?}: metrics for {client:?}");
        }

        let etcdctl = |arguments: &[&str]| {
            let output = Command::new(etcd_program(EtcdVersion::reference(), "etcdctl"))
                .args(["--endpoints", &server.url, "--cacert", &path("ca.crt")])
                .args(["--cert", &path("root.crt"), "--key", &path("root.key")])
                .args(arguments)
                .output()
                .expect("etcdctl runs");
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
        };
        etcdctl(&["user", "add", "root:secret"]);
        etcdctl(&["user", "grant-role", "root", "root"]);
        etcdctl(&["auth", "enable"]);
        let output_text = etcdctl(&["put", "a", "b"]);
        assert!(output_text.contains("user name is empty"), "{product:?}: {output_text}");
        let output_text = etcdctl(&["--user", "root:secret", "put", "a", "b"]);
        assert_eq!(output_text, "OK\n", "{product:?}");
    }
}

/// Without a CA file, the server requires certificates from the system's CAs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn client_auth_falls_back_to_system_cas() {
    require!("curl", "openssl");
    let certificates = Certificates::new();
    certificates.create_ca("other");
    for (name, authority) in [("server", "ca"), ("client", "ca"), ("stranger", "other")] {
        certificates.issue(name, authority, name);
    }
    let path = |name: &str| certificates.path(name);
    let flags = [
        "--cert-file",
        &path("server.crt"),
        "--key-file",
        &path("server.key"),
        "--client-cert-auth",
    ];
    let system = [("SSL_CERT_FILE", &*path("ca.crt")), ("SSL_CERT_DIR", "/nowhere")];
    for product in both_products() {
        let server = TlsMember::start_in(product, &flags, &system);
        let client = certificates.curl_tls_args("ca", Some("client"));
        server.request_with_retry(&client, "/version").await;
        for nobody in [None, Some("stranger")] {
            let arguments = certificates.curl_tls_args("ca", nobody);
            let response = server.request(&arguments, "/version");
            assert!(response.is_none(), "{product:?}: {nobody:?}");
        }
    }
}

/// A renewed certificate takes effect without a restart, and so does a new CA file, which etcd reads only at startup.
/// Unreadable files have no effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn certificates_and_cas_are_reloaded_on_change() {
    require!("curl", "openssl");
    let certificates = Certificates::new();
    certificates.create_ca("next");
    certificates.issue("server", "ca", "server");
    certificates.issue("client", "ca", "client");
    certificates.issue("later", "next", "later");
    let path = |name: &str| certificates.path(name);
    let copy = |from: &str, to: &str| {
        std::fs::copy(path(from), path(to)).expect("copied");
    };
    copy("server.crt", "used.crt");
    copy("server.key", "used.key");
    copy("ca.crt", "trusted.crt");
    let flags = [
        "--cert-file",
        &path("used.crt"),
        "--key-file",
        &path("used.key"),
        "--client-cert-auth",
        "--trusted-ca-file",
        &path("trusted.crt"),
    ];
    let server = TlsMember::start(Product::Holdfast, &flags);
    let client = certificates.curl_tls_args("ca", Some("client"));
    server.request_with_retry(&client, "/version").await;
    let later = certificates.curl_tls_args("ca", Some("later"));
    assert!(
        server.request(&later, "/version").is_none(),
        "its CA is not trusted yet"
    );
    copy("next.crt", "trusted.crt");
    assert_eq!(
        server
            .request(&later, "/version")
            .expect("its CA is trusted now")
            .status,
        200
    );
    assert!(
        server.request(&client, "/version").is_none(),
        "its CA is no longer trusted"
    );

    certificates.issue("renewed", "next", "renewed");
    copy("renewed.key", "used.key");
    assert!(
        server.request(&later, "/version").is_some(),
        "the new key does not match the old certificate"
    );
    copy("renewed.crt", "used.crt");
    let trusting_next = certificates.curl_tls_args("next", Some("later"));
    assert_eq!(server.request(&trusting_next, "/version").expect("renewed").status, 200);
    std::fs::write(path("used.crt"), "nonsense").expect("written");
    assert_eq!(
        server
            .request(&trusting_next, "/version")
            .expect("the old certificate")
            .status,
        200
    );
    let message = "the previous ones stay in use";
    server.member.wait_for_log_line(message, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn auto_tls_generates_a_certificate() {
    require!("curl");
    for product in both_products() {
        let server = TlsMember::start(product, &["--auto-tls"]);
        let insecure = ["--insecure".to_owned()];
        assert_eq!(
            server.request_with_retry(&insecure, "/version").await.status,
            200,
            "{product:?}"
        );
        let made = server.member.dir().data().join("fixtures/client/cert.pem");
        assert!(made.exists(), "{product:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn invalid_tls_files_fail_at_startup() {
    require!("openssl");
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    certificates.issue("other", "ca", "other");
    let path = |name: &str| certificates.path(name);
    certificates.openssl("pkey -in server.key -aes128 -passout pass:x -out encrypted.key");
    let whole = std::fs::read_to_string(path("server.key")).expect("a key");
    std::fs::write(path("cut.key"), &whole[..whole.len() - 20]).expect("written");
    let cases = [
        (vec![], "KeyFile and CertFile are not presented"),
        (
            vec!["--cert-file", "/nowhere", "--key-file", "/nowhere"],
            "cannot read /nowhere",
        ),
        (
            vec!["--cert-file", "server.crt", "--key-file", "other.key"],
            "cannot be used together",
        ),
        (
            vec!["--cert-file", "server.key", "--key-file", "server.key"],
            "no certificate in PEM: it contains PRIVATE KEY",
        ),
        (
            vec!["--cert-file", "server.crt", "--key-file", "encrypted.key"],
            "the key is encrypted",
        ),
        (
            vec!["--cert-file", "server.crt", "--key-file", "cut.key"],
            "truncated: the END line is missing",
        ),
    ];
    for (flags, expected) in cases {
        let flags: Vec<String> = flags
            .into_iter()
            .map(|flag| {
                if flag.starts_with(['-', '/']) {
                    flag.to_owned()
                } else {
                    path(flag)
                }
            })
            .collect();
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let mut server = TlsMember::start(Product::Holdfast, &flags);
        let status = server.member.wait_for_exit(20);
        assert_eq!(status.code(), Some(2), "{flags:?}");
        assert!(
            server.member.log().contains(expected),
            "{expected}: {}",
            server.member.log()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn metrics_listener_hides_key_prefixes_if_client_certs_are_required() {
    require!("curl", "openssl");
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    certificates.issue("client", "ca", "client");
    let path = |name: &str| certificates.path(name);
    let client = certificates.curl_tls_args("ca", Some("client"));
    // The key is "/secret/k".
    let put = ["--data", r#"{"key": "L3NlY3JldC9r"}"#].map(str::to_owned);
    let put = [client.as_slice(), put.as_slice()].concat();
    for opts_in in [false, true] {
        let listener = format!("127.0.0.1:{}", free_port());
        let flags = [
            "--cert-file",
            &path("server.crt"),
            "--key-file",
            &path("server.key"),
            "--trusted-ca-file",
            &path("ca.crt"),
            &format!("--listen-metrics-urls=http://{listener}"),
            &format!("--metrics-key-prefixes={opts_in}"),
        ];
        let server = TlsMember::start(Product::Holdfast, &flags);
        assert_eq!(server.request_with_retry(&put, "/v3/kv/put").await.status, 200);
        holdfast_tests::cluster::retry(async || {
            let metrics = server.request_with_retry(&client, "/metrics").await;
            let is_counted = metrics.text().contains("/secret/");
            is_counted
                .then_some(())
                .ok_or_else(|| tonic::Status::unavailable("not counted yet"))
        })
        .await;
        let metrics = holdfast_tests::http::request("GET", &listener, "/metrics").body;
        assert_eq!(metrics.contains("/secret/"), opts_in, "{metrics}");
    }
}
