//! HTTP/1 clients that close their sending side after the request, as `nc -N` and socat do.
//!
//! The server cannot distinguish these clients from clients that have disconnected. hyper can only be configured to
//! cancel all requests at EOF, or none. But a health probe needs its response, while a watch or a waiting lock must end
//! when its client is gone. So each request's handler decides, and the EOF is hidden from hyper if the request should
//! complete.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use http::Request;
use tokio_util::sync::CancellationToken;

/// How long a request may take after the client has closed its sending side. The timeout ends requests whose client has
/// in fact disconnected.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of one connection.
#[derive(Clone, Default)]
pub(crate) struct HalfClose(Arc<State>);

#[derive(Default)]
struct State {
    is_allowed: AtomicBool,
    eof_seen: CancellationToken,
}

impl HalfClose {
    /// Lets `request` complete after the end of input. The handler must call this before it returns its future, because
    /// hyper reads from the socket again before it polls the future.
    pub(crate) fn allow<B>(request: &Request<B>) {
        if let Some(HalfClose(state)) = request.extensions().get() {
            state.is_allowed.store(true, Ordering::Relaxed);
        }
    }

    /// A token that is cancelled when the end of input is hidden from `request`.
    pub(super) fn eof_token<B>(request: &Request<B>) -> CancellationToken {
        let connection = request.extensions().get::<HalfClose>();
        connection
            .map(|HalfClose(state)| state.eof_seen.clone())
            .unwrap_or_default()
    }

    /// Prepares for the next request. The end of input cancels that request unless its handler calls
    /// [`HalfClose::allow`].
    pub(super) fn start_request<B>(&self, request: &mut Request<B>) {
        self.0.is_allowed.store(false, Ordering::Relaxed);
        request.extensions_mut().insert(self.clone());
    }

    /// Maps the result of a read of `bytes` bytes to the result that hyper sees.
    pub(super) fn filter_read(&self, read: io::Result<()>, bytes: usize) -> Poll<io::Result<()>> {
        let is_end = match &read {
            Ok(()) => bytes == 0,
            // A TLS client that closes without a close_notify causes this error, which also counts as the end of input.
            Err(error) => error.kind() == ErrorKind::UnexpectedEof,
        };
        if is_end && self.0.is_allowed.load(Ordering::Relaxed) {
            self.0.eof_seen.cancel();
            return Poll::Pending;
        }
        Poll::Ready(read)
    }

    /// Waits until an EOF has been hidden from hyper. The caller must then close the connection after the response.
    pub(super) async fn wait_for_eof(&self) {
        self.0.eof_seen.cancelled().await;
    }
}
