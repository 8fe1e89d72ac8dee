//! The TLS settings of a listener.

use std::path::PathBuf;

use rustls::SupportedCipherSuite;
use rustls::crypto::aws_lc_rs::cipher_suite as suites;

/// The certificate files and the requirements for clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// The server's certificate chain, in PEM.
    pub certificate: PathBuf,
    /// The private key of the server's certificate, in PEM.
    pub key: PathBuf,
    /// CA certificates that verify clients, in PEM. If set, client certificates are required.
    pub ca_file: Option<PathBuf>,
    /// Certificate revocation lists, in PEM or DER.
    pub crl_file: Option<PathBuf>,
    /// Whether the common name of a client certificate is used as a user name. If so, client certificates are required.
    /// Without `ca_file`, they are verified with the system CA store.
    pub client_auth: bool,
    /// A client certificate must contain one of these host names; empty allows any.
    pub allowed_hostnames: Vec<String>,
    /// A client certificate must have one of these common names; empty allows any.
    pub allowed_common_names: Vec<String>,
    /// The client certificate and key for outgoing connections. If `None`, the server's own certificate is used.
    pub client_key_pair: Option<(PathBuf, PathBuf)>,
    /// Allowed cipher suites for TLS 1.2; empty allows all.
    pub cipher_suites: Vec<String>,
    /// Disables TLS 1.2.
    pub only_1_3: bool,
    /// Disables TLS 1.3.
    pub only_1_2: bool,
}

/// The TLS 1.2 cipher suite with this Go or IANA name.
pub(crate) fn cipher_suite(name: &str) -> Option<SupportedCipherSuite> {
    Some(match name {
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256" => suites::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384" => suites::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256" => suites::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384" => suites::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" | "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256" => {
            suites::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256
        }
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" | "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256" => {
            suites::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
        }
        _ => return None,
    })
}
