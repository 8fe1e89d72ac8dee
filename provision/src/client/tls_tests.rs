//! The provisioner's client with a real server that uses TLS.

use std::time::Duration;

use holdfast_tests::fixture::{PRODUCTION, block_on, spawn_from_environment};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::ports::free_ports;

use super::test_server::{path, rendered_env, spec_of, wait_until_healthy};
use super::{MemberAddress, MemberClient, MemberError, TlsFiles, health, runs_holdfast};
use crate::clock::{unix_seconds, wait_for};
use crate::config::{self, HttpUrl, Spec};
use crate::pki::{self, CertDir, FileOwner};

struct Fixture {
    dir: tempfile::TempDir,
    spec: Spec,
    _server: Member,
}

/// A member with certificates of its own CA; `settings` is added to `[tls]`.
fn fixture(settings: &str) -> Fixture {
    let dir = tempfile::Builder::new()
        .prefix("holdfast-test-")
        .tempdir()
        .expect("temporary directory");
    let [client, peer] = free_ports();
    let mut spec = config::parse(
        &format!(
            "[node]\nname = \"n1\"\n[listen]\nclient = [\"https://127.0.0.1:{client}\"]\npeer = [\"https://127.0.0.1:{peer}\"]\nmetrics = []\n[tls]\nmode = \"cluster-ca\"\n{settings}\n"
        ),
        None,
    )
    .expect("valid configuration");
    spec.tls.dir = path(&dir.path().join("pki"));
    let pki = CertDir::new(spec.tls.dir.as_path(), FileOwner::current_user());
    pki::issue_missing(&pki, &spec, "n1", unix_seconds()).expect("certificates");
    spec.data_dir = path(&dir.path().join("data"));
    let environment = rendered_env(&spec);
    let mut server = spawn_from_environment(&environment);
    wait_until_healthy(&mut server, &spec);
    Fixture {
        dir,
        spec,
        _server: server,
    }
}

/// `address` with other TLS files.
fn with_tls(address: &MemberAddress, change: impl FnOnce(&mut TlsFiles)) -> MemberAddress {
    let mut address = address.clone();
    change(address.tls.as_mut().expect("TLS is on"));
    address
}

#[test]
fn health_and_status_work_over_tls() {
    let fixture = fixture("");
    let address = MemberAddress::local(&fixture.spec);
    assert!(health(&address).expect("a response").is_healthy());
    let mut client = MemberClient::connect(&address).expect("connected");
    assert_ne!(client.status().expect("status").member_id.0, 0);
    // The certificate is valid for the host name as well as for the IP address.
    let by_name: HttpUrl = address
        .to_string()
        .replace("127.0.0.1", "localhost")
        .parse()
        .expect("url");
    let by_name = MemberAddress::new(&fixture.spec, by_name);
    assert!(health(&by_name).expect("a response").is_healthy());
    MemberClient::connect(&by_name).expect("connected");
}

#[test]
fn tls_failures_report_their_cause() {
    let fixture = fixture("");
    let address = MemberAddress::local(&fixture.spec);
    let no_client_cert = with_tls(&address, |files| files.pair = None);
    let error = health(&no_client_cert).expect_err("refused").to_string();
    assert!(error.contains("CertificateRequired"), "{error}");

    let other = CertDir::new(&fixture.dir.path().join("other"), FileOwner::current_user());
    pki::issue_missing(&other, &fixture.spec, "n1", unix_seconds()).expect("certificates");
    let wrong_ca = with_tls(&address, |files| files.ca_file = other.bundle_path());
    let error = health(&wrong_ca).expect_err("refused").to_string();
    assert!(
        error.contains("TLS handshake failed") && error.contains("unknown authority"),
        "{error}"
    );
    let error = MemberClient::connect(&wrong_ca).expect_err("refused").to_string();
    assert!(error.contains("no member responds"), "{error}");

    let missing = fixture.dir.path().join("missing.crt");
    let missing_ca = with_tls(&address, |files| files.ca_file = missing.clone());
    for error in [
        health(&missing_ca).expect_err("no file").to_string(),
        MemberClient::connect(&missing_ca).expect_err("no file").to_string(),
    ] {
        assert!(error.contains(&missing.display().to_string()), "{error}");
    }

    let off = MemberAddress { tls: None, ..address };
    let error = MemberClient::connect(&off).expect_err("off").to_string();
    assert!(error.contains("set tls.mode"), "{error}");
}

#[test]
fn client_certificate_is_optional_without_client_auth() {
    let mut fixture = fixture("client_auth = false");
    let tls = &mut fixture.spec.tls;
    tls.mode = config::TlsMode::Files;
    std::fs::remove_file(tls.certificate(config::LeafRole::Client).as_path()).expect("removed");
    let no_client_cert = MemberAddress::local(&fixture.spec);
    assert!(health(&no_client_cert).expect("a response").is_healthy());
    MemberClient::status_at(&no_client_cert).expect("status");
}

#[test]
fn http_requests_go_to_the_separate_http_listener() {
    let [port] = free_ports();
    let fixture = fixture(&format!(
        "[server.flags]\nlisten-client-http-urls = 'https://127.0.0.1:{port}'"
    ));
    let address = MemberAddress::local(&fixture.spec);
    assert!(health(&address).expect("a response").is_healthy());
    assert_eq!(runs_holdfast(&address), Some(true));
    MemberClient::status_at(&address).expect("status");
    let only_grpc = MemberAddress { http: None, ..address };
    assert_eq!(runs_holdfast(&only_grpc), None);
}

#[test]
fn diverged_member_refuses_calls_with_its_reason() {
    let mut member = block_on(
        PRODUCTION
            .single_member("the marker makes it diverged")
            .start(Product::Holdfast),
    );
    member.terminate();
    std::fs::write(member.dir().data().join("member/diverged"), "the conflict\n").expect("written");
    member.launch();
    let address = MemberAddress::local(&spec_of(&member));
    let reported = wait_for(Duration::from_secs(60), || health(&address).ok());
    assert!(reported.expect("a response").problem().contains("the conflict"));

    let mut client = MemberClient::connect(&address).expect("connected");
    let snapshot = client.snapshot(Duration::from_secs(60), |_, _| Ok(()));
    for error in [
        client.status().expect_err("no status"),
        snapshot.expect_err("no snapshot"),
    ] {
        let is_refusal = matches!(
            error,
            MemberError::Refused {
                code: tonic::Code::Unavailable,
                ..
            }
        );
        assert!(
            is_refusal && error.to_string().contains("does not serve: the conflict"),
            "{error}"
        );
    }
}
