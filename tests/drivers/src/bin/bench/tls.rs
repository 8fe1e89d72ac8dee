//! Mutual TLS for a benchmark: a CA, the certificate of the members, and that of the client.

use std::net::TcpStream;
use std::sync::Arc;

use holdfast_tests::member::Member;
use holdfast_tests::ports::free_port;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

use crate::connection::ServerAddress;

/// The common name of the client's certificate, which is its user name if authentication is on.
pub(crate) const USER: &str = "bench";
const HOST: &str = "127.0.0.1";

/// ECDSA P-256 certificates, as `provision` issues them.
pub(crate) struct Certificates {
    dir: TempDir,
    client: Arc<ClientConfig>,
}

impl Certificates {
    pub(crate) fn generate() -> Certificates {
        let params = |name: &str| {
            let mut params = CertificateParams::new([HOST.to_owned()]).expect("an address");
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };
        let new_key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut authority = params("authority");
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(authority, new_key()).expect("a CA");
        let issue = |name| {
            let key = new_key();
            let certificate = params(name).signed_by(&key, &authority);
            (certificate.expect("a certificate"), key)
        };
        let dir = tempfile::tempdir().expect("a directory");
        let (certificate, key) = issue("member");
        for (name, pem) in [
            ("ca.crt", authority.pem()),
            ("member.crt", certificate.pem()),
            ("member.key", key.serialize_pem()),
        ] {
            std::fs::write(dir.path().join(name), pem).expect("a writable directory");
        }
        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone()).expect("a CA");
        let (certificate, key) = issue(USER);
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let mut client = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("the provider has them")
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate.der().clone()], key.into())
            .expect("a matching key");
        client.alpn_protocols = vec![b"h2".to_vec()];
        Certificates {
            dir,
            client: Arc::new(client),
        }
    }

    /// The flags that require certificates of this CA, from clients if `side` is empty, or from members if it is
    /// `peer-`.
    pub(crate) fn flags(&self, side: &str) -> [String; 4] {
        let dir = self.dir.path().display();
        [
            format!("--{side}cert-file={dir}/member.crt"),
            format!("--{side}key-file={dir}/member.key"),
            format!("--{side}trusted-ca-file={dir}/ca.crt"),
            format!("--{side}client-cert-auth"),
        ]
    }

    /// Restarts a member with an additional TLS listener, without waiting for it. The plain listener remains, for
    /// preparing and checking the loads.
    pub(crate) fn add_listener(&self, member: &mut Member) -> ServerAddress {
        let endpoint = format!("{HOST}:{}", free_port());
        member.add_flags(&self.flags("").each_ref().map(String::as_str));
        member.add_flags(&[
            &format!("--listen-client-urls={},https://{endpoint}", member.url()),
            // Without this flag, etcd passes gRPC over TLS through Go's HTTP server, at two to four times the CPU time.
            &format!("--listen-client-http-urls=http://{HOST}:{}", free_port()),
        ]);
        member.terminate();
        member.launch();
        ServerAddress::Encrypted(endpoint, self.client.clone())
    }
}

/// Encrypts a connection.
pub(crate) fn encrypt(socket: TcpStream, config: &Arc<ClientConfig>) -> StreamOwned<ClientConnection, TcpStream> {
    let name = ServerName::try_from(HOST).expect("an address");
    let connection = ClientConnection::new(config.clone(), name).expect("a good configuration");
    StreamOwned::new(connection, socket)
}
