//! Certificates for hosts that boot from seeds, which are written before the CA exists.
//!
//! The seed of the first host has the records of one token for each other host. Such a token cannot pin the CA, so both
//! sides prove that they know it, with HMACs over the TLS channel binding:
//!
//! 1. The host stores its keys, and sends signing requests with its proof.
//! 2. The signing host binds the token to these keys, and responds with certificates, the CA and its own proof. If the
//!    response is lost, only the holder of the keys can repeat the request.
//! 3. The host checks the proof, installs everything, and connects with its new certificate.
//! 4. The signing host deletes the token.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::server::Acceptor;

use super::client::{Credential, JoinRequest, SignerRecord, fetch_bundle, joining_config, refused};
use super::protocol::GrantedCertificates;
use super::{
    CertDir, IssuedCertificate, KeyPolicy, PkiError, StoredToken, TokenSecret, TokenStore, TrustedCas, ensure_ca,
};
use crate::client::net::DeadlineSocket;
use crate::config::{HttpUrl, Spec};

/// A host with a seed offers this ALPN protocol, followed by its name, so that the first host can see who waits before
/// it has a certificate of its own. The name is not authenticated, and grants nothing.
const ALPN_PREFIX: &str = "holdfast-seed/";
/// Timeout for a ClientHello, which a host sends as soon as it has connected.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// How many connections [`waiting_hosts`] examines in one call, so that its caller is not held up for long.
const CONNECTIONS_MAX: usize = 16;

/// Creates the CA together with the records of the seeds' tokens. Does nothing if this host knows a CA, so that used
/// tokens never return.
///
/// # Errors
/// When a file cannot be written.
pub(crate) fn create_seeded_ca(dir: &CertDir, spec: &Spec, records: &[StoredToken], now: u64) -> Result<(), PkiError> {
    if dir.trust()?.is_none() && !dir.has_authority() {
        dir.create(false)?;
        // Tokens first: none can be used before the CA exists, so an interrupted run may write them again.
        TokenStore::update(dir, |store| store.tokens = records.to_vec())?;
    }
    ensure_ca(dir, spec, now)
}

/// The names of the hosts that have connected to this nonblocking listener to use their seeds. Closes the connections;
/// the hosts try again.
pub(crate) fn waiting_hosts(listener: &TcpListener) -> Vec<String> {
    let connections = listener.incoming().map_while(Result::ok);
    connections.take(CONNECTIONS_MAX).filter_map(announced_name).collect()
}

fn announced_name(socket: TcpStream) -> Option<String> {
    let mut socket = DeadlineSocket::new(socket, HELLO_TIMEOUT).ok()?;
    let mut acceptor = Acceptor::default();
    while acceptor.read_tls(&mut socket).ok()? > 0 {
        if let Some(accepted) = acceptor.accept().ok()? {
            let hello = accepted.client_hello();
            let protocol = std::str::from_utf8(hello.alpn()?.next()?).ok()?;
            return protocol.strip_prefix(ALPN_PREFIX).map(str::to_owned);
        }
    }
    None
}

/// A host that gets its certificates with the token of its seed. Only [`SeedJoin::prepare`] and [`SeedJoin::install`]
/// change files, so the host need not be locked while it waits for the signing host.
pub(crate) struct SeedJoin<'a> {
    dir: &'a CertDir,
    signer: &'a HttpUrl,
    token: &'a TokenSecret,
    request: JoinRequest,
    tls: Arc<ClientConfig>,
}

/// The response of a signing host that has proved that it knows the token.
#[derive(Debug)]
pub(crate) struct ProvenResponse(GrantedCertificates);

impl<'a> SeedJoin<'a> {
    /// Creates and stores the keys that are missing.
    ///
    /// # Errors
    /// When a key cannot be created or written.
    pub(crate) fn prepare(
        dir: &'a CertDir,
        spec: &Spec,
        host: &str,
        signer: &'a HttpUrl,
        token: &'a TokenSecret,
    ) -> Result<SeedJoin<'a>, PkiError> {
        let request = JoinRequest::new(dir, spec, host, KeyPolicy::Reuse)?;
        request.store_keys(dir)?;
        let mut tls = joining_config(None)?;
        let name = spec.fixed_name().unwrap_or(host);
        tls.alpn_protocols = vec![format!("{ALPN_PREFIX}{name}").into_bytes()];
        Ok(SeedJoin {
            tls: Arc::new(tls),
            dir,
            signer,
            token,
            request,
        })
    }

    /// Requests the certificates; may be repeated.
    ///
    /// # Errors
    /// When the signing host does not respond, rejects the token, or does not know it.
    pub(crate) fn send(&self) -> Result<ProvenResponse, PkiError> {
        let credential = Credential::Seed(self.token);
        let granted = self.request.send(self.signer, self.tls.clone(), credential)?;
        Ok(ProvenResponse(granted))
    }

    /// # Errors
    /// When this host trusts another CA, a certificate is invalid, or a file cannot be written.
    pub(crate) fn install(
        &self,
        ProvenResponse(response): &ProvenResponse,
        now: u64,
    ) -> Result<Vec<IssuedCertificate>, PkiError> {
        let SeedJoin { dir, signer, .. } = self;
        let trust = TrustedCas::read(&response.bundle).map_err(|why| refused(signer, &why.to_string()))?;
        let received = trust.fingerprints();
        if let Some(known) = dir.trust()?
            && !known.fingerprints().iter().any(|ca| received.contains(ca))
        {
            let why = format!("its CA is not the one in {}", dir.bundle_path().display());
            return Err(refused(signer, &why));
        }
        self.request.install(dir, signer, response, &trust, now)
    }
}

/// Connects to the signing host with this host's certificate, so that it deletes the token. A renewal has the same
/// effect.
///
/// # Errors
/// When the signing host does not respond or rejects the certificate.
pub(crate) fn confirm_join(dir: &CertDir) -> Result<(), PkiError> {
    match SignerRecord::read(dir)? {
        // A host that has the CA's key has confirmed before it asked for that.
        Some(signer) if !dir.has_authority() => fetch_bundle(dir, &signer).map(drop),
        _ => Ok(()),
    }
}
