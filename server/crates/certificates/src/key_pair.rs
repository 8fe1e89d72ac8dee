//! Loads a certificate chain with its key.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use webpki::EndEntityCert;

use crate::files::{FileError, read_certificates, read_private_key};
use crate::leaf::LeafCertificate;
use crate::provider;

/// Maximum number of attempts to read the certificate and key files. Reading is retried because, while the files are
/// being replaced, one may be old and the other new.
const READ_ATTEMPTS_MAX: usize = 3;

/// Loads a certificate chain and the key of its first certificate, for a server or client.
///
/// # Errors
/// If a file is invalid, or the key does not match the certificate.
pub fn load_key_pair(certificate: &Path, key: &Path) -> Result<Arc<SingleCertAndKey>, FileError> {
    let mut read = read_pair(certificate, key);
    for _ in 1..READ_ATTEMPTS_MAX {
        if !matches!(read, Err(FileError::Mismatch { .. })) {
            break;
        }
        read = read_pair(certificate, key);
    }
    Ok(Arc::new(SingleCertAndKey::from(read?)))
}

fn read_pair(certificate: &Path, key_path: &Path) -> Result<CertifiedKey, FileError> {
    let chain = read_certificates(certificate)?;
    certified_key(chain, read_private_key(key_path)?).map_err(|error| match error {
        KeyPairError::Certificate(why) => FileError::content(certificate, why),
        KeyPairError::Key(why) => FileError::content(key_path, why),
        KeyPairError::Mismatch => FileError::Mismatch {
            certificate: certificate.to_owned(),
            key: key_path.to_owned(),
        },
    })
}

/// Why a certificate and a key cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyPairError {
    /// The certificate is invalid.
    #[error("invalid certificate: {0}")]
    Certificate(String),
    /// The key is invalid.
    #[error("invalid key: {0}")]
    Key(String),
    /// The key does not match the certificate.
    #[error("the key does not match the certificate")]
    Mismatch,
}

/// Combines a certificate chain with the key of its first certificate.
///
/// # Errors
/// If the certificate or the key is invalid, or they do not match.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, KeyPairError> {
    let certificate = |error: &dyn Display| KeyPairError::Certificate(error.to_string());
    let first = chain.first().ok_or_else(|| certificate(&"the chain is empty"))?;
    let leaf = LeafCertificate::parse(first).map_err(|error| certificate(&error))?;
    let parsed = EndEntityCert::try_from(leaf.certificate()).map_err(|error| certificate(&error))?;
    let signing = provider().key_provider.load_private_key(key).map_err(|error| {
        let kinds = "RSA keys of 2048 bits or more, P-256, P-384, P-521 and Ed25519 are supported";
        KeyPairError::Key(format!("{error}; {kinds}"))
    })?;
    // A key that does not expose its public part is accepted.
    let own = signing.public_key();
    if own.is_none_or(|own| own == parsed.subject_public_key_info()) {
        Ok(CertifiedKey::new(chain, signing))
    } else {
        Err(KeyPairError::Mismatch)
    }
}
