//! Connections with TLS to a member at a Unix socket.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};

use dialer::{Attempt, ConnectError, Stream};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Endpoint, Uri};

use super::{CONNECT_TIMEOUT, MemberClient, MemberError};
use crate::client::TlsFiles;

/// The name for which the member's certificate must be valid.
pub(crate) const SERVER_NAME: &str = "localhost";

struct SocketConnector {
    path: PathBuf,
    config: Arc<ClientConfig>,
}

impl Service<Uri> for SocketConnector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = ConnectError;
    type Future = BoxFuture<Self::Response, ConnectError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (path, config) = (self.path.clone(), self.config.clone());
        Box::pin(async move {
            let attempt = Attempt::new(CONNECT_TIMEOUT);
            let socket = attempt.unix(&path).await?;
            let stream: Box<dyn Stream> = Box::new(attempt.tls(config, SERVER_NAME, socket).await?);
            Ok(TokioIo::new(stream))
        })
    }
}

impl MemberClient {
    /// # Errors
    /// When the member does not respond.
    pub(crate) fn connect_to_socket(path: &Path, tls: &TlsFiles) -> Result<MemberClient, MemberError> {
        let mut config = tls.client_config()?;
        Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".to_vec()];
        let connector = SocketConnector {
            path: path.to_owned(),
            config,
        };
        let connect = async |endpoint: Endpoint| endpoint.connect_with_connector(connector).await;
        MemberClient::open(format!("unix://{}", path.display()), None, connect)
    }
}
