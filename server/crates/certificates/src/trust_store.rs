//! Trusted certificates.

use std::path::Path;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::anchor_from_trusted_cert;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::fields::Fields;
use crate::files::{FileError, read_authorities};
use crate::properties::Properties;
use crate::rewrite::Rewritten;
use crate::verifier::CertUsage;

/// The trusted certificates: CAs, and leaf certificates that are trusted directly.
#[derive(Debug, Default)]
pub struct TrustStore {
    pub(crate) anchors: Vec<TrustAnchor<'static>>,
    /// The properties of the anchors, in the same order.
    infos: Vec<AnchorInfo>,
    /// Whether a server sends the names of these CAs, so that clients can choose a certificate.
    pub(crate) send_root_hints: bool,
}

/// The properties of a trusted certificate that Go checks and webpki does not.
#[derive(Debug)]
pub(crate) struct AnchorInfo {
    certificate: CertificateDer<'static>,
    not_before: UnixTime,
    not_after: UnixTime,
    is_authority: bool,
    /// Maximum number of intermediate CAs between this certificate and a leaf.
    max_path_len: Option<u32>,
    for_clients: bool,
    for_servers: bool,
    /// An error rejects the chains of this CA, but not the other CAs of its file.
    pub(crate) properties: Result<Properties, webpki::Error>,
}

impl TrustStore {
    /// Reads the certificates in a PEM file.
    pub fn from_file(path: &Path) -> Result<TrustStore, FileError> {
        let mut store = TrustStore::default();
        for certificate in read_authorities(path)? {
            let added = store.add(&certificate);
            added.map_err(|why| FileError::content(path, why))?;
        }
        store.send_root_hints = true;
        Ok(store)
    }

    /// Reads the system CA store.
    ///
    /// # Errors
    /// If the store has no certificates. The message includes the causes if they are known.
    pub fn from_system() -> Result<TrustStore, String> {
        let mut store = TrustStore::default();
        let system = rustls_native_certs::load_native_certs();
        for certificate in system.certs {
            // The system's files may contain unusable certificates, which are skipped.
            let _ = store.add(&certificate);
        }
        if store.anchors.is_empty() {
            Err(format!("the system CA store has no certificates {:?}", system.errors))
        } else {
            Ok(store)
        }
    }

    /// Adds a trusted certificate.
    ///
    /// # Errors
    /// If `certificate` is not a valid certificate.
    pub fn add(&mut self, certificate: &CertificateDer<'_>) -> Result<(), String> {
        let fields = Fields::parse(certificate).map_err(|error| format!("not a certificate: {error}"))?;
        let info = AnchorInfo::parse(certificate, &fields)?;
        let rewritten = Rewritten::issuer(&fields).certificate;
        let anchor = anchor_from_trusted_cert(&rewritten).map_err(|error| format!("not a CA certificate: {error}"))?;
        self.anchors.push(anchor.to_owned());
        self.infos.push(info);
        Ok(())
    }

    /// The properties of `leaf` if the leaf itself is in the store. Such a leaf needs no issuer.
    pub(crate) fn find(&self, leaf: &CertificateDer<'_>) -> Option<&AnchorInfo> {
        self.infos.iter().find(|info| info.certificate == *leaf)
    }

    /// The properties of one of the `anchors`.
    pub(crate) fn anchor_info(&self, anchor: &TrustAnchor<'_>) -> Option<&AnchorInfo> {
        let mut pairs = self.anchors.iter().zip(&self.infos);
        let (_, info) = pairs.find(|(own, _)| std::ptr::eq(*own, anchor))?;
        Some(info)
    }
}

impl AnchorInfo {
    fn parse(certificate: &CertificateDer<'_>, fields: &Fields<'_>) -> Result<AnchorInfo, String> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|error| format!("not a certificate: {error}"))?;
        let wrong = |error| format!("invalid extension: {error}");
        let constraints = parsed.basic_constraints().map_err(wrong)?;
        let constraints = constraints.map(|constraints| constraints.value);
        let usage = parsed.extended_key_usage().map_err(wrong)?;
        let time = |seconds: i64| {
            let seconds = u64::try_from(seconds).unwrap_or(0);
            UnixTime::since_unix_epoch(Duration::from_secs(seconds))
        };
        let is_authority = match constraints {
            Some(constraints) => constraints.ca,
            // Certificates before version 3 have no basic constraints.
            None => parsed.version() != X509Version::V3,
        };
        Ok(AnchorInfo {
            certificate: certificate.clone().into_owned(),
            not_before: time(parsed.validity().not_before.timestamp()),
            not_after: time(parsed.validity().not_after.timestamp()),
            is_authority,
            max_path_len: constraints.and_then(|constraints| constraints.path_len_constraint),
            for_clients: usage
                .as_ref()
                .is_none_or(|usage| usage.value.any || usage.value.client_auth),
            for_servers: usage
                .as_ref()
                .is_none_or(|usage| usage.value.any || usage.value.server_auth),
            properties: Properties::parse(fields),
        })
    }

    /// Checks that the certificate is valid at `time` and for `usage`.
    pub(crate) fn check(&self, usage: CertUsage, time: UnixTime) -> Result<(), webpki::Error> {
        if time < self.not_before {
            let not_before = self.not_before;
            return Err(webpki::Error::CertNotValidYet { time, not_before });
        }
        if time > self.not_after {
            let not_after = self.not_after;
            return Err(webpki::Error::CertExpired { time, not_after });
        }
        let is_allowed = match usage {
            CertUsage::Client => self.for_clients,
            CertUsage::Server => self.for_servers,
        };
        is_allowed
            .then_some(())
            .ok_or_else(|| usage.missing_eku_error(Vec::new()))
    }

    /// Checks that the certificate may sign other certificates, with `intermediates` intermediate CAs below it. Go
    /// makes this check, whereas webpki accepts every trusted certificate as a CA.
    pub(crate) fn check_signer(&self, intermediates: usize) -> Result<(), webpki::Error> {
        if !self.is_authority {
            return Err(webpki::Error::UnknownIssuer);
        }
        let max = self.max_path_len.map_or(usize::MAX, |max| max as usize);
        if intermediates <= max {
            Ok(())
        } else {
            Err(webpki::Error::PathLenConstraintViolated)
        }
    }
}
