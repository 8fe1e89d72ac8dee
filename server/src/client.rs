//! Client connections to a server with etcd's API.

use std::error::Error;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use dialer::{Attempt, ConnectError, Stage};
use http::header::HOST;
use http::{Request, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint};
use tower_service::Service;

use crate::config::{Address, DiscoveryTls, UrlTarget};
use crate::http::{Connection, DIVERGED, dial};
use crate::peer::client_config;

/// The ALPN protocol of gRPC.
const HTTP_2: &[u8] = b"h2";

/// Minimum keepalive interval, as in Go's clients: etcd closes connections that ping more often than every 5 s.
const KEEPALIVE_MIN: Duration = Duration::from_secs(10);

/// A diverged member answers `/health` from memory, with a few hundred bytes.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
const HEALTH_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Clone, Copy)]
pub struct ClientTimeouts {
    /// Timeout for connecting.
    pub connect: Duration,
    /// Idle time before a keepalive ping while a call is in flight.
    pub keepalive: Duration,
    /// How long a ping may stay unanswered.
    pub keepalive_timeout: Duration,
}

/// Why a connection has failed. Each variant has the error with all its causes.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("{0}")]
    Dns(String),
    /// The TLS handshake was rejected because of a certificate.
    #[error("{0}")]
    Certificate(String),
    #[error("{0}")]
    Other(String),
}

impl DialError {
    fn new(error: &(dyn Error + 'static)) -> DialError {
        let text = error_chain(error);
        let cause = std::iter::successors(Some(error), |&error| error.source())
            .find_map(|error| error.downcast_ref::<ConnectError>());
        match cause.map(|cause| (&cause.stage, cause.tls_error())) {
            Some((Stage::Dns(_), _)) => DialError::Dns(text),
            Some((_, Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented))) => {
                DialError::Certificate(text)
            }
            _ => DialError::Other(text),
        }
    }
}

/// A server and the TLS settings for it.
pub struct DialTarget {
    address: Address,
    tls: Option<Arc<ClientConfig>>,
}

impl DialTarget {
    /// The server at `endpoint`: a URL such as `https://host:port` or `unix:///path`, or `host:port`, which uses TLS if
    /// `tls` is set.
    ///
    /// # Errors
    /// An invalid endpoint, or certificate files that cannot be used.
    pub fn new(endpoint: &str, tls: Option<&DiscoveryTls>) -> Result<DialTarget, String> {
        let address = DialTarget::address(endpoint, tls.is_some())?;
        let tls = if address.is_secure() {
            let mut config = client_config(tls.unwrap_or(&DiscoveryTls::default()))?;
            config.alpn_protocols = vec![HTTP_2.to_vec()];
            Some(Arc::new(config))
        } else {
            None
        };
        Ok(DialTarget { address, tls })
    }

    /// Parses an endpoint. `is_tls` applies if it has no scheme.
    pub fn address(endpoint: &str, is_tls: bool) -> Result<Address, String> {
        let url = if endpoint.contains("://") || endpoint.starts_with("unix") {
            endpoint.to_owned()
        } else if is_tls {
            format!("https://{endpoint}")
        } else {
            format!("http://{endpoint}")
        };
        Address::parse_remote(&normalize_url(&url)).map_err(|error| error.to_string())
    }

    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    fn authority(&self) -> String {
        match self.address.target() {
            UrlTarget::Port(host, port) if host.contains(':') => format!("[{host}]:{port}"),
            UrlTarget::Port(host, port) => format!("{host}:{port}"),
            UrlTarget::File(_) => "localhost".to_owned(),
        }
    }

    /// Why the member does not serve, if it says over HTTP/1 that it has diverged. Such a member closes gRPC connections
    /// without a response.
    pub async fn divergence(mut self) -> Option<String> {
        if let Some(config) = &mut self.tls {
            Arc::make_mut(config).alpn_protocols.clear();
        }
        let request = Request::get("/health?serializable=true").header(HOST, self.authority());
        let request = request.body(Empty::<Bytes>::new()).ok()?;
        let mut connector = TargetConnector {
            target: self,
            timeout: HEALTH_TIMEOUT,
        };
        let exchange = async {
            let stream = connector.call(Uri::default()).await.ok()?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.ok()?;
            let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
            let body = sender.send_request(request).await.ok()?.into_body();
            Some(Limited::new(body, HEALTH_BYTES_MAX).collect().await.ok()?.to_bytes())
        };
        let body = tokio::time::timeout(HEALTH_TIMEOUT, exchange).await.ok()??;
        let health: serde_json::Value = serde_json::from_slice(&body).ok()?;
        Some(health["reason"].as_str()?.strip_prefix(DIVERGED)?.to_owned())
    }

    pub async fn connect(self, timeouts: ClientTimeouts) -> Result<Channel, DialError> {
        let host = self.authority();
        let url = |scheme| Uri::try_from(format!("{scheme}://{host}"));
        let origin = url(if self.tls.is_some() { "https" } else { "http" });
        // The connector handles TLS, so tonic gets an http URL.
        let url = url("http").map_err(|error| DialError::new(&error))?;
        let channel = Endpoint::from(url)
            .origin(origin.map_err(|error| DialError::new(&error))?)
            .http2_keep_alive_interval(timeouts.keepalive.max(KEEPALIVE_MIN))
            .keep_alive_timeout(timeouts.keepalive_timeout);
        let connector = TargetConnector {
            target: self,
            timeout: timeouts.connect,
        };
        let connected = channel.connect_with_connector(connector).await;
        connected.map_err(|error| DialError::new(&error))
    }
}

/// Normalizes a URL as etcd's clients do: it may end in a slash and lack a port.
fn normalize_url(url: &str) -> String {
    let parsed: Option<Uri> = url.parse().ok().filter(|_| url.starts_with("http"));
    let parts = parsed
        .as_ref()
        .and_then(|url| Some((url.scheme_str()?, url.host()?, url.port_u16())));
    match parts {
        Some((scheme, host, port)) => {
            let port = port.unwrap_or(if scheme == "https" { 443 } else { 80 });
            format!("{scheme}://{host}:{port}")
        }
        None => url.to_owned(),
    }
}

/// The text of an error with all its causes. The causes are included because a connection error alone has few details.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        // Some wrappers have the text of their cause.
        let part = error.to_string();
        if !text.ends_with(&part) {
            text.push_str(&format!(": {part}"));
        }
        cause = error.source();
    }
    text
}

type Stream = TokioIo<Either<Connection, TlsStream<Connection>>>;

struct TargetConnector {
    target: DialTarget,
    timeout: Duration,
}

impl Service<Uri> for TargetConnector {
    type Response = Stream;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (address, tls) = (self.target.address.clone(), self.target.tls.clone());
        let attempt = Attempt::new(self.timeout);
        Box::pin(async move {
            let stream = dial(&attempt, address.target()).await?;
            Ok(TokioIo::new(match tls {
                Some(config) => Either::Right(attempt.tls(config, address.host(), stream).await?),
                None => Either::Left(stream),
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_parsed_like_etcd_clients() {
        let check = |endpoint: &str, tls: Option<&DiscoveryTls>, expected: &str| {
            let target = DialTarget::new(endpoint, tls).expect(endpoint);
            assert_eq!(target.address.as_str(), expected);
            assert_eq!(target.tls.is_some(), target.address.is_secure());
        };
        let any = DiscoveryTls {
            skip_verify: true,
            ..DiscoveryTls::default()
        };
        check("a:1", None, "http://a:1");
        check("a:1", Some(&any), "https://a:1");
        check("http://a:1/", Some(&any), "http://a:1");
        check("http://a", None, "http://a:80");
        check("https://[::1]", Some(&any), "https://[::1]:443");
        check("unix:///run/a", None, "unix:///run/a");
        check("unixs://a:1", Some(&any), "unixs://a:1");
        assert!(DialTarget::new("ftp://a:1", None).is_err());
        assert!(DialTarget::new("a b", None).is_err());
    }
}
