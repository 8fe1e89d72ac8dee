//! The client side of certificate signing: joining with a token, and renewing with the certificate of a member.

use std::fmt;
use std::io::ErrorKind;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use certificates::provider;
use rcgen::CertificateParams;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore,
    SignatureScheme,
};
use serde::{Deserialize, Serialize};

use super::authority::{PrivateKey, fingerprint};
use super::protocol::{
    Connection, Envelope, GrantedCertificates, LeafCsr, Purpose, SigningRequest, SigningResponse, TokenProof,
};
use super::renewal::{IssuedCertificate, KeyPolicy, RenewalReason, certificate_spec, install_certificate, key};
use super::token::{Token, TokenSecret};
use super::{CertDir, CertificateSpec, LeafCertificate, PkiError, TrustedCas};
use crate::client::TlsFiles;
use crate::clock;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{AdvertisedUrl, Host, HttpUrl, LeafRole, Spec, TlsMode};
use crate::host::records::deployed;
use crate::host::records::state_file;
use crate::host::{Ownership, replace_file};

/// The connection timeout. A host that is up accepts a connection within this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A join token and the signing host's address, written as `TOKEN@HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JoinTarget {
    pub(crate) token: Token,
    pub(crate) signer: HttpUrl,
}

/// The signing host, and the name under which this host joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SignerRecord {
    /// The signing host's address, as `HOST:PORT`.
    address: String,
    host: String,
}

impl FromStr for JoinTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<JoinTarget, String> {
        let (token, signer) = text
            .split_once('@')
            .ok_or("expected TOKEN@HOST:PORT: the token, and the host where provision pki serve listens")?;
        Ok(JoinTarget {
            token: token.parse()?,
            signer: format!("https://{signer}").parse()?,
        })
    }
}

/// How a host and the signing host authenticate each other.
#[derive(Clone, Copy)]
pub(super) enum Credential<'a> {
    /// Both have certificates.
    Member,
    /// The host proves that it has the token; the handshake checks the CA that the token pins.
    Pinned(&'a TokenSecret),
    /// Both prove that they know the token.
    Seed(&'a TokenSecret),
}

/// The keys of a host that joins, and its requests for certificates.
pub(super) struct JoinRequest {
    host: String,
    peer_port: Option<u16>,
    certificates: Vec<CertificateSpec>,
    csrs: Vec<LeafCsr>,
    keys: Vec<PrivateKey>,
}

impl fmt::Display for SignerRecord {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.address)
    }
}

/// Whether this host can renew its certificates automatically, which requires that it has the CA or has joined the
/// signing host.
pub(crate) fn can_renew(dir: &CertDir) -> bool {
    dir.has_authority() || SignerRecord::read(dir).is_ok_and(|signer| signer.is_some())
}

impl SignerRecord {
    /// The signing host; `None` if this host has not joined one.
    pub(super) fn read(dir: &CertDir) -> Result<Option<SignerRecord>, PkiError> {
        Ok(state_file::read(&dir.path().join("signer.json"))?)
    }

    fn request(&self, purpose: Purpose) -> SigningRequest {
        SigningRequest {
            host: self.host.clone(),
            leaves: Vec::new(),
            peer_port: None,
            purpose,
            stage: None,
        }
    }

    fn write(&self, dir: &CertDir) -> Result<(), PkiError> {
        let ownership = Ownership { ids: None, mode: 0o644 };
        let bytes = serde_json::to_vec(self).expect("it can be serialized");
        replace_file(&dir.path().join("signer.json"), &bytes, ownership)?;
        Ok(())
    }
}

/// Gets the trusted CAs and all certificates from the signing host, whose CA is pinned by the token.
///
/// # Errors
/// When the request is rejected or fails; the present files stay unchanged.
pub(crate) fn join(
    dir: &CertDir,
    spec: &Spec,
    host: &str,
    target: &JoinTarget,
    keys: KeyPolicy,
    now: u64,
) -> Result<Vec<IssuedCertificate>, PkiError> {
    let JoinTarget { token, signer } = target;
    // 1. Never overwrite the certificates of another cluster.
    let known = dir.trust()?;
    if known.is_some_and(|trust| !trust.fingerprints().contains(&token.pin)) {
        return Err(PkiError::Refused(
            CommandError::failed(format!(
                "{} trusts another CA than the token's",
                dir.bundle_path().display()
            ))
            .hint(Hint::text(format!(
                "if this host is to leave its cluster, move {} away first",
                dir.path().display()
            ))),
        ));
    }

    // 2. Create keys, which never leave this host, and signing requests.
    let request = JoinRequest::new(dir, spec, host, keys)?;
    request.store_keys(dir)?;
    let config = Arc::new(joining_config(Some(&token.pin))?);
    let response = request.send(signer, config, Credential::Pinned(&token.without_pin()))?;

    // 3. Verify everything before any file is replaced.
    let trust = TrustedCas::read(&response.bundle).map_err(|why| refused(signer, &why.to_string()))?;
    if !trust.fingerprints().contains(&token.pin) {
        return Err(refused(signer, "it does not trust the token's CA itself"));
    }
    request.install(dir, signer, &response, &trust, now)
}

impl JoinRequest {
    /// Generates the keys that `dir` lacks, or all of them.
    pub(super) fn new(dir: &CertDir, spec: &Spec, host: &str, policy: KeyPolicy) -> Result<JoinRequest, PkiError> {
        let certificates: Vec<CertificateSpec> = spec
            .tls
            .roles()
            .iter()
            .map(|role| certificate_spec(spec, *role, host))
            .collect();
        let (csrs, keys) = certificate_requests(dir, &certificates, policy)?;
        Ok(JoinRequest {
            host: host.to_owned(),
            peer_port: peer_port(spec),
            certificates,
            csrs,
            keys,
        })
    }

    /// Stores the generated keys, so that a later attempt uses the same ones.
    pub(super) fn store_keys(&self, dir: &CertDir) -> Result<(), PkiError> {
        dir.create(false)?;
        for (certificate, key) in self.certificates.iter().zip(&self.keys) {
            if dir.key(certificate.role).is_none() {
                dir.write_key(certificate.role, &key.pem)?;
            }
        }
        Ok(())
    }

    pub(super) fn send(
        &self,
        signer: &HttpUrl,
        config: Arc<ClientConfig>,
        credential: Credential<'_>,
    ) -> Result<GrantedCertificates, PkiError> {
        let request = SigningRequest {
            host: self.host.clone(),
            leaves: self.csrs.clone(),
            peer_port: self.peer_port,
            purpose: Purpose::Sign,
            stage: None,
        };
        exchange(signer, config, &request, credential)
    }

    /// Writes the CAs, the signing host's address and the certificates.
    pub(super) fn install(
        &self,
        dir: &CertDir,
        signer: &HttpUrl,
        response: &GrantedCertificates,
        trust: &TrustedCas,
        now: u64,
    ) -> Result<Vec<IssuedCertificate>, PkiError> {
        dir.create(false)?;
        dir.write_bundle(&response.bundle)?;
        SignerRecord {
            address: signer.authority(),
            host: self.host.clone(),
        }
        .write(dir)?;
        let mut issued = Vec::new();
        let requests = self.certificates.iter().zip(&self.keys);
        for ((request, key), pem) in requests.zip(&response.leaves) {
            let why = RenewalReason::Requested;
            let installed = install_certificate(dir, request, why, pem, &key.pem, trust, now)?;
            issued.push(installed);
        }
        Ok(issued)
    }
}

/// Requests the trusted CAs.
pub(super) fn fetch_bundle(dir: &CertDir, signer: &SignerRecord) -> Result<GrantedCertificates, PkiError> {
    request_as_member(dir, signer, &signer.request(Purpose::Sign))
}

/// Tells the signing host that only this host's present peer certificate may renew.
pub(super) fn retire_old_keys(dir: &CertDir, signer: &SignerRecord) -> Result<(), PkiError> {
    request_as_member(dir, signer, &signer.request(Purpose::RetireOldKeys)).map(drop)
}

/// Whether the signing host would renew this host's certificates now; `None` if this host needs no other.
pub(crate) fn check_signer(spec: &Spec) -> Option<Result<(), PkiError>> {
    let dir = CertDir::for_host(&spec.tls);
    let has_copy = || matches!(super::CaCopy::to_take(&dir, spec), Ok(Some(_)));
    if spec.tls.mode != TlsMode::ClusterCa || dir.has_authority() || has_copy() {
        return None;
    }
    Some(SignerRecord::read(&dir).and_then(|signer| {
        let signer = signer.ok_or_else(|| PkiError::NoAuthority(dir.authority_path("ca.key")))?;
        let request = SigningRequest {
            peer_port: peer_port(spec),
            ..signer.request(Purpose::Check)
        };
        request_as_member(&dir, &signer, &request).map(drop)
    }))
}

/// The address of the host that signs this host's certificates.
pub(crate) fn signer_address(spec: &Spec) -> Option<String> {
    Some(SignerRecord::read(&CertDir::for_host(&spec.tls)).ok()??.address)
}

pub(super) fn peer_port(spec: &Spec) -> Option<u16> {
    spec.listen.advertise_peer.first().map(|url| match url {
        AdvertisedUrl::HostName { port, .. } => *port,
        AdvertisedUrl::Fixed(url) => url.port(),
    })
}

/// Requests the given certificates from the signing host. Returns each certificate in PEM, together with its key.
pub(super) fn request_certificates(
    dir: &CertDir,
    spec: &Spec,
    signer: &SignerRecord,
    requests: &[CertificateSpec],
    keys: KeyPolicy,
) -> Result<Vec<(String, PrivateKey)>, PkiError> {
    let (csrs, keys) = certificate_requests(dir, requests, keys)?;
    let request = SigningRequest {
        leaves: csrs,
        peer_port: peer_port(spec),
        ..signer.request(Purpose::Sign)
    };
    let response = request_as_member(dir, signer, &request)?;
    Ok(response.leaves.into_iter().zip(keys).collect())
}

fn certificate_requests(
    dir: &CertDir,
    requests: &[CertificateSpec],
    policy: KeyPolicy,
) -> Result<(Vec<LeafCsr>, Vec<PrivateKey>), PkiError> {
    let mut csrs = Vec::new();
    let mut keys = Vec::new();
    for request in requests {
        let creation_error = |cause| PkiError::Generate {
            what: format!("a signing request for the {} certificate", request.role),
            cause,
        };
        let key = key(dir, request, policy)?;
        let params = CertificateParams::new(request.names.clone()).map_err(creation_error)?;
        csrs.push(LeafCsr {
            role: request.role,
            names: request.names.clone(),
            request: params
                .serialize_request(&key.pair)
                .and_then(|request| request.pem())
                .map_err(creation_error)?,
        });
        keys.push(key);
    }
    Ok((csrs, keys))
}

fn request_as_member(
    dir: &CertDir,
    signer: &SignerRecord,
    request: &SigningRequest,
) -> Result<GrantedCertificates, PkiError> {
    request_as_member_at(dir, &signer.address, request)
}

/// `signer` is `HOST:PORT`.
pub(super) fn request_as_member_at(
    dir: &CertDir,
    signer: &str,
    request: &SigningRequest,
) -> Result<GrantedCertificates, PkiError> {
    let url: HttpUrl = format!("https://{signer}").parse().map_err(PkiError::refused)?;
    if let Some(expiry) = certificates::describe_expiry(&dir.certificate_path(LeafRole::Peer), clock::unix_seconds()) {
        return Err(PkiError::Refused(
            CommandError::failed(format!("{expiry}, so {signer} no longer accepts it"))
                .hint(Hint::run(
                    "run",
                    shell_command!["provision", "deploy", deployed::file_argument()],
                ))
                .hint(Hint::run(
                    "or, with a new token",
                    shell_command!["provision", "pki", "join", "TOKEN@HOST:PORT"],
                )),
        ));
    }
    exchange(&url, member_config(dir)?, request, Credential::Member)
}

/// The certificate of the server at a member's peer URL.
pub(super) fn presented_certificate(dir: &CertDir, url: &HttpUrl) -> Result<LeafCertificate, PkiError> {
    let connection = connect(url, member_config(dir)?).map_err(PkiError::refused)?;
    let presented = connection.tls().peer_certificates().and_then(<[_]>::first);
    let presented = presented.ok_or_else(|| refused(url, "it has no certificate"))?;
    LeafCertificate::from_der(presented).map_err(PkiError::refused)
}

fn member_config(dir: &CertDir) -> Result<Arc<ClientConfig>, PkiError> {
    let files = TlsFiles {
        ca_file: dir.bundle_path(),
        pair: Some((dir.certificate_path(LeafRole::Peer), dir.key_path(LeafRole::Peer))),
    };
    files
        .client_config()
        .map_err(|error| PkiError::refused(error.to_string()))
}

pub(super) fn exchange(
    signer: &HttpUrl,
    config: Arc<ClientConfig>,
    request: &SigningRequest,
    credential: Credential<'_>,
) -> Result<GrantedCertificates, PkiError> {
    let expected = request.leaves.len();
    let body = serde_json::to_string(request).expect("a request can be serialized");
    match round_trip(signer, config, body, credential) {
        Ok(SigningResponse::Granted(granted)) if granted.leaves.len() == expected => Ok(granted),
        Ok(SigningResponse::Granted(granted)) => {
            let found = granted.leaves.len();
            let why = format!("it returned {found} certificates instead of {expected}");
            Err(refused(signer, &why))
        }
        Ok(SigningResponse::Refused(why)) => Err(refused(signer, &why)),
        Err(error) if matches!(credential, Credential::Seed(_)) && demands_certificate(&error) => {
            Err(refused(signer, "all tokens there are used or expired"))
        }
        Err(error) => Err(PkiError::SignerUnreachable {
            signer: signer.authority(),
            cause: error.to_string(),
            has_hung_up: matches!(
                error.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
            ),
        }),
    }
}

/// Whether the signing host admits only hosts that have joined.
fn demands_certificate(error: &std::io::Error) -> bool {
    let tls: Option<&rustls::Error> = error.get_ref().and_then(|inner| inner.downcast_ref());
    tls == Some(&rustls::Error::AlertReceived(AlertDescription::CertificateRequired))
}

fn connect(url: &HttpUrl, config: Arc<ClientConfig>) -> std::io::Result<Connection<ClientConnection>> {
    let socket = crate::client::net::connect(url, CONNECT_TIMEOUT)?;
    let name = match url.host() {
        Host::Ip(ip) => ServerName::from(*ip),
        Host::Name(name) => ServerName::try_from(name.clone()).map_err(std::io::Error::other)?,
    };
    let tls = ClientConnection::new(config, name).map_err(std::io::Error::other)?;
    Connection::open(tls, socket)
}

fn round_trip(
    signer: &HttpUrl,
    config: Arc<ClientConfig>,
    body: String,
    credential: Credential<'_>,
) -> std::io::Result<SigningResponse> {
    let mut connection = connect(signer, config)?;
    let binding = connection.binding()?;
    let token = match credential {
        Credential::Pinned(token) | Credential::Seed(token) => Some(TokenProof {
            id: token.id.clone(),
            proof: token.proof(&binding, &body),
        }),
        Credential::Member => None,
    };
    connection.send(&Envelope { body, token })?;
    let response = connection.receive()?;
    if let (Credential::Seed(token), SigningResponse::Granted(granted)) = (credential, &response)
        && !token.verify_signer(&binding, granted.signer_proof.as_deref().unwrap_or_default())
    {
        let why = "it did not prove that it knows the token, so its CA is not trusted";
        return Ok(SigningResponse::Refused(why.to_owned()));
    }
    Ok(response)
}

pub(super) fn refused(signer: &HttpUrl, why: &str) -> PkiError {
    PkiError::refused(format!("{}: {why}", signer.authority()))
}

/// Without `pin` the handshake accepts any server, so the exchange must use [`Credential::Seed`].
pub(super) fn joining_config(pin: Option<&str>) -> Result<ClientConfig, PkiError> {
    let verifier = PinnedCaVerifier {
        pin: pin.map(str::to_owned),
        provider: provider(),
    };
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| PkiError::refused(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(config)
}

/// Trusts only the CA with the pinned SHA-256, which the server must send in its certificate chain, and verifies the
/// server's certificate and name as usual.
#[derive(Debug)]
struct PinnedCaVerifier {
    /// Absent for the token of a seed: then the server authenticates after the handshake.
    pin: Option<String>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(pin) = &self.pin else {
            return Ok(ServerCertVerified::assertion());
        };
        let pinned = intermediates
            .iter()
            .find(|authority| fingerprint(authority) == *pin)
            .ok_or(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(pinned.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
