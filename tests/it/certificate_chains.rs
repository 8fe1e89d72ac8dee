//! Generated chains with name constraints, policies and revoked certificates, presented to real etcd and to our server.
//! Both must accept the same chains.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::sync::Arc;

use base64::Engine;
use certificates::{CertVerifier, TrustStore};
use holdfast_tests::member::Product;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CustomExtension, DistinguishedName, DnType,
    IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::tls::{Certificates, TlsMember};

/// The tags of the kinds of names, and of the two lists of constraints.
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const DIRECTORY: u8 = 0xa4;
const URI: u8 = 0x86;
const IP: u8 = 0x87;
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;
/// The last arcs of extensions below 2.5.29.
const KEY_USAGE: u64 = 15;
const ALT_NAMES: u64 = 17;
const NAME_CONSTRAINTS: u64 = 30;
const POLICIES: u64 = 32;
const POLICY_MAPPINGS: u64 = 33;
const AUTHORITY_KEY_ID: u64 = 35;
const POLICY_CONSTRAINTS: u64 = 36;
const EXTENDED_KEY_USAGE: u64 = 37;
const INHIBIT_ANY_POLICY: u64 = 54;
const UNKNOWN: u64 = 99;
/// Object identifiers, with their tag and length.
const POLICY_A: &[u8] = &[6, 2, 0x2a, 1];
const POLICY_B: &[u8] = &[6, 2, 0x2a, 2];
const ANY_POLICY: &[u8] = &[6, 4, 0x55, 0x1d, 32, 0];
const ANY_USAGE: &[u8] = &[6, 4, 0x55, 0x1d, 37, 0];
const SERVER_AUTH: &[u8] = &[6, 8, 0x2b, 6, 1, 5, 5, 7, 3, 1];

/// The start of the names of chains that only etcd accepts. `docs/reference/differences.md` lists their kinds.
const STRICTER: &str = "stricter: ";

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = u8::try_from(content.len()).ok().filter(|length| *length < 0x80);
    [&[tag, length.expect("a short element")][..], content].concat()
}

fn sequence(items: &[&[u8]]) -> Vec<u8> {
    der(0x30, &items.concat())
}

/// Encodes a `GeneralName`. The text of an IP range is `address/mask`, and that of a directory name its organization.
fn name(kind: u8, text: &str) -> Vec<u8> {
    let octets = |address: &str| match address.parse().expect("an address") {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let content = match kind {
        IP => text.split('/').flat_map(octets).collect(),
        DIRECTORY => sequence(&[&der(
            0x31,
            &sequence(&[&[6, 3, 0x55, 4, 10], &der(0x0c, text.as_bytes())]),
        )]),
        _ => text.as_bytes().to_vec(),
    };
    der(kind, &content)
}

fn extension(id: u64, items: &[&[u8]]) -> CustomExtension {
    raw_extension(id, sequence(items))
}

fn raw_extension(id: u64, value: Vec<u8>) -> CustomExtension {
    CustomExtension::from_oid_content(&[2, 5, 29, id], value)
}

fn critical(mut extension: CustomExtension) -> CustomExtension {
    extension.set_criticality(true);
    extension
}

fn names(kind: u8, text: &str) -> CustomExtension {
    extension(ALT_NAMES, &[&name(kind, text)])
}

fn subtrees(list: u8, kind: u8, bases: &[&str]) -> Vec<u8> {
    let subtrees = bases.iter().flat_map(|base| sequence(&[&name(kind, base)]));
    der(list, &subtrees.collect::<Vec<u8>>())
}

fn constraint(list: u8, kind: u8, base: &str) -> CustomExtension {
    extension(NAME_CONSTRAINTS, &[&subtrees(list, kind, &[base])])
}

fn policy(id: &[u8]) -> CustomExtension {
    extension(POLICIES, &[&sequence(&[id])])
}

/// A certificate, and the intermediates that a client sends with it.
#[derive(Clone)]
struct Chain {
    params: CertificateParams,
    key: Arc<KeyPair>,
    sent: Vec<CertificateDer<'static>>,
}

/// Creates certificates, and collects the trusted ones, the revoked ones and the cases.
#[derive(Default)]
struct Pki {
    issued: u64,
    trusted: Vec<CertificateDer<'static>>,
    revoked: Vec<RevokedCertParams>,
    cases: Vec<(String, Chain)>,
}

impl Pki {
    fn params(&mut self, is_ca: bool, extensions: &[CustomExtension]) -> CertificateParams {
        self.issued += 1;
        let mut params = CertificateParams::default();
        params.serial_number = Some(self.issued.into());
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "acme");
        params
            .distinguished_name
            .push(DnType::CommonName, self.issued.to_string());
        params.custom_extensions = extensions.to_vec();
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    }

    fn trust(&mut self, params: CertificateParams) -> Chain {
        let (key, sent) = (
            Arc::new(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key")),
            Vec::new(),
        );
        self.trusted.push(params.self_signed(&*key).expect("signed").into());
        Chain { params, key, sent }
    }

    fn root(&mut self, extensions: &[CustomExtension]) -> Chain {
        let params = self.params(true, extensions);
        self.trust(params)
    }

    fn intermediate(&mut self, issuer: &Chain, extensions: &[CustomExtension]) -> Chain {
        let params = self.params(true, extensions);
        issuer.issue(
            params,
            Arc::new(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key")),
        )
    }

    fn leaf(&mut self, issuer: &Chain, extensions: &[CustomExtension]) -> Chain {
        let params = self.params(false, extensions);
        issuer.issue(
            params,
            Arc::new(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key")),
        )
    }

    fn case(&mut self, name: &str, issuer: &Chain, extensions: &[CustomExtension]) {
        let leaf = self.leaf(issuer, extensions);
        self.cases.push((name.to_owned(), leaf));
    }

    /// Adds a case for a new intermediate and its leaf.
    fn pair(&mut self, name: &str, root: &Chain, of_intermediate: &[CustomExtension], of_leaf: &[CustomExtension]) {
        let intermediate = self.intermediate(root, of_intermediate);
        self.case(name, &intermediate, of_leaf);
    }

    /// A root with these extensions, and an intermediate of `root` with them.
    fn both_levels(&mut self, root: &Chain, extensions: &[CustomExtension]) -> [(&'static str, Chain); 2] {
        [
            ("root", self.root(extensions)),
            ("intermediate", self.intermediate(root, extensions)),
        ]
    }

    fn revoke(&mut self, chain: &Chain) {
        self.revoked.push(RevokedCertParams {
            serial_number: chain.params.serial_number.clone().expect("set"),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
    }
}

impl Chain {
    fn issuer(&self) -> Issuer<'_, &KeyPair> {
        Issuer::from_params(&self.params, &*self.key)
    }

    fn issue(&self, params: CertificateParams, key: Arc<KeyPair>) -> Chain {
        let certificate = params.signed_by(&*key, &self.issuer()).expect("signed");
        let sent = [vec![certificate.into()], self.sent.clone()].concat();
        Chain { params, key, sent }
    }

    /// Whether the server at `url` responds to a client with this chain.
    fn is_accepted(&self, url: &str, verifier: &Arc<CertVerifier>) -> bool {
        let key = PrivatePkcs8KeyDer::from(self.key.serialize_der()).into();
        let key = certificates::provider().key_provider.load_private_key(key);
        let pair = rustls::sign::CertifiedKey::new(self.sent.clone(), key.expect("a key"));
        let config = ClientConfig::builder_with_provider(certificates::provider())
            .with_safe_default_protocol_versions()
            .expect("the provider has them")
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(pair)));
        let host = ServerName::try_from("127.0.0.1").expect("an address");
        let session = ClientConnection::new(Arc::new(config), host).expect("a session");
        let socket = TcpStream::connect(url.trim_start_matches("https://")).expect("the server listens");
        socket.set_nodelay(true).expect("a TCP socket");
        let mut stream = StreamOwned::new(session, socket);
        let mut status = [0; 12];
        let sent = stream.write_all(b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
        sent.is_ok() && stream.read_exact(&mut status).is_ok() && status == *b"HTTP/1.1 200"
    }
}

/// Each constraint, permitted and excluded, on a root and on an intermediate, against each name of its kind.
fn add_constraint_matrix(pki: &mut Pki, root: &Chain) {
    let kinds: [(u8, &[&str], &[&str]); 4] = [
        (
            DNS,
            &["a.test", ".A.test", "x.a.test", ""],
            &["a.test", "X.a.test", "xa.test", "*.a.test", "a.test."],
        ),
        (
            IP,
            &["10.1.2.3/255.255.128.0", "fd00::/ff00::"],
            &["10.1.127.1", "10.1.128.1", "fd01::1", "fe00::1"],
        ),
        (
            EMAIL,
            &["a.test", ".a.test", "me@A.test"],
            &["me@a.TEST", "Me@a.test", "me@x.a.test", "me@a.test@b.test", "a.test"],
        ),
        (
            URI,
            &["a.test", ".a.test"],
            &[
                "spiffe://A.test/web",
                "https://user:pw@x.a.test:8443/?q#f",
                "spiffe://xa.test",
                "spiffe://a.test@b.test/",
                "spiffe://b.test/@a.test",
                "spiffe://b.test?@a.test",
                "spiffe://b.test#@a.test",
                "spiffe://%61.test",
                "spiffe://a.test./",
                "spiffe://10.0.0.1:1/",
                "spiffe://[::1]/",
                "urn:a.test",
            ],
        ),
    ];
    for (kind, bases, texts) in kinds {
        for (base, list) in bases.iter().flat_map(|base| [(base, PERMITTED), (base, EXCLUDED)]) {
            for (level, issuer) in pki.both_levels(root, &[critical(constraint(list, kind, base))]) {
                for text in texts {
                    let case = format!("{text} below a {level} with {base:?} of kind {kind:#x} in list {list:#x}");
                    pki.case(&case, &issuer, &[names(kind, text)]);
                }
            }
        }
    }
}

fn add_constraint_combinations(pki: &mut Pki, root: &Chain) {
    let permitted = subtrees(PERMITTED, DNS, &["a.test", "b.test"]);
    let both = extension(NAME_CONSTRAINTS, &[&permitted, &subtrees(EXCLUDED, DNS, &["x.a.test"])]);
    let two = |other: &str| extension(ALT_NAMES, &[&name(DNS, "a.test"), &name(DNS, other)]);
    for (level, issuer) in pki.both_levels(root, &[both]) {
        let leaves = [
            ("no names", vec![]),
            ("two permitted names", vec![two("b.test")]),
            ("a second, foreign name", vec![two("c.test")]),
            ("a second, excluded name", vec![two("x.a.test")]),
            ("a name of another kind", vec![names(URI, "spiffe://c.test")]),
            ("a URI without a host", vec![names(URI, "urn:a")]),
            ("stricter: quoted mailbox", vec![names(EMAIL, "\"m e\"@a.test")]),
            ("an IPv4-mapped address", vec![names(IP, "::ffff:10.0.0.1")]),
        ];
        for (case, extensions) in leaves {
            pki.case(&format!("{case} below a {level}"), &issuer, &extensions);
        }
        for host in ["a.test", "c.test"] {
            let (own, wider) = ([names(DNS, host)], [constraint(PERMITTED, DNS, "test")]);
            pki.pair(&format!("a CA named {host} below a {level}"), &issuer, &own, &[]);
            pki.pair(
                &format!("{host} below a wider CA below a {level}"),
                &issuer,
                &wider,
                &own,
            );
        }
    }
    for (kind, base, inside, outside) in [
        (URI, "a.test", "spiffe://a.test/web", "spiffe://b.test/web"),
        (EMAIL, "a.test", "me@a.test", "me@b.test"),
        (IP, "10.0.0.0/255.0.0.0", "10.0.0.1", "11.0.0.1"),
    ] {
        for text in [inside, outside] {
            let permitted = [constraint(PERMITTED, kind, base)];
            pki.pair(&format!("{text} below {base}"), root, &permitted, &[names(kind, text)]);
        }
    }
    let own_name = [constraint(PERMITTED, DNS, "a.test"), names(DNS, "c.test")];
    pki.pair("a CA outside of its own constraint", root, &own_name, &[]);
    for (list, organization) in [(PERMITTED, "acme"), (PERMITTED, "other"), (EXCLUDED, "acme")] {
        let plain = constraint(list, DIRECTORY, organization);
        for (marking, extension) in [("critical", critical(plain.clone())), ("plain", plain)] {
            for (level, issuer) in pki.both_levels(root, &[extension]) {
                let case = format!("a {level} with the {marking} directory name {organization} in list {list:#x}");
                pki.case(&case, &issuer, &[]);
            }
        }
    }
    let mixed = [
        subtrees(PERMITTED, DIRECTORY, &["acme"]),
        subtrees(EXCLUDED, DNS, &["a.test"]),
    ];
    let malformed = [
        constraint(EXCLUDED, DNS, "b..test"),
        constraint(EXCLUDED, URI, "10.0.0.1"),
        constraint(EXCLUDED, EMAIL, "m..e@b.test"),
        constraint(EXCLUDED, IP, "10.0.0.0/255.0.255.0"),
        constraint(EXCLUDED, IP, "10.0.0.0"),
        extension(NAME_CONSTRAINTS, &[]),
        extension(NAME_CONSTRAINTS, &[&der(EXCLUDED, &[0x30, 9, DNS])]),
        extension(NAME_CONSTRAINTS, &[&mixed[1], &mixed[0]]),
    ];
    for (number, extension) in malformed.into_iter().enumerate() {
        pki.pair(&format!("malformed constraint {number}"), root, &[extension], &[]);
    }
    let mixed = [extension(NAME_CONSTRAINTS, &[&mixed[0], &mixed[1]])];
    pki.pair(
        "excluded beside a directory name",
        root,
        &mixed,
        &[names(DNS, "a.test")],
    );

    // A constrained CA's owner sends a copy of its certificate without the constraint, under the original's signature.
    let real = pki.intermediate(root, &[constraint(PERMITTED, DNS, "a.test")]);
    let mut params = real.params.clone();
    params.custom_extensions.clear();
    let unconstrained = root.issue(params, real.key.clone());
    let forged = with_signature_of(&unconstrained.sent[0], &real.sent[0]);
    let leaf = pki.leaf(&real, &[names(DNS, "c.test")]);
    for (case, other) in [("forged", forged), ("reissued", unconstrained.sent[0].clone())] {
        for position in [1, 2] {
            let mut chain = leaf.clone();
            chain.sent.insert(position, other.clone());
            pki.cases
                .push((format!("a {case} CA without the constraint at {position}"), chain));
        }
    }
}

fn with_signature_of(certificate: &[u8], other: &[u8]) -> CertificateDer<'static> {
    // The content of the outer sequence begins at byte 4, with the signed part.
    let signed_end = |der: &[u8]| match der[5] {
        0x81 => 7 + usize::from(der[6]),
        _ => 8 + usize::from(u16::from_be_bytes([der[6], der[7]])),
    };
    let content = [&certificate[4..signed_end(certificate)], &other[signed_end(other)..]].concat();
    let length = u16::try_from(content.len()).expect("a small certificate");
    [&[0x30, 0x82][..], &length.to_be_bytes(), &content[..]].concat().into()
}

/// Each extension, critical and not, on a leaf, an intermediate and a root.
fn add_extensions(pki: &mut Pki, root: &Chain) {
    let explicit = extension(POLICY_CONSTRAINTS, &[&[0x80, 1, 0]]);
    let mapping = |to: &[u8]| extension(POLICY_MAPPINGS, &[&sequence(&[POLICY_A, to])]);
    let extensions = [
        ("policy", policy(POLICY_A)),
        ("policy mapping", mapping(POLICY_B)),
        ("explicit policy", explicit.clone()),
        ("inhibited anyPolicy", raw_extension(INHIBIT_ANY_POLICY, vec![2, 1, 0])),
        ("any usage", extension(EXTENDED_KEY_USAGE, &[ANY_USAGE])),
        ("server usage", extension(EXTENDED_KEY_USAGE, &[SERVER_AUTH])),
        ("digitalSignature", raw_extension(KEY_USAGE, vec![3, 2, 7, 0x80])),
        ("keyCertSign", raw_extension(KEY_USAGE, vec![3, 2, 2, 0x04])),
        ("directory name", names(DIRECTORY, "acme")),
        ("unknown extension", extension(UNKNOWN, &[])),
    ];
    for (what, plain) in extensions {
        for (marking, extension) in [("critical", [critical(plain.clone())]), ("plain", [plain])] {
            pki.case(&format!("a leaf with a {marking} {what}"), root, &extension);
            for (level, issuer) in pki.both_levels(root, &extension) {
                pki.case(&format!("a {level} with a {marking} {what}"), &issuer, &[]);
            }
        }
    }
    let any = [
        critical(policy(POLICY_A)),
        critical(extension(EXTENDED_KEY_USAGE, &[ANY_USAGE])),
    ];
    pki.case("critical policy and any usage", root, &any);
    pki.case("duplicate extension", root, &[policy(POLICY_A), policy(POLICY_B)]);
    pki.case(
        "critical key identifier",
        root,
        &[critical(extension(AUTHORITY_KEY_ID, &[]))],
    );
    for uri in [
        "urn:uuid:1",
        "a b://c",
        "x://a b/",
        "x://a/%zz",
        "x://a:port",
        "x:///p",
        "/p",
    ] {
        pki.case(&format!("the unconstrained URI {uri}"), root, &[names(URI, uri)]);
    }
    for count in 0..4 {
        let later = [extension(POLICY_CONSTRAINTS, &[&[0x80, 1, count]])];
        let upper = pki.intermediate(root, &later);
        pki.case(&format!("a leaf that requires a policy after {count}"), root, &later);
        pki.case(
            &format!("one below a CA that requires a policy after {count}"),
            &upper,
            &[],
        );
        pki.pair(
            &format!("two below a CA that requires a policy after {count}"),
            &upper,
            &[],
            &[],
        );
    }
    let requiring = |id: &[u8]| vec![critical(explicit.clone()), policy(id)];
    let mapped = |to: &[u8]| [requiring(POLICY_A), vec![mapping(to)]].concat();
    for (case, of_intermediate, of_leaf) in [
        ("the required policy", requiring(POLICY_A), POLICY_A),
        ("another policy", requiring(POLICY_A), POLICY_B),
        ("a policy that is mapped away", mapped(POLICY_B), POLICY_A),
        (
            "a mapping to anyPolicy",
            vec![policy(POLICY_A), mapping(ANY_POLICY)],
            POLICY_A,
        ),
        (
            "stricter: a required policy through a mapping",
            mapped(POLICY_B),
            POLICY_B,
        ),
        (
            "stricter: a required policy through anyPolicy",
            requiring(ANY_POLICY),
            POLICY_A,
        ),
    ] {
        pki.pair(case, root, &of_intermediate, &[policy(of_leaf)]);
    }
    let mut params = root.params.clone();
    params.serial_number = Some(u64::MAX.into());
    let copy = root.issue(params, root.key.clone());
    pki.cases.push(("a copy of the root as the leaf".to_owned(), copy));
}

/// `root` issues the list.
fn add_revocations(pki: &mut Pki, root: &Chain) {
    let namesake = pki.trust(root.params.clone());
    for (issuer_name, issuer) in [("the list's CA", root), ("another CA of that name", &namesake)] {
        pki.case(&format!("a leaf of {issuer_name}"), issuer, &[]);
        let (leaf, intermediate) = (pki.leaf(issuer, &[]), pki.intermediate(issuer, &[]));
        pki.revoke(&leaf);
        pki.revoke(&intermediate);
        pki.cases.push((format!("a revoked leaf of {issuer_name}"), leaf));
        pki.case(&format!("a revoked intermediate of {issuer_name}"), &intermediate, &[]);
        let mut needless = pki.leaf(issuer, &[]);
        needless.sent.extend(intermediate.sent);
        pki.cases
            .push((format!("a needless revoked certificate of {issuer_name}"), needless));
    }
}

/// [SE-4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn every_kind_of_name_constraint_and_extension_is_checked_like_etcd() {
    require!(EtcdVersion::V3_7, "curl", "openssl");
    compare(&[add_constraint_matrix, add_extensions]).await;
}

/// [SE-4], [SE-5]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd, curl and openssl"]
async fn constrained_and_revoked_chains_are_checked_like_etcd() {
    require!(EtcdVersion::V3_7, "curl", "openssl");
    compare(&[add_constraint_combinations, add_revocations]).await;
}

/// Adds cases below a root without constraints.
type Generator = fn(&mut Pki, &Chain);

async fn compare(generators: &[Generator]) {
    let mut pki = Pki::default();
    let root = pki.root(&[]);
    for generate in generators {
        generate(&mut pki, &root);
    }

    let files = Certificates::new();
    files.issue("server", "ca", "server");
    let mut bundle = fs::read_to_string(files.path("ca.crt")).expect("a CA");
    for certificate in &pki.trusted {
        let body = base64::engine::general_purpose::STANDARD.encode(certificate);
        bundle += &format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
    }
    fs::write(files.path("trusted.pem"), bundle).expect("written");
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2021, 1, 1),
        crl_number: 1_u64.into(),
        issuing_distribution_point: None,
        revoked_certs: pki.revoked,
        key_identifier_method: KeyIdMethod::Sha256,
    };
    fs::write(
        files.path("list.der"),
        list.signed_by(&root.issuer()).expect("signed").der(),
    )
    .expect("written");
    let flags = [
        format!("--cert-file={}", files.path("server.crt")),
        format!("--key-file={}", files.path("server.key")),
        format!("--trusted-ca-file={}", files.path("trusted.pem")),
        format!("--client-crl-file={}", files.path("list.der")),
    ];
    let flags = flags.each_ref().map(String::as_str);
    let [etcd, ours] = [Product::Etcd(EtcdVersion::V3_7), Product::Holdfast].map(|it| TlsMember::start(it, &flags));
    for server in [&etcd, &ours] {
        server
            .request_with_retry(&files.curl_tls_args("ca", Some("server")), "/version")
            .await;
    }

    let trust = TrustStore::from_file(files.path("ca.crt").as_ref()).expect("a CA");
    let verifier = Arc::new(CertVerifier::new(trust));
    let (mut accepted, mut differences) = (0, Vec::new());
    for (case, chain) in &pki.cases {
        let [by_etcd, by_us] = [&etcd, &ours].map(|server| chain.is_accepted(&server.url, &verifier));
        let expected = if case.starts_with(STRICTER) {
            (true, false)
        } else {
            (by_etcd, by_etcd)
        };
        if (by_etcd, by_us) != expected {
            differences.push(format!("{case}: etcd accepts: {by_etcd}, Holdfast accepts: {by_us}"));
        }
        accepted += usize::from(by_us);
    }
    assert!(differences.is_empty(), "{differences:#?}");
    let rejected = pki.cases.len() - accepted;
    assert!(
        accepted > 10 && rejected > 10,
        "{accepted} accepted, {rejected} rejected"
    );
}
