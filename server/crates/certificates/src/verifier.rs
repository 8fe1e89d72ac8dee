//! Verifies the certificates of clients and servers by Go's rules, so that connections that etcd accepts or rejects are
//! treated the same.
//!
//! webpki verifies chains, times, names, usages and signatures. This crate contains all differences to Go:
//! - a leaf may have version 1 or `CA:TRUE` ([`LeafCertificate`]);
//! - a leaf that is itself trusted needs no issuer;
//! - the extended key usage may be "any";
//! - a trusted CA must be valid now and be marked as a CA (`trust_store.rs`), which webpki does not check.

use aws_lc_rs::signature::{
    RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY as SHORT_SHA256,
    RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY as SHORT_SHA512, RsaParameters, UnparsedPublicKey,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, CertificateRevocationListDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, UnixTime, alg_id,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use webpki::{
    CertRevocationList, EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage, OwnedCertRevocationList,
    RequiredEkuNotFoundContext, RevocationOptionsBuilder, UnknownStatusPolicy, VerifiedPath,
};

use crate::error_text::to_rustls_error;
use crate::leaf::LeafCertificate;
use crate::provider;
use crate::trust_store::TrustStore;

/// The object identifier of the extended key usage "any".
const ANY_EKU: [usize; 5] = [2, 5, 29, 37, 0];

/// Verifies the certificates of clients and servers.
#[derive(Debug)]
pub struct CertVerifier {
    trust_store: TrustStore,
    root_hints: Vec<DistinguishedName>,
    crls: Vec<CertRevocationList<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The role of the owner of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertUsage {
    /// A TLS client.
    Client,
    /// A TLS server.
    Server,
}

impl CertVerifier {
    /// Creates a verifier that trusts these certificates.
    #[must_use]
    pub fn new(trust_store: TrustStore) -> CertVerifier {
        let subjects = trust_store.anchors.iter().filter(|_| trust_store.send_root_hints);
        CertVerifier {
            root_hints: subjects
                .map(|anchor| DistinguishedName::in_sequence(anchor.subject.as_ref()))
                .collect(),
            trust_store,
            crls: Vec::new(),
            algorithms: provider().signature_verification_algorithms,
        }
    }

    /// Makes the verifier reject the certificates in these revocation lists.
    ///
    /// # Errors
    /// If one of the lists is invalid.
    pub fn with_crls(self, lists: &[CertificateRevocationListDer<'_>]) -> Result<CertVerifier, webpki::Error> {
        let lists = lists.iter().map(|list| {
            let list = OwnedCertRevocationList::from_der(list)?;
            Ok(CertRevocationList::from(list))
        });
        Ok(CertVerifier {
            crls: lists.collect::<Result<_, webpki::Error>>()?,
            ..self
        })
    }

    /// Verifies a certificate with its `intermediates` for `usage` and `time`, and for `name` if it is set.
    pub fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: CertUsage,
        name: Option<&ServerName<'_>>,
        time: UnixTime,
    ) -> Result<(), webpki::Error> {
        let leaf = LeafCertificate::parse(end_entity).map_err(|_| webpki::Error::BadDer)?;
        let certificate = EndEntityCert::try_from(leaf.certificate())?;
        if let Some(name) = name {
            certificate.verify_is_valid_for_subject_name(name)?;
        }
        self.check_revocation(&certificate)?;
        if let Some(info) = self.trust_store.find(end_entity) {
            return info.check(usage, time);
        }
        let algorithms: Vec<OriginalBytesVerifier<'_>> = self
            .algorithms
            .all
            .iter()
            .map(|algorithm| OriginalBytesVerifier {
                algorithm: *algorithm,
                leaf: &leaf,
            })
            .collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> = algorithms
            .iter()
            .map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm)
            .collect();
        let lists: Vec<&CertRevocationList<'_>> = self.crls.iter().collect();
        let revocation = RevocationOptionsBuilder::new(&lists).ok().map(|options| {
            let options = options.with_status_policy(UnknownStatusPolicy::Allow);
            options.build()
        });
        let check_anchor = |path: &VerifiedPath<'_>| {
            let info = self
                .trust_store
                .anchor_info(path.anchor())
                .ok_or(webpki::Error::UnknownIssuer)?;
            info.check_signer(path.intermediate_certificates().count())?;
            info.check(usage, time)
        };
        let anchors = &self.trust_store.anchors;
        certificate
            .verify_for_usage(
                &algorithms,
                anchors,
                intermediates,
                time,
                usage,
                revocation,
                Some(&check_anchor),
            )
            .map(|_| ())
    }

    /// As in etcd, a serial number counts whichever CA has issued the list.
    fn check_revocation(&self, certificate: &EndEntityCert<'_>) -> Result<(), webpki::Error> {
        for list in &self.crls {
            if list.find_serial(certificate.serial())?.is_some() {
                return Err(webpki::Error::CertRevoked);
            }
        }
        Ok(())
    }
}

fn parse_leaf(end_entity: &CertificateDer<'_>) -> Result<LeafCertificate, rustls::Error> {
    LeafCertificate::parse(end_entity).map_err(|_| to_rustls_error(webpki::Error::BadDer))
}

impl ClientCertVerifier for CertVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.root_hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let result = self.verify(end_entity, intermediates, CertUsage::Client, None, now);
        result.map_err(to_rustls_error)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let leaf = parse_leaf(end_entity)?;
        verify_tls12_signature(message, leaf.certificate(), signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let leaf = parse_leaf(end_entity)?;
        verify_tls13_signature(message, leaf.certificate(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for CertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let usage = CertUsage::Server;
        let result = self.verify(end_entity, intermediates, usage, Some(name), now);
        result.map_err(to_rustls_error)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let leaf = parse_leaf(end_entity)?;
        verify_tls12_signature(message, leaf.certificate(), signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        end_entity: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let leaf = parse_leaf(end_entity)?;
        verify_tls13_signature(message, leaf.certificate(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl CertUsage {
    fn as_webpki(self) -> KeyUsage {
        match self {
            CertUsage::Client => KeyUsage::client_auth(),
            CertUsage::Server => KeyUsage::server_auth(),
        }
    }

    /// The error for a certificate that is only valid for the usages `present`.
    pub(crate) fn missing_eku_error(self, present: Vec<Vec<usize>>) -> webpki::Error {
        let required = self.as_webpki();
        webpki::Error::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext { required, present })
    }
}

impl ExtendedKeyUsageValidator for CertUsage {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let present = purposes
            .map(|purpose| Ok(purpose?.to_decoded_oid()))
            .collect::<Result<Vec<_>, webpki::Error>>()?;
        let wanted: Vec<usize> = self.as_webpki().oid_values().collect();
        // Without extended key usages, a certificate is valid for every usage.
        let fits = present.is_empty() || present.iter().any(|it| *it == wanted || *it == ANY_EKU);
        fits.then_some(()).ok_or_else(|| self.missing_eku_error(present))
    }
}

/// Verifies the leaf's signature over the original bytes instead of the rewritten ones that webpki parsed.
#[derive(Debug)]
struct OriginalBytesVerifier<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    leaf: &'a LeafCertificate,
}

impl OriginalBytesVerifier<'_> {
    /// The variant of this algorithm that accepts 1024-bit RSA keys. Old CAs have such keys, and Go accepts them.
    fn with_short_keys(&self) -> Option<&'static RsaParameters> {
        let id = self.algorithm.signature_alg_id();
        let with_256 = || (id == alg_id::RSA_PKCS1_SHA256).then_some(&SHORT_SHA256);
        let with_512 = || (id == alg_id::RSA_PKCS1_SHA512).then_some(&SHORT_SHA512);
        with_256().or_else(with_512)
    }
}

impl SignatureVerificationAlgorithm for OriginalBytesVerifier<'_> {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let message = self.leaf.as_signed(message);
        let verified = self.algorithm.verify_signature(public_key, message, signature);
        verified.or_else(|error| {
            let short = self.with_short_keys().ok_or(error)?;
            let key = UnparsedPublicKey::new(short, public_key);
            key.verify(message, signature).map_err(|_| error)
        })
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
