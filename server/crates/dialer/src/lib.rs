//! Opens the outgoing connections of the server, its tools and the provisioner, and chooses the host's own address.
//!
//! A connection has up to three stages: the DNS lookup, TCP and TLS. An [`Attempt`] runs them under one timeout, and
//! its error names the stage that has failed.

mod addresses;
mod connector;
mod error;
mod primary_address;
mod resolver;

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use connector::{Connector, Stream};
pub use error::{ConnectError, Stage};
pub use primary_address::{fixed_addresses, has_default_route, primary_address};
pub use resolver::lookup;

/// How long [`Attempt::after_lookup`] waits. By default, each of up to three nameservers gets five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// One attempt to connect.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    started: Instant,
    timeout: Duration,
    local_address: Option<IpAddr>,
}

impl Attempt {
    /// Starts an attempt whose stages may together take `timeout`. A lookup continues after that, for the next attempt.
    #[must_use]
    pub fn new(timeout: Duration) -> Attempt {
        Attempt {
            started: Instant::now(),
            timeout,
            local_address: None,
        }
    }

    /// Starts an attempt once `host` is resolved. It is for callers that try only once, and so would never connect
    /// while the first nameserver is down.
    pub async fn after_lookup(host: &str, timeout: Duration) -> Result<Attempt, ConnectError> {
        Attempt::new(LOOKUP_TIMEOUT).resolve(host, 0).await?;
        Ok(Attempt::new(timeout))
    }

    /// Sets the source address of TCP connections.
    #[must_use]
    pub fn with_local_address(self, local_address: Option<IpAddr>) -> Attempt {
        Attempt { local_address, ..self }
    }

    /// The same attempt, for a stage that must end within `timeout` of its start.
    #[must_use]
    pub fn limited_to(self, timeout: Duration) -> Attempt {
        Attempt {
            timeout: self.timeout.min(timeout),
            ..self
        }
    }

    /// The time until the attempt times out.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(self.started.elapsed())
    }

    /// Connects to the first address of `host` that accepts, and sets `TCP_NODELAY`. `host` is a name, or an IP address
    /// without brackets.
    pub async fn tcp(&self, host: &str, port: u16) -> Result<TcpStream, ConnectError> {
        let addresses = self.resolve(host, port).await?;
        let connected = addresses::connect_to_any(&addresses, self.local_address);
        self.run(Stage::Tcp(addresses.clone()), connected).await
    }

    /// Connects to a Unix socket.
    pub async fn unix(&self, path: &Path) -> Result<UnixStream, ConnectError> {
        self.run(Stage::Unix(path.to_owned()), UnixStream::connect(path)).await
    }

    /// Runs the TLS handshake with a server whose certificate must be valid for `name`.
    pub async fn tls<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        config: Arc<ClientConfig>,
        name: &str,
        stream: S,
    ) -> Result<TlsStream<S>, ConnectError> {
        let handshake = async {
            let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
            TlsConnector::from(config).connect(name, stream).await
        };
        self.run(Stage::Tls, Box::pin(handshake)).await
    }

    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, ConnectError> {
        self.run(Stage::Dns(host.to_owned()), lookup(host, port)).await
    }

    async fn run<T>(&self, stage: Stage, work: impl Future<Output = io::Result<T>>) -> Result<T, ConnectError> {
        let cause = match tokio::time::timeout(self.remaining(), work).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(error)) => error,
            Err(_) => io::Error::new(ErrorKind::TimedOut, format!("timed out after {:?}", self.timeout)),
        };
        Err(ConnectError { stage, cause })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn errors_name_the_stage() {
        let attempt = Attempt::new(Duration::from_secs(60));
        // The name is rejected without a query.
        let error = attempt.tcp("a\0b", 1).await.unwrap_err().to_string();
        assert!(error.starts_with("DNS lookup of a\0b failed: "), "{error}");

        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = socket.local_addr().unwrap().port();
        let error = attempt.tcp("127.0.0.1", port).await.unwrap_err().to_string();
        let expected = format!("TCP connection to 127.0.0.1:{port} failed: Connection refused");
        assert!(error.starts_with(&expected), "{error}");

        let _silent = socket.listen(1).unwrap();
        let stream = attempt.tcp("localhost", port).await.unwrap();
        let config = ClientConfig::builder_with_provider(certificates::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let attempt = Attempt::new(Duration::from_millis(10));
        let error = attempt.tls(config.into(), "localhost", stream).await.unwrap_err();
        assert_eq!(error.to_string(), "TLS handshake failed: timed out after 10ms");
    }
}
