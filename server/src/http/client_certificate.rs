//! The identity in a client certificate.

/// A client certificate that was verified with the trusted CAs. It is attached to each request on the connection as a
/// request extension.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClientCertificate {
    /// The common name of the subject, used as the user name.
    pub common_name: String,
}
