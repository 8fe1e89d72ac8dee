//! Why a certificate or its key cannot be used.

/// The error of one of the libraries that parse and verify certificates.
type Cause = Box<dyn std::error::Error + Send + Sync>;

/// The caller adds the file or the host that the certificate has come from.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error(transparent)]
    Unreadable(#[from] std::io::Error),
    #[error("not PEM: {error}")]
    NotPem { error: Cause },
    #[error("it contains no certificate")]
    NoCertificate,
    #[error("a damaged certificate: {error}")]
    Damaged { error: Cause },
    #[error("it was not issued by a trusted CA: {error}")]
    Untrusted { error: Cause },
    #[error("it is not valid for the name {name}")]
    WrongName { name: String },
    #[error("a CA certificate: {error}")]
    UnusableCa { error: String },
    #[error("its key: no unencrypted private key in PEM")]
    NoKey,
    #[error("certificate and key cannot be used together: {error}")]
    KeyMismatch { error: Cause },
    #[error("its certificate is missing")]
    CaWithoutCertificate,
    #[error("the key: {error}")]
    CaKey { error: rcgen::Error },
    #[error("the certificate: {error}")]
    CaCertificate { error: Cause },
    #[error("certificate and key do not match")]
    CaKeyMismatch,
    #[error("its common name is {found:?}, not {wanted:?}")]
    CommonName { found: String, wanted: String },
}
