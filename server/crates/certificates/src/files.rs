//! Reads certificates and keys in PEM, and explains invalid files.

use std::io;
use std::path::{Path, PathBuf};

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::pem::{Block, Pem};

const CERTIFICATE: &str = "CERTIFICATE";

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

/// Reads the certificates in a file, and skips damaged blocks. Fails if the file has no certificate.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    read_blocks(path, |block| block.label == CERTIFICATE)
}

/// Like [`read_certificates`], for a file of CAs, in which etcd accepts a certificate under any label.
pub(crate) fn read_authorities(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    read_blocks(path, |block| {
        block.label == CERTIFICATE || x509_parser::parse_x509_certificate(&block.der).is_ok()
    })
}

fn read_blocks(path: &Path, is_certificate: fn(&Block) -> bool) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let bytes = read(path)?;
    let blocks = Pem::parse(&bytes).blocks.into_iter().filter(is_certificate);
    let certificates: Vec<_> = blocks.map(|block| CertificateDer::from(block.der)).collect();
    if certificates.is_empty() {
        return Err(invalid_pem(path, &bytes, PemKind::Certificate));
    }
    Ok(certificates)
}

/// The number of PEM blocks in a file that are skipped because they are damaged; 0 if the file cannot be read.
#[must_use]
pub fn count_damaged_blocks(path: &Path) -> usize {
    read(path).map_or(0, |bytes| Pem::parse(&bytes).damaged)
}

/// The first private key in a file.
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let bytes = read(path)?;
    parse_private_key(&bytes).ok_or_else(|| invalid_pem(path, &bytes, PemKind::Key))
}

/// The first private key in `pem`. As in Go, the content decides between PKCS #1, PKCS #8 and SEC 1, whatever the label
/// says.
#[must_use]
pub fn parse_private_key(pem: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let mut blocks = Pem::parse(pem).blocks.into_iter();
    let key = blocks.find(|block| block.label == "PRIVATE KEY" || block.label.ends_with(" PRIVATE KEY"))?;
    PrivateKeyDer::try_from(key.der).ok()
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, FileError> {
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
        PemKind::Certificate => **kind == CERTIFICATE,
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
