//! Reads certificates and keys in PEM, and explains invalid files.

use std::io;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// It cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        path: PathBuf,
        source: io::Error,
    },
    /// Its content is invalid.
    #[error("{}: {what}", path.display())]
    Content {
        path: PathBuf,
        /// What is wrong with it.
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

/// The certificates in a file, at least one.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let bytes = read(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match found {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(FileError::content(
            path,
            explained(path, &bytes, Wanted::Certificate),
        )),
    }
}

/// The first private key in a file.
pub fn key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let bytes = read(path)?;
    let is_encrypted = String::from_utf8_lossy(&bytes).contains(ENCRYPTED_HEADER);
    match PrivateKeyDer::from_pem_slice(&bytes) {
        Ok(key) if !is_encrypted => Ok(key),
        _ => Err(FileError::content(
            path,
            explained(path, &bytes, Wanted::Key),
        )),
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
enum Wanted {
    Certificate,
    Key,
}

/// Explains why the file does not contain the `expected` kind of PEM block.
fn explained(path: &Path, bytes: &[u8], wanted: Wanted) -> String {
    let text = String::from_utf8_lossy(bytes);
    let wanted_name = match wanted {
        Wanted::Certificate => "certificate",
        Wanted::Key => "private key",
    };
    let none = |why: &str| format!("no {wanted_name} in PEM: {why}");
    if text.trim().is_empty() {
        return none("the file is empty");
    }
    let begun: Vec<&str> = text.lines().filter_map(begun).collect();
    if begun.is_empty() {
        let option = match wanted {
            Wanted::Certificate => "x509",
            Wanted::Key => "pkey",
        };
        let path = path.display();
        return none(&format!(
            "no line begins with -----BEGIN; if it is in DER, convert it: openssl {option} -inform DER -in {path} \
             -out FILE"
        ));
    }
    let is_whole = |kind: &&str| text.contains(&format!("-----END {kind}-----"));
    if !begun.iter().all(is_whole) {
        return none("it is truncated: the END line is missing");
    }
    let is_encrypted = begun.contains(&"ENCRYPTED PRIVATE KEY") || text.contains(ENCRYPTED_HEADER);
    if wanted == Wanted::Key && is_encrypted {
        let path = path.display();
        return format!(
            "the key is encrypted, and a server cannot ask for its passphrase; decrypt it: openssl \
             pkey -in {path} -out FILE"
        );
    }
    let fits = |kind: &&&str| match wanted {
        Wanted::Certificate => **kind == "CERTIFICATE",
        Wanted::Key => kind.ends_with("PRIVATE KEY"),
    };
    match begun.iter().find(fits) {
        Some(kind) => none(&format!("its {kind} is damaged")),
        None => none(&format!("it contains {}", begun.join(", "))),
    }
}

/// The type of the PEM block that begins at this line.
fn begun(line: &str) -> Option<&str> {
    let kind = line.trim().strip_prefix("-----BEGIN ")?;
    kind.strip_suffix("-----")
}
