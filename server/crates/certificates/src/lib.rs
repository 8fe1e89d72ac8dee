//! TLS certificates with etcd's rules: reads them from files with clear errors, presents them to peers, and verifies
//! peers' certificates. The server uses this crate for client and peer connections, and the provisioner for its
//! connections to client and peer URLs.

mod der;
mod error_text;
mod fields;
mod files;
mod key_pair;
mod leaf;
mod names;
mod pem;
mod properties;
mod revocation;
mod rewrite;
mod trust_store;
mod verifier;

use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::crypto::{CryptoProvider, aws_lc_rs};

pub use error_text::{describe_expiry, describe_handshake_error};
pub use files::{FileError, count_damaged_blocks, parse_private_key, read_certificates, read_private_key};
pub use key_pair::{KeyPairError, certified_key, load_key_pair};
pub use leaf::{LeafCertificate, NotACertificate};
pub use revocation::RevokedSerials;
pub use trust_store::TrustStore;
pub use verifier::{CertUsage, CertVerifier};

/// The TLS configuration of a client with this verifier of the server and, if set, a client certificate and its key.
pub fn client_config(
    verifier: impl Into<CertVerifier>,
    client_identity: Option<(&Path, &Path)>,
) -> Result<Arc<ClientConfig>, FileError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports all default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier.into()));
    Ok(Arc::new(match client_identity {
        Some((certificate, key)) => builder.with_client_cert_resolver(load_key_pair(certificate, key)?),
        None => builder.with_no_client_auth(),
    }))
}

/// The cryptography provider for TLS. It supports two features that etcd deployments use: P-521 keys, which etcd
/// generates itself, and post-quantum key exchange, which etcd offers since 3.7.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}
