//! Connections to other members, over TCP or TLS.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use certificates::CertVerifier;
use dialer::{Attempt, ConnectError, Stage};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::TcpUserTimeout;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

use super::BoxBody;
use super::url_health::UrlHealth;
use crate::config::{DiscoveryTls, ListenTls, PeerUrl};
use crate::http::{Connection, dial, load_trusted_cas, reregister, set_nodelay_and_keepalive};

/// Idle time before the first TCP keepalive probe, and the interval between probes.
pub(super) const KEEPALIVE_SECONDS: u32 = 15;
/// A connection is closed if the peer acknowledges no data, or its receive window stays closed, for this many
/// milliseconds. The timeout is longer than a busy disk can block the receiver of a snapshot.
pub(super) const TCP_USER_TIMEOUT_MS: u32 = 120_000;
/// Size of the buffer below TLS. Without it, rustls makes a system call for every 4 KiB.
const TLS_READ_BYTES: usize = 64 << 10;

/// Connects to other members. The certificates are reloaded for each connection, because connecting is rare and a
/// renewed certificate must take effect immediately.
#[derive(Clone)]
pub(crate) struct Dialer {
    tls: Option<ListenTls>,
    local_address: Option<IpAddr>,
    timeout: Duration,
    tcp_user_timeout_ms: u32,
    /// Shared by all clones.
    pub(super) urls: Arc<UrlHealth>,
}

impl Dialer {
    /// Creates a dialer that uses the settings `tls` for https URLs. `timeout` limits each connection attempt.
    pub(crate) fn new(tls: Option<ListenTls>, timeout: Duration) -> Dialer {
        Dialer {
            tls,
            local_address: None,
            timeout,
            tcp_user_timeout_ms: TCP_USER_TIMEOUT_MS,
            urls: Arc::default(),
        }
    }

    /// Sets the local address to connect from. The other member may check this address against the certificate.
    pub(crate) fn with_local_address(self, local_address: Option<IpAddr>) -> Dialer {
        Dialer { local_address, ..self }
    }

    /// For small requests, which the peer's kernel acknowledges at once. If it does not within the dial timeout, the
    /// connection fails: a firewall has forgotten it, or the peer has moved.
    pub(super) fn for_small_requests(self) -> Dialer {
        let timeout = u32::try_from(self.timeout.as_millis()).unwrap_or(u32::MAX);
        Dialer {
            tcp_user_timeout_ms: timeout.min(TCP_USER_TIMEOUT_MS),
            ..self
        }
    }

    /// Connects to the member at `url`. The connection is closed when the returned value is dropped.
    pub(crate) async fn connect(&self, url: &str) -> Result<SendRequest<BoxBody>, DialError> {
        self.connect_on(&Handle::current(), url).await
    }

    /// Like [`Dialer::connect`]. After the handshake, the connection runs on `runtime`.
    pub(crate) async fn connect_on(&self, runtime: &Handle, url: &str) -> Result<SendRequest<BoxBody>, DialError> {
        let url = PeerUrl::to_advertise(url).map_err(|error| error.to_string())?;
        let attempt = Attempt::new(self.timeout).with_local_address(self.local_address);
        let mut stream = dial(&attempt, url.target()).await?;
        if let Connection::Left(stream) = &stream {
            set_socket_options(stream, self.tcp_user_timeout_ms).map_err(|error| error.to_string())?;
        }
        if !url.is_secure() {
            reregister(&mut stream, runtime).map_err(|error| error.to_string())?;
            return Ok(http1_handshake(stream, runtime).await?);
        }
        let config = peer_client_config(self.tls.as_ref())?;
        let stream = BufReader::with_capacity(TLS_READ_BYTES, stream);
        let mut stream = attempt.tls(config, url.host(), stream).await?;
        reregister(stream.get_mut().0.get_mut(), runtime).map_err(|error| error.to_string())?;
        Ok(http1_handshake(stream, runtime).await?)
    }
}

/// Enables `TCP_NODELAY`, and sets the options that detect a dead host even while this member is only waiting for a
/// response.
pub(super) fn set_socket_options(stream: &TcpStream, user_timeout_ms: u32) -> io::Result<()> {
    set_nodelay_and_keepalive(stream, KEEPALIVE_SECONDS)?;
    setsockopt(stream, TcpUserTimeout, &user_timeout_ms)?;
    Ok(())
}

/// Why a connection failed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct DialError {
    message: String,
    pub(crate) reason: DialFailure,
    /// Whether an immediate retry would fail in the same way.
    pub(crate) is_permanent: bool,
}

/// The kind of a connection failure, which determines the backoff before the next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DialFailure {
    /// The host refused the connection: no server is listening.
    Refused,
    /// One member rejects the other. Only an operator can fix the cause.
    Rejected,
    /// A temporary failure.
    Other,
}

impl From<ConnectError> for DialError {
    fn from(error: ConnectError) -> DialError {
        let reason = match (&error.stage, error.cause.kind()) {
            // A server removes the file of its Unix socket when it stops, so a missing file counts as a refused
            // connection.
            (_, ErrorKind::ConnectionRefused) | (Stage::Unix(_), ErrorKind::NotFound) => DialFailure::Refused,
            (Stage::Tls, kind) if kind != ErrorKind::TimedOut => DialFailure::Rejected,
            _ => DialFailure::Other,
        };
        DialError {
            message: error.to_string(),
            reason,
            // A handshake also fails when the other member stops in the middle of it.
            is_permanent: error.tls_error().is_some(),
        }
    }
}

impl DialError {
    /// An error because one side rejects the other.
    pub(super) fn rejected(message: String) -> DialError {
        DialError {
            reason: DialFailure::Rejected,
            ..DialError::permanent(message)
        }
    }

    /// An error that a retry does not fix.
    pub(super) fn permanent(message: String) -> DialError {
        DialError {
            is_permanent: true,
            ..DialError::from(message)
        }
    }
}

fn is_tls_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|it| it.is::<rustls::Error>())
}

/// Converts the error of a failed request. A TLS error among the causes counts as a rejection: in TLS 1.3, a client
/// only learns from its first request that the server rejects its certificate.
impl From<hyper::Error> for DialError {
    fn from(error: hyper::Error) -> DialError {
        let mut cause = error.source();
        while let Some(inner) = cause {
            let io = inner.downcast_ref::<io::Error>();
            if let Some(io) = io.filter(|io| is_tls_error(io)) {
                return DialError::rejected(certificates::describe_handshake_error(io));
            }
            cause = inner.source();
        }
        DialError::from(match error.source() {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        })
    }
}

impl From<String> for DialError {
    fn from(message: String) -> DialError {
        DialError {
            message,
            reason: DialFailure::Other,
            is_permanent: false,
        }
    }
}

async fn http1_handshake<S>(stream: S, runtime: &Handle) -> Result<SendRequest<BoxBody>, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) = handshake(TokioIo::new(stream))
        .await
        .map_err(|error| error.to_string())?;
    runtime.spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a connection to another member failed");
        }
    });
    Ok(sender)
}

/// The `Host` header of requests to `url`; `localhost` for a Unix socket.
pub(super) fn authority(url: &str) -> &str {
    let authority = url.split_once("://").map_or(url, |(_, host)| host);
    if authority.contains('/') {
        "localhost"
    } else {
        authority
    }
}

/// The TLS configuration for connections to other members.
fn peer_client_config(tls: Option<&ListenTls>) -> Result<Arc<ClientConfig>, String> {
    let tls = match tls {
        None => DiscoveryTls::default(),
        // Self-signed certificates cannot be verified; etcd does not check them, either.
        Some(ListenTls::SelfSigned(_)) => DiscoveryTls {
            skip_verify: true,
            ..DiscoveryTls::default()
        },
        Some(ListenTls::Files(settings)) => {
            let own = (settings.certificate.clone(), settings.key.clone());
            DiscoveryTls {
                ca_file: settings.ca_file.clone(),
                key_pair: Some(settings.client_key_pair.clone().unwrap_or(own)),
                skip_verify: false,
            }
        }
    };
    client_config(&tls).map(Arc::new)
}

/// The TLS configuration of a client.
pub(crate) fn client_config(tls: &DiscoveryTls) -> Result<ClientConfig, String> {
    let provider = certificates::provider();
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous();
    let builder = if tls.skip_verify {
        builder.with_custom_certificate_verifier(Arc::new(NoVerification(provider)))
    } else {
        let authorities = load_trusted_cas(tls.ca_file.as_deref()).map_err(|error| error.to_string())?;
        builder.with_custom_certificate_verifier(Arc::new(CertVerifier::new(authorities)))
    };
    let Some((certificate, key)) = &tls.key_pair else {
        return Ok(builder.with_no_client_auth());
    };
    let pair = certificates::load_key_pair(certificate, key).map_err(|error| error.to_string())?;
    Ok(builder.with_client_cert_resolver(pair))
}

/// A verifier that accepts every certificate. Anyone can create a certificate, so verifying that the server has the
/// matching key would prove nothing.
#[derive(Debug)]
struct NoVerification(Arc<CryptoProvider>);

impl ServerCertVerifier for NoVerification {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
