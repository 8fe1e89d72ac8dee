//! A client's certificate after its first handshake: its expiry, and the removal of its CA.

use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use certificates::TrustStore;
use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool;
use prerequisites::require;
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, StreamOwned};
use tonic::Status;

use crate::tls::{Certificates, TlsMember};

/// A member that trusts the CAs in `trusted.crt`, and a certificate `app` for it.
pub(crate) async fn start() -> (Certificates, TlsMember) {
    let files = Certificates::new();
    files.issue("server", "ca", "server");
    files.issue("app", "ca", "app");
    fs::copy(files.path("ca.crt"), files.path("trusted.crt")).expect("copied");
    let flags = [
        "--cert-file",
        &files.path("server.crt"),
        "--key-file",
        &files.path("server.key"),
        "--client-cert-auth",
        "--trusted-ca-file",
        &files.path("trusted.crt"),
    ];
    let server = TlsMember::start(Product::Holdfast, &flags);
    server
        .request_with_retry(&files.curl_tls_args("ca", Some("app")), "/version")
        .await;
    (files, server)
}

/// Replaces the certificate `app`. Returns its expiry in Unix seconds.
fn reissue(files: &Certificates, validity: Duration) -> i64 {
    let read = |name| fs::read_to_string(files.path(name)).expect("a file");
    let key = |name| KeyPair::from_pem(&read(name)).expect("a key");
    let issuer = Issuer::from_ca_cert_pem(&read("ca.crt"), key("ca.key")).expect("a CA");
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "app");
    params.not_after =
        (SystemTime::UNIX_EPOCH + SystemTime::UNIX_EPOCH.elapsed().expect("after 1970") + validity).into();
    let certificate = params.signed_by(&key("app.key"), &issuer).expect("a certificate");
    fs::write(files.path("app.crt"), certificate.pem()).expect("written");
    params.not_after.unix_timestamp()
}

/// Connections with the same configuration resume each other's sessions.
fn client_config(files: &Certificates) -> Arc<ClientConfig> {
    let [ca, certificate, key] = ["ca.crt", "app.crt", "app.key"].map(|name| files.path(name));
    let trust = TrustStore::from_file(Path::new(&ca)).expect("a CA");
    certificates::client_config(trust, Some((Path::new(&certificate), Path::new(&key)))).expect("valid files")
}

/// A connection on which a response has begun.
fn served_connection(
    server: &TlsMember,
    config: &Arc<ClientConfig>,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let socket = TcpStream::connect(server.url.trim_start_matches("https://"))?;
    socket.set_read_timeout(Some(Duration::from_secs(60)))?;
    let tls = ClientConnection::new(config.clone(), socket.peer_addr()?.ip().into()).map_err(io::Error::other)?;
    let mut stream = StreamOwned::new(tls, socket);
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn certificate_of_an_idle_client_is_reported_after_a_restart() {
    require!("curl", "openssl");
    let (files, mut server) = start().await;
    let record = server.member.dir().data().join("member/client-certificates");
    retry(async || fs::metadata(&record).map_err(Status::from)).await;
    server.member.kill_process();
    server.member.launch();

    let as_server = files.curl_tls_args("ca", Some("server"));
    retry(async || {
        let metrics = server.request_with_retry(&as_server, "/metrics").await;
        let is_known = metrics
            .text()
            .contains(r#"holdfast_client_certificate_not_after_seconds{name="app"}"#);
        is_known.then_some(()).ok_or_else(|| Status::unknown("app is unknown"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn expiry_is_reported_and_applies_to_resumed_sessions() {
    const VALIDITY: Duration = Duration::from_secs(10);
    require!("curl", "openssl");
    let (files, server) = start().await;
    let not_after = reissue(&files, VALIDITY);
    let config = client_config(&files);
    served_connection(&server, &config).expect("still valid");
    let resumed = served_connection(&server, &config).expect("still valid");
    assert_eq!(resumed.conn.handshake_kind(), Some(HandshakeKind::Resumed));
    let metrics = server
        .request_with_retry(&files.curl_tls_args("ca", Some("server")), "/metrics")
        .await;
    let series = r#"holdfast_client_certificate_not_after_seconds{name="app"}"#;
    assert_contains(
        &String::from_utf8_lossy(&metrics.body),
        &format!("{series} {not_after}"),
    );

    tokio::time::sleep(VALIDITY + Duration::from_secs(1)).await;
    assert!(served_connection(&server, &config).is_err());
    let mut arguments = files.curl_tls_args("ca", Some("app"));
    arguments.splice(..0, ["get", "k", "--endpoints", &server.url].map(str::to_owned));
    assert_contains(&offline_tool::run(arguments).failure(1), "app.crt expired");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn open_connection_ends_with_the_trust_in_its_ca() {
    require!("curl", "openssl");
    let (files, server) = start().await;
    files.create_ca("next");
    let config = client_config(&files);
    let mut open = served_connection(&server, &config).expect("trusted");

    fs::rename(files.path("next.crt"), files.path("trusted.crt")).expect("renamed");
    server.member.wait_for_log_line("no longer trusted", 0).await;
    let end = open.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert_ne!(end, Err(ErrorKind::WouldBlock));
    assert!(served_connection(&server, &config).is_err());
}
