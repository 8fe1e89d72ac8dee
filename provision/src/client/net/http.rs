//! One HTTP/1.1 request and its response, on a new connection. docs/decisions.md says why this is not reqwest.

use std::error::Error;
use std::fmt;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dialer::{Attempt, ConnectError, Stream};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::http::request;
use hyper::{HeaderMap, Method, Request, Response, header};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::time::timeout;
use url::Url;

use crate::command::runtime;
use crate::config::HttpUrl;

/// A server's address and its expected identity.
#[derive(Clone)]
pub(crate) struct HttpEndpoint {
    host: String,
    port: u16,
    /// The value of the `Host` header.
    authority: String,
    tls: Option<Arc<ClientConfig>>,
    /// Host and port of a proxy that connects to the server.
    proxy: Option<(String, u16)>,
    accept_timeout: Duration,
}

/// A request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HttpRequest<'a> {
    pub(crate) method: &'a Method,
    pub(crate) path: &'a str,
    /// Name and value of an extra header.
    pub(crate) header: Option<(&'a str, &'a str)>,
    /// The request body, which is JSON or empty.
    pub(crate) body: &'a str,
    /// Timeout for the whole exchange, from the end of name resolution to the last byte of the response.
    pub(crate) timeout: Duration,
    /// Size limit of the response body.
    pub(crate) bytes_max: usize,
}

/// A response.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
}

/// Why there is no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    /// No server accepted the connection.
    #[error("{0}")]
    Unreachable(std::io::Error),
    /// A server accepted the connection, but the exchange failed, so the server's identity is unknown.
    #[error("{why}")]
    Exchange {
        why: String,
        /// The TLS error, for example a rejected certificate.
        tls: Option<rustls::Error>,
    },
}

/// A connection with or without TLS.
pub(crate) type BoxedStream = Box<dyn Stream>;

impl fmt::Debug for HttpEndpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.authority)
    }
}

impl HttpResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

impl HttpError {
    fn exchange_failed(error: &(dyn Error + 'static)) -> HttpError {
        HttpError::Exchange {
            why: root_cause(error),
            tls: find_cause(error).cloned(),
        }
    }

    fn timed_out(limit: Duration) -> HttpError {
        HttpError::Exchange {
            why: format!("no complete response within {} s", limit.as_secs_f32()),
            tls: None,
        }
    }
}

impl HttpEndpoint {
    /// `host` is a name, or an address without brackets. With TLS, the certificate must be valid for it.
    pub(crate) fn new(host: &str, port: u16, authority: String, tls: Option<Arc<ClientConfig>>) -> HttpEndpoint {
        HttpEndpoint {
            host: host.to_owned(),
            port,
            authority,
            tls,
            proxy: None,
            accept_timeout: Duration::MAX,
        }
    }

    /// Gives the TCP connection less time than the whole exchange.
    pub(crate) fn with_accept_timeout(self, accept_timeout: Duration) -> HttpEndpoint {
        HttpEndpoint { accept_timeout, ..self }
    }

    /// Connects through an HTTP proxy.
    pub(crate) fn with_proxy(mut self, proxy: &Url) -> HttpEndpoint {
        let host = proxy.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        self.proxy = Some((host, proxy.port_or_known_default().unwrap_or(80)));
        self
    }

    /// The server at `url`.
    pub(crate) fn from_url(url: &HttpUrl, tls: Option<Arc<ClientConfig>>) -> HttpEndpoint {
        HttpEndpoint::new(&url.host().bare(), url.port(), url.authority(), tls)
    }

    /// Sends a request and reads the complete response.
    ///
    /// # Errors
    /// When there is no complete response in time; the error tells whether a server accepted the connection.
    pub(crate) fn execute(&self, outgoing: &HttpRequest<'_>) -> Result<HttpResponse, HttpError> {
        let runtime = runtime::current_thread().map_err(|error| HttpError::exchange_failed(&error))?;
        runtime.block_on(self.round_trip(outgoing))
    }

    async fn round_trip(&self, outgoing: &HttpRequest<'_>) -> Result<HttpResponse, HttpError> {
        let (attempt, socket) = self
            .connect_tcp(outgoing.timeout)
            .await
            .map_err(HttpError::Unreachable)?;
        let stream = self
            .tls_handshake(&attempt, socket)
            .await
            .map_err(|error| HttpError::Exchange {
                why: error.to_string(),
                tls: error.tls_error().cloned(),
            })?;
        let exchange = async {
            let mut request = self.request(outgoing.method, outgoing.path);
            if let Some((name, value)) = outgoing.header {
                request = request.header(name, value);
            }
            if !outgoing.body.is_empty() {
                request = request.header(header::CONTENT_TYPE, "application/json");
            }
            let response = send(stream, request, outgoing.body.to_owned().into());
            let (head, body) = response
                .await
                .map_err(|error| HttpError::exchange_failed(&*error))?
                .into_parts();
            let body = Limited::new(body, outgoing.bytes_max)
                .collect()
                .await
                .map_err(|error| HttpError::exchange_failed(&*error))?;
            Ok(HttpResponse {
                status: head.status.as_u16(),
                headers: head.headers,
                body: String::from_utf8_lossy(&body.to_bytes()).into_owned(),
            })
        };
        let result = timeout(attempt.remaining(), exchange).await;
        result.unwrap_or_else(|_| Err(HttpError::timed_out(outgoing.timeout)))
    }

    /// Connects, with a TLS handshake if configured.
    ///
    /// # Errors
    /// When the connection is not accepted, or the handshake fails.
    pub(crate) async fn connect(&self, limit: Duration) -> std::io::Result<BoxedStream> {
        let (attempt, socket) = self.connect_tcp(limit).await?;
        Ok(self.tls_handshake(&attempt, socket).await?)
    }

    async fn connect_tcp(&self, limit: Duration) -> std::io::Result<(Attempt, BoxedStream)> {
        let (host, port) = match &self.proxy {
            Some((host, port)) => (&**host, *port),
            None => (&*self.host, self.port),
        };
        let attempt = Attempt::after_lookup(host, limit).await?;
        let socket = attempt.limited_to(self.accept_timeout).tcp(host, port).await?;
        let stream = match &self.proxy {
            Some(_) => timeout(attempt.remaining(), self.tunnel(socket))
                .await
                .map_err(|_| std::io::Error::other("the proxy timed out"))??,
            None => Box::new(socket),
        };
        Ok((attempt, stream))
    }

    /// Opens a CONNECT tunnel to the server through the proxy.
    async fn tunnel(&self, proxy: TcpStream) -> std::io::Result<BoxedStream> {
        let failed = |why: String| std::io::Error::other(format!("the proxy {why}"));
        let broken = |error: hyper::Error| failed(format!("failed: {}", root_cause(&error)));
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(proxy))
            .await
            .map_err(broken)?;
        tokio::spawn(connection.with_upgrades());
        let server = if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        };
        let request = Request::builder()
            .method(Method::CONNECT)
            .uri(&server)
            .header(header::HOST, &server)
            .body(Full::<Bytes>::default())
            .map_err(std::io::Error::other)?;
        let response = sender.send_request(request).await.map_err(broken)?;
        if !response.status().is_success() {
            return Err(failed(format!("refuses {server}: {}", response.status())));
        }
        let tunnel = hyper::upgrade::on(response).await.map_err(broken)?;
        Ok(Box::new(TokioIo::new(tunnel)))
    }

    async fn tls_handshake(&self, attempt: &Attempt, socket: BoxedStream) -> Result<BoxedStream, ConnectError> {
        Ok(match &self.tls {
            Some(config) => Box::new(attempt.tls(config.clone(), &self.host, socket).await?),
            None => socket,
        })
    }

    /// Starts a request to this server.
    pub(crate) fn request(&self, method: &Method, path: &str) -> request::Builder {
        Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, &self.authority)
            .header(header::USER_AGENT, concat!("provision/", env!("CARGO_PKG_VERSION")))
    }
}

/// Sends one request and waits for the response headers.
pub(crate) async fn send(
    stream: BoxedStream,
    request: request::Builder,
    body: Bytes,
) -> Result<Response<Incoming>, Box<dyn Error + Send + Sync>> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // An error of the connection task also makes the request fail, so the task's result can be ignored.
    tokio::spawn(connection);
    Ok(sender.send_request(request.body(Full::new(body))?).await?)
}

/// Returns the message of the innermost error, because "connection refused" is more informative than "transport error".
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let chain = successors(Some(error), |error| error_source(*error));
    chain.last().unwrap_or(error).to_string()
}

/// The first error of this type in the chain of causes.
pub(super) fn find_cause<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    successors(Some(error), |error| error_source(*error)).find_map(|error| error.downcast_ref())
}

/// Returns the cause of `error`. `std::io::Error` needs special handling, because its `source` skips the error that it
/// wraps.
fn error_source<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    match error.downcast_ref::<std::io::Error>() {
        Some(outer) => outer.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    }
}
