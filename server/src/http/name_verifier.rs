//! Rejects certificates without an allowed name during the TLS handshake, as etcd does. The resulting TLS alert tells
//! the client that its certificate is the cause.

use std::sync::Arc;

use certificates::CertVerifier;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::client_certificate::note_claimed_name;
use super::tls::common_name;
use crate::config::TlsSettings;

/// Verifies the chain first, then the names.
#[derive(Debug)]
pub(super) struct AllowedNameVerifier {
    pub(super) verifier: Arc<CertVerifier>,
    pub(super) settings: TlsSettings,
}

impl AllowedNameVerifier {
    fn chain_verifier(&self) -> &dyn ClientCertVerifier {
        &*self.verifier
    }
}

fn note_rejected(certificate: &CertificateDer<'_>) {
    if let Ok((_, parsed)) = X509Certificate::from_der(certificate) {
        note_claimed_name(common_name(&parsed));
    }
}

impl ClientCertVerifier for AllowedNameVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain_verifier().root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain_verifier().verify_client_cert(end_entity, intermediates, now);
        let verified = verified.inspect_err(|_| note_rejected(end_entity))?;
        match self.settings.check_allowed_names(end_entity) {
            Ok(_) => Ok(verified),
            Err(reason) => {
                tracing::warn!(reason, "rejected a certificate without an allowed name");
                note_rejected(end_entity);
                Err(CertificateError::NotValidForName.into())
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier()
            .verify_tls12_signature(message, end_entity, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier()
            .verify_tls13_signature(message, end_entity, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier().supported_verify_schemes()
    }
}
