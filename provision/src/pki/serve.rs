//! The server that signs certificates. It runs on every member of a cluster, and on a single host while a token is valid
//! or it has applications. Without a valid token, the TLS handshake requires a certificate of the cluster.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use certificates::provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection};

use super::hosts::JoinedHosts;
use super::protocol::{Connection, Envelope, SigningResponse};
use super::rate_limit::RateLimiter;
use super::signing::handle_request;
use super::token::TokenStore;
use super::{Applications, CertDir, PkiError, cert_dir};
use crate::clock;
use crate::command::CommandError;
use crate::config::{Cluster, LeafRole, Spec};
use crate::host::file_error;

/// Limit of simultaneous connections.
const CONNECTIONS_MAX: usize = 16;

/// How often an idle server checks whether it is still needed.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Which hosts may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// No host may connect: this one lacks the CA's key, or nobody needs it.
    Closed,
    /// Only members, hosts that have joined, and applications.
    JoinedOnly,
    /// Hosts that have joined, and hosts with a token.
    TokenHolders,
}

/// The result of a connection, for the journal.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionOutcome {
    pub(crate) from: String,
    /// What was signed for which host, or why nothing was. Empty after a successful check.
    pub(crate) result: Result<String, CommandError>,
}

/// Which hosts may connect now.
///
/// # Errors
/// When the recorded tokens or hosts cannot be read.
pub(crate) fn admission(dir: &CertDir, spec: &Spec, now: u64) -> Result<Admission, PkiError> {
    if !dir.has_authority() {
        return Ok(Admission::Closed);
    }
    if TokenStore::read(dir)?.any_valid(now) {
        return Ok(Admission::TokenHolders);
    }
    let is_alone = matches!(spec.cluster, Cluster::Single | Cluster::Unset);
    if is_alone && JoinedHosts::read(dir)?.hosts.is_empty() && Applications::read(dir)?.validities.is_empty() {
        Ok(Admission::Closed)
    } else {
        Ok(Admission::JoinedOnly)
    }
}

/// Serves until no host may connect any more, or `stop` returns true.
///
/// # Errors
/// When the CA is not on this host.
pub(crate) fn serve(
    dir: &CertDir,
    spec: &Spec,
    listener: &TcpListener,
    stop: impl Fn() -> bool,
    report: impl Fn(&ConnectionOutcome) + Sync,
) -> Result<(), PkiError> {
    dir.authority()?;
    set_accept_timeout(listener).map_err(file_error("listen on", "the port"))?;
    let busy = AtomicUsize::new(0);
    // This lock is held while the recorded tokens and hosts are read and changed.
    let state_lock = Mutex::new(());
    let mut limiter = RateLimiter::default();
    std::thread::scope(|scope| {
        while !stop() {
            let accepted = listener.accept();
            let now = clock::unix_seconds();
            let (admission, socket, from) = match (admission(dir, spec, now), accepted) {
                (Ok(Admission::Closed), _) => break,
                (Ok(admission), Ok((socket, from))) => (admission, socket, from),
                (Err(error), Ok((_, from))) => {
                    report(&ConnectionOutcome {
                        from: from.to_string(),
                        result: Err(CommandError::caused_by(error)),
                    });
                    continue;
                }
                (_, Err(error)) => {
                    // Only the timeout has waited.
                    if error.kind() != ErrorKind::WouldBlock {
                        std::thread::sleep(clock::POLL_INTERVAL);
                    }
                    continue;
                }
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
    });
    Ok(())
}

/// On Linux, the timeout for reading also applies to `accept`. The standard library sets it only through a stream.
fn set_accept_timeout(listener: &TcpListener) -> std::io::Result<()> {
    TcpStream::from(OwnedFd::from(listener.try_clone()?)).set_read_timeout(Some(ACCEPT_TIMEOUT))
}

fn handle_connection(
    dir: &CertDir,
    spec: &Spec,
    admission: Admission,
    socket: TcpStream,
    state_lock: &Mutex<()>,
) -> Result<String, CommandError> {
    let config = server_config(dir, admission)?;
    let tls = ServerConnection::new(config).map_err(CommandError::caused_by)?;
    let mut connection = Connection::open(tls, socket).map_err(CommandError::caused_by)?;
    let envelope: Envelope = connection.receive().map_err(CommandError::caused_by)?;
    let result = handle_request(dir, spec, &connection, &envelope, state_lock);
    match result {
        Ok((response, what)) => {
            connection.send(&response).map_err(CommandError::caused_by)?;
            Ok(what)
        }
        Err(why) => {
            connection
                .send(&SigningResponse::Refused(why.to_string()))
                .map_err(CommandError::caused_by)?;
            Err(why)
        }
    }
}

/// Builds the server's TLS configuration. The files are read again for each connection, because they change during a
/// rotation.
pub(super) fn server_config(dir: &CertDir, admission: Admission) -> Result<Arc<ServerConfig>, CommandError> {
    let text = |path: std::path::PathBuf| {
        cert_dir::read(&path)?.ok_or_else(|| CommandError::failed(format!("{} is missing", path.display())))
    };
    let certificates = |pem: &str| {
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(CommandError::caused_by)
    };
    // 1. Build the chain from our own certificate and the CA certificate that a token pins.
    let mut chain = certificates(&text(dir.certificate_path(LeafRole::Server))?)?;
    chain.extend(certificates(&text(dir.bundle_path())?)?);
    let key = text(dir.key_path(LeafRole::Server))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(CommandError::caused_by)?;

    // 2. Collect the CAs that client certificates must come from.
    let mut roots = RootCertStore::empty();
    for authority in &chain[1..] {
        // Our certificates have no intermediates, so the rest of the chain are CA certificates.
        roots.add(authority.clone()).map_err(CommandError::caused_by)?;
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    let verifier = match admission {
        Admission::TokenHolders => verifier.allow_unauthenticated(),
        Admission::JoinedOnly | Admission::Closed => verifier,
    };
    let verifier = verifier.build().map_err(CommandError::caused_by)?;
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(CommandError::caused_by)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(CommandError::caused_by)?;
    Ok(Arc::new(config))
}
