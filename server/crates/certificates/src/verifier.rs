//! Verifies the certificates of clients and servers by Go's rules, so that connections that etcd accepts or rejects are
//! treated the same.
//!
//! webpki builds the chain, and verifies signatures, times, host names, usages and basic constraints. This crate
//! contains all differences to Go:
//! - webpki gets rewritten certificates (`rewrite.rs`), and `properties.rs` checks what the rewriting has removed;
//! - a leaf that is itself trusted needs no issuer;
//! - the extended key usage may be "any";
//! - a trusted CA must be valid now and be marked as a CA (`trust_store.rs`), which webpki does not check;
//! - revocation goes by serial numbers alone (`revocation.rs`).

use aws_lc_rs::signature::{
    RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY as SHORT_SHA256,
    RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY as SHORT_SHA512, RsaParameters, UnparsedPublicKey,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm, UnixTime, alg_id,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext, VerifiedPath,
};

use crate::error_text::to_rustls_error;
use crate::fields::Fields;
use crate::leaf::LeafCertificate;
use crate::properties::{Properties, check_chain};
use crate::provider;
use crate::revocation::RevokedSerials;
use crate::rewrite::Rewritten;
use crate::trust_store::TrustStore;

/// The object identifier of the extended key usage "any".
const ANY_EKU: [usize; 5] = [2, 5, 29, 37, 0];

/// Verifies the certificates of clients and servers.
#[derive(Debug)]
pub struct CertVerifier {
    trust_store: TrustStore,
    root_hints: Vec<DistinguishedName>,
    revoked: RevokedSerials,
    algorithms: WebPkiSupportedAlgorithms,
    aliases: Vec<ServerName<'static>>,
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
            revoked: RevokedSerials::default(),
            algorithms: provider().signature_verification_algorithms,
            aliases: Vec::new(),
        }
    }

    /// Makes the verifier reject the certificates with these serial numbers.
    #[must_use]
    pub fn with_revoked(self, revoked: RevokedSerials) -> CertVerifier {
        CertVerifier { revoked, ..self }
    }

    /// Makes the verifier accept a server's certificate for one of these names too, whichever name was dialled.
    #[must_use]
    pub fn with_aliases(self, aliases: Vec<ServerName<'static>>) -> CertVerifier {
        CertVerifier { aliases, ..self }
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
        let leaf = self.parse_presented(end_entity, Rewritten::leaf)?;
        let issuers = intermediates
            .iter()
            .map(|it| self.parse_presented(it, Rewritten::issuer));
        let issuers = issuers.collect::<Result<Vec<_>, _>>()?;
        let certificate = EndEntityCert::try_from(&leaf.rewritten.certificate)?;
        leaf.properties.check_critical_extensions()?;
        if let Some(name) = name {
            certificate.verify_is_valid_for_subject_name(name)?;
        }
        if let Some(info) = self.trust_store.find(end_entity) {
            return info.check(usage, time);
        }

        let presented: Vec<&Rewritten> = issuers.iter().chain([&leaf]).map(|it| &it.rewritten).collect();
        let algorithms: Vec<OriginalBytesVerifier<'_>> = self
            .algorithms
            .all
            .iter()
            .map(|algorithm| OriginalBytesVerifier {
                algorithm: *algorithm,
                presented: &presented,
            })
            .collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> = algorithms
            .iter()
            .map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm)
            .collect();
        // webpki calls this for each chain with valid signatures, until one passes.
        let check_path = |path: &VerifiedPath<'_>| {
            let root = self.trust_store.anchor_info(path.anchor());
            let root = root.ok_or(webpki::Error::UnknownIssuer)?;
            root.check_signer(path.intermediate_certificates().count())?;
            root.check(usage, time)?;
            let mut chain = vec![&leaf.properties];
            for used in path.intermediate_certificates() {
                let issuer = issuers.iter().find(|it| it.rewritten.certificate[..] == used.der()[..]);
                chain.push(&issuer.ok_or(webpki::Error::UnknownIssuer)?.properties);
            }
            chain.push(root.properties.as_ref().map_err(Clone::clone)?);
            check_chain(&chain)
        };
        let candidates: Vec<_> = issuers.iter().map(|it| it.rewritten.certificate.clone()).collect();
        let anchors = &self.trust_store.anchors;
        certificate
            .verify_for_usage(&algorithms, anchors, &candidates, time, usage, None, Some(&check_path))
            .map(|_| ())
    }

    /// As in etcd, a malformed or revoked certificate is an error even if the chain does not need it.
    fn parse_presented(
        &self,
        certificate: &[u8],
        rewrite: fn(&Fields<'_>) -> Rewritten,
    ) -> Result<Presented, webpki::Error> {
        let fields = Fields::parse(certificate)?;
        if self.revoked.contains(fields.serial) {
            return Err(webpki::Error::CertRevoked);
        }
        Ok(Presented {
            rewritten: rewrite(&fields),
            properties: Properties::parse(&fields)?,
        })
    }
}

/// A certificate that the peer has sent.
struct Presented {
    rewritten: Rewritten,
    properties: Properties,
}

fn parse_leaf(end_entity: &CertificateDer<'_>) -> Result<LeafCertificate, rustls::Error> {
    LeafCertificate::parse(end_entity).map_err(|_| to_rustls_error(webpki::Error::BadDer))
}

impl From<TrustStore> for CertVerifier {
    fn from(trust_store: TrustStore) -> CertVerifier {
        CertVerifier::new(trust_store)
    }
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
        let verify = |name| self.verify(end_entity, intermediates, CertUsage::Server, Some(name), now);
        if let Err(error) = verify(name)
            && !self.aliases.iter().any(|alias| verify(alias).is_ok())
        {
            return Err(to_rustls_error(error));
        }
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

/// Verifies a certificate's signature over the original bytes instead of the rewritten ones that webpki parsed.
#[derive(Debug)]
struct OriginalBytesVerifier<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    presented: &'a [&'a Rewritten],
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
        let original = self.presented.iter().find_map(|it| it.original_of(message));
        let message = original.ok_or(InvalidSignature)?;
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
