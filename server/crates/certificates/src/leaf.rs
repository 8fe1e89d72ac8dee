//! The certificate of a client or server, for uses that do not verify its chain.

use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

use crate::fields::Fields;
use crate::rewrite::Rewritten;

/// A certificate of a client or server, in a form that webpki accepts.
#[derive(Debug)]
pub struct LeafCertificate(Rewritten);

/// The data is not a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a certificate")]
pub struct NotACertificate;

impl LeafCertificate {
    /// Parses a certificate.
    pub fn parse(certificate: &[u8]) -> Result<LeafCertificate, NotACertificate> {
        let fields = Fields::parse(certificate).map_err(|_| NotACertificate)?;
        Ok(LeafCertificate(Rewritten::leaf(&fields)))
    }

    /// The rewritten certificate, from which webpki can read the names and the key. Its signature is not valid.
    #[must_use]
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.0.certificate
    }

    /// Whether the certificate is valid for this host name or IP address.
    #[must_use]
    pub fn is_valid_for(&self, host: &str) -> bool {
        let Ok(name) = ServerName::try_from(host) else {
            return false;
        };
        let certificate = EndEntityCert::try_from(self.certificate());
        certificate.is_ok_and(|it| it.verify_is_valid_for_subject_name(&name).is_ok())
    }
}
