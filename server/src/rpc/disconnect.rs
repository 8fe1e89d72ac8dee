//! Tells a call that its client may be gone.
//!
//! Most calls are dropped when their client disconnects. The others run in a [`scope`], so that the member does not
//! propose their writes long after the client has given up and written something else.

use tokio_util::sync::CancellationToken;

tokio::task_local! {
    static DISCONNECTED: CancellationToken;
}

/// Runs `call` for a client that may be gone once `disconnected` is cancelled.
pub(crate) fn scope<F: Future>(disconnected: CancellationToken, call: F) -> impl Future<Output = F::Output> {
    DISCONNECTED.scope(disconnected, call)
}

/// The token of the enclosing [`scope`].
pub(crate) fn current() -> Option<CancellationToken> {
    DISCONNECTED.try_with(CancellationToken::clone).ok()
}
