//! Reads certificates and keys in PEM, and explains invalid files.

use std::io;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// The content of the file is invalid.
    #[error("{}: {what}", path.display())]
    Content {
        path: PathBuf,
        /// What is wrong with the content.
        what: String,
    },
    /// Certificate and key do not match.
    #[error(
        "{} and {} cannot be used together: the key does not match the certificate",
        certificate.display(),
        key.display()
    )]
    Mismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
}

impl FileError {
    /// An error about the content of the file at `path`.
    pub fn content(path: &Path, what: impl Into<String>) -> FileError {
        FileError::Content {
            path: path.to_owned(),
            what: what.into(),
        }
    }
}

/// Reads the certificates in a file. Fails if the file has none.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let bytes = read(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match found {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(invalid_pem(path, &bytes, PemKind::Certificate)),
    }
}

/// The first private key in a file.
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let bytes = read(path)?;
    let is_encrypted = String::from_utf8_lossy(&bytes).contains(ENCRYPTED_HEADER);
    match PrivateKeyDer::from_pem_slice(&bytes) {
        Ok(key) if !is_encrypted => Ok(key),
        _ => Err(invalid_pem(path, &bytes, PemKind::Key)),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    std::fs::read(path).map_err(|source| FileError::Read {
        path: path.to_owned(),
        source,
    })
}

/// The header of an encrypted key in the traditional format.
const ENCRYPTED_HEADER: &str = "Proc-Type: 4,ENCRYPTED";

#[derive(Clone, Copy, PartialEq, Eq)]
enum PemKind {
    Certificate,
    Key,
}

fn invalid_pem(path: &Path, bytes: &[u8], expected: PemKind) -> FileError {
    FileError::content(path, explain_invalid_pem(path, bytes, expected))
}

/// Explains why the file does not contain the `expected` kind of PEM block.
fn explain_invalid_pem(path: &Path, bytes: &[u8], expected: PemKind) -> String {
    let text = String::from_utf8_lossy(bytes);
    let (expected_name, option) = match expected {
        PemKind::Certificate => ("certificate", "x509"),
        PemKind::Key => ("private key", "pkey"),
    };
    let none = |why: &str| format!("no {expected_name} in PEM: {why}");
    if text.trim().is_empty() {
        return none("the file is empty");
    }
    let labels: Vec<&str> = text.lines().filter_map(begin_label).collect();
    if labels.is_empty() {
        let path = path.display();
        return none(&format!(
            "no line begins with -----BEGIN; if it is in DER, convert it: openssl {option} -inform DER -in {path} \
             -out FILE"
        ));
    }
    let is_complete = |kind: &&str| text.contains(&format!("-----END {kind}-----"));
    if !labels.iter().all(is_complete) {
        return none("it is truncated: the END line is missing");
    }
    let is_encrypted = labels.contains(&"ENCRYPTED PRIVATE KEY") || text.contains(ENCRYPTED_HEADER);
    if expected == PemKind::Key && is_encrypted {
        let path = path.display();
        return format!(
            "the key is encrypted, and a server cannot ask for its passphrase; decrypt it: openssl \
             pkey -in {path} -out FILE"
        );
    }
    let fits = |kind: &&&str| match expected {
        PemKind::Certificate => **kind == "CERTIFICATE",
        PemKind::Key => kind.ends_with("PRIVATE KEY"),
    };
    match labels.iter().find(fits) {
        Some(kind) => none(&format!("its {kind} is damaged")),
        None => none(&format!("it contains {}", labels.join(", "))),
    }
}

/// The type of the PEM block that begins at this line.
fn begin_label(line: &str) -> Option<&str> {
    let kind = line.trim().strip_prefix("-----BEGIN ")?;
    kind.strip_suffix("-----")
}
