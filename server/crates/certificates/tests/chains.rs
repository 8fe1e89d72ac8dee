//! Valid and invalid certificate chains with their errors. `tests/it/certificate_kinds.rs` tests the same kinds with a
//! real etcd, and `tests/it/certificate_chains.rs` name constraints and policies.

use std::io;
use std::time::Duration;

use base64::Engine;
use certificates::{
    CertUsage, CertVerifier, KeyPairError, RevokedSerials, TrustStore, certified_key, describe_handshake_error,
    read_private_key,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose as Purpose, IsCa, Issuer, KeyPair, SigningKey,
};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use time::OffsetDateTime;

const NOW: i64 = 1_800_000_000;
const DAY: i64 = 86_400;
/// The result of a successful check, in place of an error message.
const ACCEPTED: &str = "accepted";

/// A CA with its certificate.
struct TestCa {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("an address");
    params.distinguished_name.push(DnType::CommonName, name);
    set_validity(&mut params, -1, 30);
    params
}

/// Sets the validity in days relative to [`NOW`].
fn set_validity(params: &mut CertificateParams, from: i64, until: i64) {
    let at = |days| OffsetDateTime::from_unix_timestamp(NOW + days * DAY).expect("a time");
    (params.not_before, params.not_after) = (at(from), at(until));
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = params(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key")
}

impl TestCa {
    fn root(params: CertificateParams) -> TestCa {
        let key = new_key();
        let certificate = params.self_signed(&key).expect("signed").der().clone();
        TestCa {
            certificate,
            issuer: Issuer::new(params, key),
        }
    }

    fn issue(&self, params: CertificateParams) -> TestCa {
        let key = new_key();
        let signed = params.signed_by(&key, &self.issuer).expect("signed");
        TestCa {
            certificate: signed.der().clone(),
            issuer: Issuer::new(params, key),
        }
    }

    fn leaf(&self, change: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let mut params = params("leaf");
        change(&mut params);
        self.issue(params).certificate
    }

    /// A leaf as created by `openssl x509 -req`: without a version field, which means version 1, and without
    /// extensions.
    fn v1_leaf(&self) -> CertificateDer<'static> {
        let new = self.leaf(|_| {});
        let parts = elements(&new);
        let fields = elements(parts[0]);
        // The version is the first field, the extensions are the last.
        let signed = element(0x30, &fields[1..fields.len() - 1]);
        let signature = self.issuer.key().sign(&signed).expect("signed");
        let signature = element(0x03, &[&[0], &signature]);
        element(0x30, &[&signed, parts[1], &signature]).into()
    }
}

/// The elements within a DER element.
fn elements(der: &[u8]) -> Vec<&[u8]> {
    let mut rest = split(der).0;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let next = split(rest).1;
        elements.push(&rest[..rest.len() - next.len()]);
        rest = next;
    }
    elements
}

/// The content of the first element, and the remaining bytes.
fn split(der: &[u8]) -> (&[u8], &[u8]) {
    let (length, head) = match der[1] {
        0x81 => (usize::from(der[2]), 3),
        0x82 => (usize::from(der[2]) << 8 | usize::from(der[3]), 4),
        short => (usize::from(short), 2),
    };
    der[head..].split_at(length)
}

fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = u16::try_from(content.len()).expect("a short element");
    let head = match length {
        ..=127 => vec![tag, length as u8],
        128..=255 => vec![tag, 0x81, length as u8],
        _ => vec![tag, 0x82, (length >> 8) as u8, length as u8],
    };
    [head, content].concat()
}

fn verify(trusted: &[&CertificateDer<'static>], chain: &[&CertificateDer<'static>], usage: CertUsage) -> String {
    let mut authorities = TrustStore::default();
    for certificate in trusted {
        authorities.add(certificate).expect("a certificate");
    }
    let intermediates: Vec<_> = chain[1..].iter().map(|it| (*it).clone()).collect();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW.unsigned_abs()));
    let name = ServerName::try_from("127.0.0.1").expect("a name");
    let verifier = CertVerifier::new(authorities);
    let result = match usage {
        CertUsage::Client => verifier.verify_client_cert(chain[0], &intermediates, now).map(|_| ()),
        CertUsage::Server => verifier
            .verify_server_cert(chain[0], &intermediates, &name, &[], now)
            .map(|_| ()),
    };
    match result {
        Ok(()) => ACCEPTED.to_owned(),
        Err(error) => describe_handshake_error(&io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}

fn check(trusted: &[&CertificateDer<'static>], chain: &[&CertificateDer<'static>], expected: &str) {
    let result = verify(trusted, chain, CertUsage::Client);
    assert!(result.contains(expected), "{result:?} instead of {expected:?}");
}

#[test]
fn chains_accepted_by_go_are_accepted() {
    let root = TestCa::root(ca_params("root"));
    let trusted = [&root.certificate];
    let leaves = [
        root.leaf(|_| {}),
        root.v1_leaf(),
        root.leaf(|it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
        root.leaf(|it| it.is_ca = IsCa::ExplicitNoCa),
        root.leaf(|it| it.extended_key_usages = vec![Purpose::Any]),
        root.leaf(|it| it.extended_key_usages = vec![Purpose::ServerAuth, Purpose::ClientAuth]),
    ];
    for leaf in &leaves {
        check(&trusted, &[leaf], ACCEPTED);
    }
    // Directly trusted certificates: self-signed with and without CA:TRUE, and signed by an untrusted CA.
    let foreign = TestCa::root(ca_params("foreign"));
    for own in [
        TestCa::root(ca_params("self")).certificate,
        TestCa::root(params("self")).certificate,
        foreign.leaf(|_| {}),
    ] {
        check(&[&own], &[&own], ACCEPTED);
        assert_eq!(verify(&[&own], &[&own], CertUsage::Server), ACCEPTED);
    }
    let intermediate = root.issue(ca_params("between"));
    for leaf in [intermediate.leaf(|_| {}), intermediate.v1_leaf()] {
        check(&trusted, &[&leaf, &intermediate.certificate], ACCEPTED);
    }
}

#[test]
fn negative_serial_number_is_accepted() {
    let root = TestCa::root(ca_params("root"));
    let mut negative = root.leaf(|it| it.serial_number = Some(0x7f7f_u64.into())).to_vec();
    let serial = negative.windows(4).position(|bytes| bytes == [2, 2, 0x7f, 0x7f]);
    negative[serial.expect("the serial number") + 2] = 0x80;
    // The change has broken the signature, so the certificate is trusted directly.
    let negative = CertificateDer::from(negative);
    check(&[&negative], &[&negative], ACCEPTED);
}

#[test]
fn chains_rejected_by_go_fail_with_its_messages() {
    let root = TestCa::root(ca_params("root"));
    let trusted = [&root.certificate];
    let expired = root.leaf(|it| set_validity(it, -9, -1));
    check(
        &trusted,
        &[&expired],
        "has expired or is not yet valid: current time 2027-01-15T08:00:00Z is after",
    );
    check(&[&expired], &[&expired], "is after 2027-01-14");
    let early = root.leaf(|it| set_validity(it, 1, 9));
    check(&trusted, &[&early], "is before 2027-01-16");
    let for_servers = root.leaf(|it| it.extended_key_usages = vec![Purpose::ServerAuth]);
    check(&trusted, &[&for_servers], "incompatible key usage");
    check(&[&for_servers], &[&for_servers], "incompatible key usage");

    let mut limited = ca_params("limited");
    limited.name_constraints = Some(rcgen::NameConstraints {
        permitted_subtrees: Vec::new(),
        excluded_subtrees: vec![rcgen::GeneralSubtree::IpAddress(rcgen::CidrSubnet::from_v4_prefix(
            [127, 0, 0, 0],
            8,
        ))],
    });
    let limited = TestCa::root(limited);
    check(
        &[&limited.certificate],
        &[&limited.leaf(|_| {})],
        "not authorized to sign for this name",
    );

    let unknown = "certificate signed by unknown authority";
    let foreign = TestCa::root(ca_params("foreign"));
    check(&trusted, &[&foreign.leaf(|_| {})], unknown);
    check(&trusted, &[&foreign.v1_leaf()], unknown);
    check(&[], &[&root.leaf(|_| {})], unknown);
    // Another CA with the same name.
    let namesake = TestCa::root(ca_params("root"));
    check(&trusted, &[&namesake.leaf(|_| {})], unknown);
    check(&trusted, &[&namesake.v1_leaf()], unknown);
    let as_authority = |it: &mut CertificateParams| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    check(&trusted, &[&namesake.leaf(as_authority)], unknown);

    // A certificate that is not a CA cannot sign others, whether it is trusted or not.
    let no_authority = root.issue(params("between"));
    let signed_by_it = no_authority.leaf(|_| {});
    for trusted in [&root.certificate, &no_authority.certificate] {
        let chain = [&signed_by_it, &no_authority.certificate];
        assert_ne!(verify(&[trusted], &chain, CertUsage::Client), ACCEPTED);
    }
    let mut old_ca = ca_params("expired");
    set_validity(&mut old_ca, -9, -1);
    let old_ca = TestCa::root(old_ca);
    check(&[&old_ca.certificate], &[&old_ca.leaf(|_| {})], "has expired");
    let mut constrained = ca_params("constrained");
    constrained.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let constrained = TestCa::root(constrained);
    let intermediate = constrained.issue(ca_params("between"));
    check(
        &[&constrained.certificate],
        &[&intermediate.leaf(|_| {}), &intermediate.certificate],
        "too many intermediates",
    );
}

#[test]
fn server_certificate_must_match_dialed_name() {
    let root = TestCa::root(ca_params("root"));
    let trusted = [&root.certificate];
    assert_eq!(verify(&trusted, &[&root.leaf(|_| {})], CertUsage::Server), ACCEPTED);
    let elsewhere = CertificateParams::new(["elsewhere.example".to_owned()]).expect("a name");
    let names = elsewhere.subject_alt_names;
    let leaf = root.leaf(|it| it.subject_alt_names = names);
    let result = verify(&trusted, &[&leaf], CertUsage::Server);
    assert!(
        result.contains("elsewhere.example") && result.ends_with("not 127.0.0.1"),
        "{result}"
    );
    assert_ne!(verify(&trusted, &[&root.v1_leaf()], CertUsage::Server), ACCEPTED);
}

/// A certificate with any changed byte is rejected without a panic.
#[test]
fn tampered_certificate_is_rejected() {
    let root = TestCa::root(ca_params("root"));
    for leaf in [root.leaf(|_| {}), root.v1_leaf()] {
        for at in 0..leaf.len() {
            for change in [1, 0x80] {
                let mut changed = leaf.to_vec();
                changed[at] ^= change;
                let result = verify(&[&root.certificate], &[&changed.into()], CertUsage::Client);
                assert_ne!(result, ACCEPTED, "byte {at}");
            }
            let cut = leaf[..at].to_vec();
            assert_ne!(
                verify(&[&root.certificate], &[&cut.into()], CertUsage::Client),
                ACCEPTED
            );
        }
    }
}

#[test]
fn key_matches_only_its_own_certificate() {
    let (own, other) = (new_key(), new_key());
    let certificate = params("leaf").self_signed(&own).expect("signed");
    let fits = |key: &KeyPair| {
        let der = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
        certified_key(vec![certificate.der().clone()], der.into()).map(|_| ())
    };
    assert_eq!(fits(&own), Ok(()));
    assert_eq!(fits(&other), Err(KeyPairError::Mismatch));
}

fn pem(label: &str, der: &[u8]) -> String {
    let body = base64::engine::general_purpose::STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}

#[test]
fn key_encoding_follows_from_the_content() {
    let key = new_key();
    let certificate = params("leaf").self_signed(&key).expect("signed");
    let pkcs8 = key.serialize_der();
    // The third field of PKCS #8 wraps the key in SEC 1.
    let sec1 = split(elements(&pkcs8)[2]).0;
    for der in [&pkcs8[..], sec1] {
        for label in [
            "PRIVATE KEY",
            "RSA PRIVATE KEY",
            "EC PRIVATE KEY",
            "ED25519 PRIVATE KEY",
        ] {
            let file = pem("EC PARAMETERS", &[5, 0]) + &pem(label, der);
            let key = certificates::parse_private_key(file.as_bytes()).expect(label);
            certified_key(vec![certificate.der().clone()], key).expect(label);
        }
    }
}

#[test]
fn revocation_list_of_version_1_is_applied_and_a_damaged_one_is_refused() {
    let root = TestCa::root(ca_params("root"));
    let [revoked, valid] = [0x80_u64, 0x81].map(|serial| root.leaf(|it| it.serial_number = Some(serial.into())));
    let (empty, time) = (element(0x30, &[]), element(0x17, &[b"200101000000Z"]));
    let list = |entry: &[u8]| {
        let signed = element(0x30, &[&empty, &empty, &time, &element(0x30, &[entry])]);
        element(0x30, &[&signed, &empty, &[3, 1, 0]])
    };
    let der = list(&element(0x30, &[&[2, 2, 0, 0x80], &time]));
    let bundle = pem("X509 CRL", &list(&[])) + &pem("X509 CRL", &der);
    let dir = tempfile::tempdir().expect("a directory");
    let load = |content: &[u8]| {
        let path = dir.path().join("list");
        std::fs::write(&path, content).expect("written");
        RevokedSerials::from_file(&path)
    };
    for content in [&der[..], bundle.as_bytes()] {
        let mut authorities = TrustStore::default();
        authorities.add(&root.certificate).expect("a CA");
        let verifier = CertVerifier::new(authorities).with_revoked(load(content).expect("a list"));
        let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW.unsigned_abs()));
        let results = [&revoked, &valid].map(|leaf| verifier.verify(leaf, &[], CertUsage::Client, None, now));
        assert_eq!(results, [Err(webpki::Error::CertRevoked), Ok(())]);
    }
    let (truncated, bad_entry) = (&bundle.as_bytes()[..bundle.len() - 30], list(&time));
    for content in [
        truncated,
        &der[..der.len() - 1],
        &bad_entry[..],
        &root.certificate[..],
        &[],
    ] {
        let error = load(content).expect_err("not a list").to_string();
        assert!(error.contains("not a revocation list"), "{error}");
    }
}

#[test]
fn invalid_pem_error_explains_the_fix() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("file.pem");
    let pem = new_key().serialize_pem();
    let certificate = params("a").self_signed(&new_key()).expect("signed").pem();
    let cut = &pem[..pem.len() - 30];
    let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA\n\
               -----END RSA PRIVATE KEY-----\n";
    let new = self::pem("ENCRYPTED PRIVATE KEY", &element(0x30, &[&[0x30, 0], &[4, 0]]));
    for (content, expected) in [
        (&*pem, ACCEPTED),
        (cut, "truncated: the END line is missing"),
        (old, "openssl pkey -in"),
        (&*new, "the key is encrypted"),
        (&*certificate, "it contains CERTIFICATE"),
        ("", "the file is empty"),
        ("0\u{1}\u{2}", "-inform DER"),
        (
            "-----BEGIN PRIVATE KEY-----\n!\n-----END PRIVATE KEY-----\n",
            "is damaged",
        ),
    ] {
        std::fs::write(&path, content).expect("written");
        let result = read_private_key(&path).map_or_else(|it| it.to_string(), |_| ACCEPTED.into());
        assert!(result.contains(expected), "{result:?} instead of {expected:?}");
    }
    std::fs::write(&path, &pem).expect("written");
    let result = certificates::read_certificates(&path).expect_err("a key").to_string();
    assert!(
        result.ends_with("no certificate in PEM: it contains PRIVATE KEY"),
        "{result}"
    );
}
