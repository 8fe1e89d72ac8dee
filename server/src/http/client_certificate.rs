//! The identity in a client certificate.

use std::cell::RefCell;

/// A client certificate that was verified with the trusted CAs. It is attached to each request on the connection as a
/// request extension.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClientCertificate {
    /// The common name of the subject, used as the user name.
    pub common_name: String,
}

tokio::task_local! {
    /// rustls does not return a certificate that its verifier has rejected.
    static CLAIMED_NAME: RefCell<String>;
}

/// Runs a handshake, and also returns the common name of a certificate that it has rejected.
pub(super) async fn with_claimed_name<T>(handshake: impl Future<Output = T>) -> (T, String) {
    let with_name = async { (handshake.await, CLAIMED_NAME.with(RefCell::take)) };
    CLAIMED_NAME.scope(RefCell::default(), with_name).await
}

pub(super) fn note_claimed_name(name: &str) {
    // Only the listeners ask for it.
    let _ = CLAIMED_NAME.try_with(|claimed| claimed.replace(name.to_owned()));
}
