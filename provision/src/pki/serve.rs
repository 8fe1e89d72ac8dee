//! The server that signs certificates. It runs while a token is valid, so that hosts can join, and after any host has
//! joined, so that hosts can renew. Without a valid token, the TLS handshake requires a certificate of the cluster.

use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use certificates::provider;
use rcgen::{CertificateSigningRequestParams, PublicKeyData};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection};

use super::authority::fingerprint;
use super::hosts::JoinedHosts;
use super::protocol::{Connection, Envelope, GrantedCertificates, SigningRequest, SigningResponse};
use super::rate_limit::RateLimiter;
use super::token::{TokenClaim, TokenStore, allows};
use super::{CertDir, CertificateSpec, LeafCertificate, PkiError, cert_dir, common_name};
use crate::clock;
use crate::config::{LeafRole, Spec, is_certificate_name};
use crate::host::file_error;
use crate::host::render::PEER_COMMON_NAME;

/// Limit of simultaneous connections.
const CONNECTIONS_MAX: usize = 16;
/// Limit of names in one certificate.
const NAMES_MAX: usize = 64;

/// Which hosts may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// No host may connect: there is no valid token, and no host has joined.
    Closed,
    /// Only hosts that have joined.
    JoinedOnly,
    /// Hosts that have joined, and hosts with a token.
    TokenHolders,
}

/// The result of a connection, for the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionOutcome {
    pub(crate) from: String,
    /// What was signed for which host, or why nothing was.
    pub(crate) result: Result<String, String>,
}

/// Which hosts may connect now.
///
/// # Errors
/// When the recorded tokens or hosts cannot be read.
pub(crate) fn admission(dir: &CertDir, now: u64) -> Result<Admission, PkiError> {
    if TokenStore::read(dir)?.any_valid(now) {
        return Ok(Admission::TokenHolders);
    }
    if JoinedHosts::read(dir)?.hosts.is_empty() {
        Ok(Admission::Closed)
    } else {
        Ok(Admission::JoinedOnly)
    }
}

/// Serves until no host may connect any more, or `stop` returns true.
///
/// # Errors
/// When the CA is not on this host, or the recorded tokens or hosts cannot be read.
pub(crate) fn serve(
    dir: &CertDir,
    spec: &Spec,
    listener: &TcpListener,
    stop: impl Fn() -> bool,
    report: impl Fn(&ConnectionOutcome) + Sync,
) -> Result<(), PkiError> {
    dir.authority()?;
    listener
        .set_nonblocking(true)
        .map_err(file_error("listen on", "the port"))?;
    let busy = AtomicUsize::new(0);
    // This lock is held while the recorded tokens and hosts are read and changed.
    let state_lock = Mutex::new(());
    let mut limiter = RateLimiter::default();
    std::thread::scope(|scope| {
        while !stop() {
            let now = clock::unix_seconds();
            let admission = admission(dir, now)?;
            if admission == Admission::Closed {
                break;
            }
            let Ok((socket, from)) = listener.accept() else {
                std::thread::sleep(clock::POLL_INTERVAL);
                continue;
            };
            // Drop the connection if its address exceeds the rate limit, or if too many connections are open.
            if !limiter.try_acquire(from.ip(), now) || busy.load(Ordering::SeqCst) >= CONNECTIONS_MAX {
                continue;
            }
            busy.fetch_add(1, Ordering::SeqCst);
            let (busy, state_lock, report) = (&busy, &state_lock, &report);
            scope.spawn(move || {
                let result = handle_connection(dir, spec, admission, socket, state_lock);
                busy.fetch_sub(1, Ordering::SeqCst);
                report(&ConnectionOutcome {
                    from: from.to_string(),
                    result,
                });
            });
        }
        Ok(())
    })
}

fn handle_connection(
    dir: &CertDir,
    spec: &Spec,
    admission: Admission,
    socket: TcpStream,
    state_lock: &Mutex<()>,
) -> Result<String, String> {
    let to_message = |error: std::io::Error| error.to_string();
    let config = server_config(dir, admission)?;
    let tls = ServerConnection::new(config).map_err(|error| error.to_string())?;
    let mut connection = Connection::open(tls, socket).map_err(to_message)?;
    let envelope: Envelope = connection.receive().map_err(to_message)?;
    let result = {
        // A panic in another thread cannot leave incomplete files, so a poisoned lock is safe to use.
        let _guard = state_lock.lock().unwrap_or_else(PoisonError::into_inner);
        handle_request(dir, spec, &connection, &envelope)
    };
    match result {
        Ok((response, what)) => {
            connection.send(&response).map_err(to_message)?;
            Ok(what)
        }
        Err(why) => {
            connection
                .send(&SigningResponse::Refused(why.clone()))
                .map_err(to_message)?;
            Err(why)
        }
    }
}

/// Builds the server's TLS configuration. The files are read again for each connection, because they change during a
/// rotation.
pub(super) fn server_config(dir: &CertDir, admission: Admission) -> Result<Arc<ServerConfig>, String> {
    let text = |path: std::path::PathBuf| {
        cert_dir::read(&path)
            .map_err(|error| error.to_string())?
            .ok_or_else(|| format!("{} is missing", path.display()))
    };
    let certificates = |pem: &str| {
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| error.to_string())
    };
    // 1. Build the chain from our own certificate and the CA certificate that a token pins.
    let mut chain = certificates(&text(dir.certificate_path(LeafRole::Server))?)?;
    chain.extend(certificates(&text(dir.bundle_path())?)?);
    let key = text(dir.key_path(LeafRole::Server))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| error.to_string())?;

    // 2. Collect the CAs that client certificates must come from.
    let mut roots = RootCertStore::empty();
    for authority in &chain[1..] {
        // Our certificates have no intermediates, so the rest of the chain are CA certificates.
        roots.add(authority.clone()).map_err(|error| error.to_string())?;
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    let verifier = match admission {
        Admission::TokenHolders => verifier.allow_unauthenticated(),
        Admission::JoinedOnly | Admission::Closed => verifier,
    };
    let verifier = verifier.build().map_err(|error| error.to_string())?;
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| error.to_string())?;
    Ok(Arc::new(config))
}

/// Signs the requested certificates if the host is allowed to have them.
fn handle_request(
    dir: &CertDir,
    spec: &Spec,
    connection: &Connection<ServerConnection>,
    envelope: &Envelope,
) -> Result<(SigningResponse, String), String> {
    let to_message = |error: PkiError| error.to_string();
    let now = clock::unix_seconds();
    let request: SigningRequest = serde_json::from_str(&envelope.body).map_err(|error| error.to_string())?;
    let names: Vec<String> = request.leaves.iter().flat_map(|leaf| leaf.names.clone()).collect();
    if names.len() > NAMES_MAX * LeafRole::ALL.len() || request.leaves.len() > LeafRole::ALL.len() {
        return Err("the request has more certificates or names than a host needs".to_owned());
    }
    if request.host.is_empty() || !is_certificate_name(&request.host) {
        return Err(format!("{:?} is not a valid host name", request.host));
    }
    if let Some(bad) = names.iter().find(|name| !is_certificate_name(name)) {
        return Err(format!("{bad:?} is not a valid name for a certificate"));
    }

    let mut csrs = Vec::new();
    let mut public_keys = Vec::new();
    for leaf in &request.leaves {
        let csr = CertificateSigningRequestParams::from_pem(&leaf.request)
            .map_err(|error| format!("the request for {}: {error}", leaf.role))?;
        public_keys.extend(csr.public_key.subject_public_key_info());
        csrs.push(csr);
    }

    // 1. Check that the host is allowed to have the certificates.
    let mut hosts = JoinedHosts::read(dir).map_err(to_message)?;
    let (allowed, signer_proof) = match &envelope.token {
        Some(proof) => {
            let binding = connection.binding().map_err(|error| error.to_string())?;
            let claim = TokenClaim {
                id: &proof.id,
                host: &request.host,
                keys: &fingerprint(&public_keys),
                binding: &binding,
                message: &envelope.body,
                proof: &proof.proof,
            };
            let redeemed =
                TokenStore::update(dir, |tokens| tokens.redeem(&claim, &names, now)).map_err(to_message)??;
            (redeemed.allowed, Some(redeemed.signer_proof))
        }
        None => {
            let allowed = authorize_joined_host(&hosts, connection, &request, &names)?;
            delete_seed_token(dir, &request.host, &allowed).map_err(to_message)?;
            (allowed, None)
        }
    };

    // 2. Sign the certificates.
    let authority = dir.authority().map_err(to_message)?;
    let mut leaves = Vec::new();
    let mut issued = None;
    for (leaf, csr) in request.leaves.iter().zip(&csrs) {
        let listens = matches!(leaf.role, LeafRole::Server | LeafRole::Peer);
        if listens == leaf.names.is_empty() {
            return Err(format!("the names do not match a {} certificate", leaf.role));
        }
        let what = CertificateSpec {
            role: leaf.role,
            common_name: common_name(leaf.role, &leaf.names),
            names: leaf.names.clone(),
            validity: spec.tls.validity,
        };
        let pem = authority.sign(&what, &csr.public_key, now).map_err(to_message)?;
        if leaf.role == LeafRole::Peer {
            issued = Some(LeafCertificate::read(&pem)?.fingerprint());
        }
        leaves.push(pem);
    }

    // 3. Record the host before responding: an unrecorded host could not renew later.
    let presented = connection.tls().peer_certificates().and_then(<[_]>::first);
    let presented = presented.map(|presented| fingerprint(presented));
    hosts.record(&request.host, &allowed, presented.as_ref(), issued, now)?;
    hosts.write(dir).map_err(to_message)?;
    let bundle = cert_dir::read(&dir.bundle_path())
        .map_err(to_message)?
        .unwrap_or_default();
    let roles: Vec<&str> = request.leaves.iter().map(|leaf| leaf.role.name()).collect();
    let what = if roles.is_empty() {
        format!("sent the trusted CAs to {}", request.host)
    } else {
        format!("signed {} for {}", roles.join(", "), request.host)
    };
    let granted = GrantedCertificates {
        bundle,
        authority: authority.pem().to_owned(),
        leaves,
        signer_proof,
    };
    Ok((SigningResponse::Granted(granted), what))
}

/// Deletes the token of a host's seed, after the host has shown that it has its certificates.
fn delete_seed_token(dir: &CertDir, host: &str, allowed: &[String]) -> Result<(), PkiError> {
    // Most requests are renewals, which must not depend on writing the tokens.
    if TokenStore::read(dir)?.seed_token_of(host, allowed).is_none() {
        return Ok(());
    }
    TokenStore::update(dir, |tokens| {
        if let Some(at) = tokens.seed_token_of(host, allowed) {
            tokens.tokens.remove(at);
        }
    })
}

/// The names allowed for a host that authenticates with a peer certificate from this signing host.
fn authorize_joined_host(
    hosts: &JoinedHosts,
    connection: &Connection<ServerConnection>,
    request: &SigningRequest,
    names: &[String],
) -> Result<Vec<String>, String> {
    let presented = connection
        .tls()
        .peer_certificates()
        .and_then(<[_]>::first)
        .ok_or("the host sent neither a token nor a certificate")?;
    let leaf = LeafCertificate::from_der(presented)?;
    let host = hosts.find_by_fingerprint(&fingerprint(presented));
    let host = host
        .filter(|host| host.name == request.host && leaf.common_name == PEER_COMMON_NAME)
        .ok_or("no host has joined with this certificate; join again with a token")?;
    match names.iter().find(|name| !allows(&host.allowed, name)) {
        None => Ok(host.allowed.clone()),
        Some(name) => Err(format!(
            "{} is not allowed to use the name {name}; join again with a token that allows it",
            host.name
        )),
    }
}
