//! Every kind of certificate and key that etcd's users have, presented to real etcd and to our server.

use std::fs;

use holdfast_tests::curl::try_curl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product, both_products};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;

use crate::tls::{Certificates, P256, TlsMember};

const FIXTURE: Fixture = PRODUCTION
    .single_member("a listener does not depend on other members")
    .plaintext("the tests configure TLS themselves");

/// A self-signed certificate with `CA:TRUE`, as created by `openssl req -x509`.
pub(crate) fn self_signed(certificates: &Certificates, name: &str, key: &str) {
    certificates.openssl(&format!(
        "req -x509 -nodes -days 30 -subj /CN={name} -addext subjectAltName=IP:127.0.0.1 \
         -keyout {name}.key -out {name}.crt {key}"
    ));
}

/// Creates a certificate with these extensions, signed by `authority`. A certificate without extensions has X.509
/// version 1.
fn signed(certificates: &Certificates, name: &str, authority: &str, extensions: &str, days: &str) {
    certificates.openssl(&format!(
        "req -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr {P256}"
    ));
    let mut arguments = format!(
        "x509 -req -in {name}.csr -CA {authority}.crt -CAkey {authority}.key \
         -CAcreateserial -days {days} -out {name}.crt"
    );
    if !extensions.is_empty() {
        fs::write(certificates.path(&format!("{name}.ext")), extensions).expect("written");
        arguments += &format!(" -extfile {name}.ext");
    }
    certificates.openssl(&arguments);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn client_certificates_are_validated_like_etcd() {
    require!("curl", "openssl");
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    certificates.create_ca("foreign");
    self_signed(&certificates, "old-ca", "-newkey rsa:1024");
    self_signed(&certificates, "own", P256);
    let signed = |name, authority, extensions| signed(&certificates, name, authority, extensions, "30");
    signed("version-1", "ca", "");
    signed("authority", "ca", "basicConstraints=CA:TRUE\n");
    signed("any-usage", "ca", "extendedKeyUsage=anyExtendedKeyUsage\n");
    signed("by-1024-bits", "old-ca", "basicConstraints=CA:FALSE\n");
    signed("known", "foreign", "basicConstraints=CA:FALSE\n");
    signed("for-servers", "ca", "extendedKeyUsage=serverAuth\n");
    signed("critical", "ca", "1.2.3.4=critical,ASN1:UTF8String:x\n");
    signed("stranger", "foreign", "basicConstraints=CA:FALSE\n");
    signed("by-known", "known", "basicConstraints=CA:FALSE\n");
    self::signed(&certificates, "ended", "ca", "basicConstraints=CA:FALSE\n", "-1");
    let trusted = ["ca", "old-ca", "own", "known"].map(|name| {
        let path = certificates.path(&format!("{name}.crt"));
        fs::read_to_string(path).expect("a certificate")
    });
    fs::write(certificates.path("trusted.pem"), trusted.concat()).expect("written");

    let path = |name: &str| certificates.path(name);
    let flags = [
        "--cert-file",
        &path("server.crt"),
        "--key-file",
        &path("server.key"),
        "--client-cert-auth",
        "--trusted-ca-file",
        &path("trusted.pem"),
    ];
    let unknown = "x509: certificate signed by unknown authority";
    for product in both_products() {
        let secure = TlsMember::start(product, &flags);
        secure
            .request_with_retry(&certificates.curl_tls_args("ca", Some("version-1")), "/version")
            .await;
        for name in ["authority", "any-usage", "by-1024-bits", "own", "known"] {
            let response = secure.request(&certificates.curl_tls_args("ca", Some(name)), "/version");
            assert!(response.is_some(), "{product:?}: {name}: {}", secure.member.log());
        }
        for (name, why) in [
            ("for-servers", "x509: certificate specifies an incompatible key usage"),
            ("critical", "x509: unhandled critical extension"),
            ("stranger", unknown),
            ("by-known", unknown),
            ("ended", "x509: certificate has expired or is not yet valid"),
        ] {
            let before = secure.member.log().len();
            let response = secure.request(&certificates.curl_tls_args("ca", Some(name)), "/version");
            assert!(response.is_none(), "{product:?}: {name}");
            let log_line = secure.member.wait_for_log_line("rejected connection", before).await;
            assert!(log_line.contains(why), "{product:?}: {name}: {log_line}");
            assert!(
                log_line.contains("\"remote-addr\":\"127.0.0.1:"),
                "{product:?}: {log_line}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn all_server_key_types_are_supported() {
    require!("curl", "openssl");
    let certificates = Certificates::new();
    let kinds = [
        ("p384", "-newkey ec -pkeyopt ec_paramgen_curve:P-384"),
        ("p521", "-newkey ec -pkeyopt ec_paramgen_curve:P-521"),
        ("rsa", "-newkey rsa:2048"),
        ("ed25519", "-newkey ed25519"),
    ];
    for (name, key) in kinds {
        self_signed(&certificates, name, key);
        let path = |end: &str| certificates.path(&format!("{name}.{end}"));
        let flags = ["--cert-file", &path("crt"), "--key-file", &path("key")];
        let secure = TlsMember::start(Product::subject(), &flags);
        let client = certificates.curl_tls_args(name, None);
        let response = secure.request_with_retry(&client, "/version");
        assert_eq!(response.await.status, 200, "{name}");
    }
}

/// [SE-3]: a key under the label of another encoding, damaged blocks beside intact ones, and a CA under another label.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd, curl and openssl"]
async fn pem_files_are_read_like_etcd() {
    require!(EtcdVersion::reference(), "curl", "openssl");
    let certificates = Certificates::new();
    certificates.create_ca("damaged");
    certificates.issue("server", "ca", "server");
    certificates.issue("stranger", "damaged", "stranger");
    certificates.openssl("ec -in server.key -out sec1.key");
    let read = |name: &str| fs::read_to_string(certificates.path(name)).expect("a file");
    let write = |flag: &str, parts: &[&str]| {
        fs::write(certificates.path(flag), parts.concat()).expect("written");
        format!("--{flag}={}", certificates.path(flag))
    };
    let damaged = read("damaged.crt");
    let (truncated, garbled) = (&damaged[..200], damaged.replacen("\nM", "\n!", 1));
    let authority = read("ca.crt").replace("CERTIFICATE", "X509 CERTIFICATE");
    let flags = [
        write(
            "cert-file",
            &["text\n", &read("server.crt").replace('\n', " \r\n"), truncated],
        ),
        write(
            "key-file",
            &[&garbled, &read("sec1.key").replace("EC PRIVATE", "RSA PRIVATE")],
        ),
        write("trusted-ca-file", &[&garbled, &authority, truncated]),
    ];
    for product in both_products() {
        let secure = TlsMember::start(product, &flags.each_ref().map(String::as_str));
        let client = |name| certificates.curl_tls_args("ca", Some(name));
        secure.request_with_retry(&client("server"), "/version").await;
        assert!(secure.request(&client("stranger"), "/version").is_none(), "{product:?}");
        if product == Product::Holdfast {
            secure.member.wait_for_log_line("damaged or truncated blocks", 0).await;
            // A file that is still being written does not replace the loaded one, and a complete one does.
            write("trusted-ca-file", &[&garbled, &garbled, &damaged, truncated]);
            assert!(secure.request(&client("server"), "/version").is_some());
            write("trusted-ca-file", &[&garbled, &damaged, truncated]);
            assert!(secure.request(&client("server"), "/version").is_none());
            assert!(secure.request(&client("stranger"), "/version").is_some());
            write("trusted-ca-file", &[&garbled, &authority, truncated]);
        }
    }
}

/// If a data directory holds the certificate that etcd generated and its P-521 key, the server keeps using both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd and curl"]
async fn etcd_auto_tls_certificate_is_reused() {
    require!(EtcdVersion::reference(), "curl");
    let url = format!("https://127.0.0.1:{}", free_port());
    let flags = [
        "--auto-tls",
        "--listen-client-urls",
        &url,
        "--advertise-client-urls",
        &url,
    ];
    let page = format!("{url}/version");
    let wait_until_serving = async |member: &Member| {
        for _ in 0..300 {
            if try_curl(&["--insecure", &page]).is_some_and(|response| response.status == 200) {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        panic!("no response: {}", member.log());
    };
    let etcd = FIXTURE.spawn(Product::reference(), MemberDir::new(), &flags);
    wait_until_serving(&etcd).await;
    let dir = etcd.stop();
    let made = dir.data().join("fixtures/client/cert.pem");
    let before = fs::read(&made).expect("a certificate");
    let ours = FIXTURE.spawn(Product::subject(), dir, &flags);
    wait_until_serving(&ours).await;
    assert_eq!(fs::read(&made).expect("a certificate"), before);
}
