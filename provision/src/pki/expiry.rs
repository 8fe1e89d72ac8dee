//! Finds out when the certificates in a file expire.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use x509_parser::pem::Pem;

use crate::pki::CertificateError;

/// The size limit for a certificate file. A bundle of all public CAs is about 250 KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The validity of the certificate that expires first, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Validity {
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    /// Whether it is a CA certificate.
    pub(crate) is_authority: bool,
}

/// Returns the validity of the certificate that expires first in a PEM file. Blocks other than certificates are
/// ignored.
///
/// # Errors
/// When the file contains no certificate, or a damaged certificate.
pub(crate) fn first_to_expire(path: &Path) -> Result<Validity, CertificateError> {
    let mut bytes = Vec::new();
    File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))?;
    let mut first: Option<Validity> = None;
    for block in Pem::iter_from_buffer(&bytes) {
        let block = block.map_err(|error| CertificateError::NotPem { error: error.into() })?;
        if block.label != "CERTIFICATE" {
            continue;
        }
        let certificate = block
            .parse_x509()
            .map_err(|error| CertificateError::Damaged { error: error.into() })?;
        let validity = certificate.validity();
        let found = Validity {
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
            is_authority: certificate.is_ca(),
        };
        if first.is_none_or(|first| found.not_after < first.not_after) {
            first = Some(found);
        }
    }
    first.ok_or(CertificateError::NoCertificate)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A PEM certificate that is valid from 2020 until the first of January of `year`.
    pub(crate) fn certificate(year: i32, is_authority: bool) -> String {
        let mut params = rcgen::CertificateParams::new(vec!["n1".to_owned()]).expect("a name");
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        if is_authority {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        }
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        params.self_signed(&key).expect("a certificate").pem()
    }

    #[test]
    fn bundle_reports_earliest_expiry_and_skips_keys() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("bundle.pem");
        let key = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
        let bundle = [
            certificate(2030, true),
            key.to_owned(),
            certificate(2028, false),
            certificate(2029, true),
        ];
        std::fs::write(&path, bundle.concat()).expect("bundle");
        let expected = Validity {
            not_before: 1_577_836_800,
            not_after: 1_830_297_600,
            is_authority: false,
        };
        assert_eq!(first_to_expire(&path).expect("certificates"), expected);
    }

    #[test]
    fn invalid_certificate_files_give_clear_errors() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("x.pem");
        let missing = first_to_expire(&path).expect_err("missing").to_string();
        assert!(missing.contains("No such file"), "{missing}");
        for (text, words) in [
            ("", "it contains no certificate"),
            (
                "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
                "it contains no certificate",
            ),
            (
                "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
                "a damaged certificate",
            ),
            ("-----BEGIN CERTIFICATE-----\nAAAA", "not PEM"),
        ] {
            std::fs::write(&path, text).expect("file");
            let error = first_to_expire(&path).expect_err("no certificate").to_string();
            assert!(error.contains(words), "{text:?}: {error}");
        }
    }
}
