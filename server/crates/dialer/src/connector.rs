//! A connector for gRPC clients with our TLS configuration, which tonic's own connector does not support.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tower_service::Service;

use crate::{Attempt, ConnectError};

/// Opens connections, with or without TLS.
#[derive(Clone)]
pub struct Connector {
    tls: Arc<dyn Fn() -> Option<Arc<ClientConfig>> + Send + Sync>,
    timeout: Duration,
    tcp_timeout: Duration,
}

/// A connection with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Connector {
    /// Uses TLS if `config` is set. `timeout` limits TCP and TLS; see [`Attempt::after_lookup`].
    #[must_use]
    pub fn new(config: Option<Arc<ClientConfig>>, timeout: Duration) -> Connector {
        Connector::reloading(move || config.clone(), timeout)
    }

    /// Like [`Connector::new`], but gets the configuration again for each connection.
    pub fn reloading(
        load: impl Fn() -> Option<Arc<ClientConfig>> + Send + Sync + 'static,
        timeout: Duration,
    ) -> Connector {
        Connector {
            tls: Arc::new(load),
            timeout,
            tcp_timeout: timeout,
        }
    }

    /// Gives TCP less time than TCP and TLS together.
    #[must_use]
    pub fn with_tcp_timeout(self, tcp_timeout: Duration) -> Connector {
        Connector { tcp_timeout, ..self }
    }

    async fn connect(self, uri: &Uri) -> Result<Box<dyn Stream>, ConnectError> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let tls = (self.tls)().map(|mut config| {
            Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".to_vec()];
            config
        });
        let default_port = if tls.is_some() { 443 } else { 80 };
        let attempt = Attempt::after_lookup(host, self.timeout).await?;
        let port = uri.port_u16().unwrap_or(default_port);
        let socket = attempt.limited_to(self.tcp_timeout).tcp(host, port).await?;
        Ok(match tls {
            Some(config) => Box::new(attempt.tls(config, host, socket).await?),
            None => Box::new(socket),
        })
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { Ok(TokioIo::new(connector.connect(&uri).await?)) })
    }
}
