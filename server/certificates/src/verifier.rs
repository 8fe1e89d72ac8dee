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
    RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY as SHORT_SHA512, RsaParameters,
    UnparsedPublicKey,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, CertificateRevocationListDer, InvalidSignature,
    ServerName, SignatureVerificationAlgorithm, UnixTime, alg_id,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use webpki::{
    CertRevocationList, EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage,
    OwnedCertRevocationList, RequiredEkuNotFoundContext, RevocationOptionsBuilder,
    UnknownStatusPolicy, VerifiedPath,
};

use crate::authorities::Authorities;
use crate::cause::refusal;
use crate::leaf::Leaf;
use crate::provider;

/// The object identifier of the extended key usage "any".
const ANY: [usize; 5] = [2, 5, 29, 37, 0];

/// Verifies the certificates of clients and servers.
#[derive(Debug)]
pub struct Verifier {
    authorities: Authorities,
    told: Vec<DistinguishedName>,
    revocations: Vec<CertRevocationList<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The role of the owner of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// A TLS client.
    Client,
    /// A TLS server.
    Server,
}

impl Verifier {
    /// Creates a verifier that trusts these certificates.
    #[must_use]
    pub fn new(authorities: Authorities) -> Verifier {
        let subjects = authorities.anchors.iter().filter(|_| authorities.are_told);
        Verifier {
            told: subjects
                .map(|anchor| DistinguishedName::in_sequence(anchor.subject.as_ref()))
                .collect(),
            authorities,
            revocations: Vec::new(),
            algorithms: provider().signature_verification_algorithms,
        }
    }

    /// Rejects the certificates in these revocation lists.
    ///
    /// # Errors
    /// If one of them is not a valid revocation list.
    pub fn without(
        self,
        lists: &[CertificateRevocationListDer<'_>],
    ) -> Result<Verifier, webpki::Error> {
        let lists = lists.iter().map(|list| {
            let list = OwnedCertRevocationList::from_der(list)?;
            Ok(CertRevocationList::from(list))
        });
        Ok(Verifier {
            revocations: lists.collect::<Result<_, webpki::Error>>()?,
            ..self
        })
    }

    /// Verifies a certificate with its `intermediates` for `usage` and `time`, and for `name` if it is set.
    pub fn judge(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        usage: Usage,
        name: Option<&ServerName<'_>>,
        time: UnixTime,
    ) -> Result<(), webpki::Error> {
        let leaf = Leaf::read(shown).map_err(|_| webpki::Error::BadDer)?;
        let certificate = EndEntityCert::try_from(leaf.certificate())?;
        if let Some(name) = name {
            certificate.verify_is_valid_for_subject_name(name)?;
        }
        if let Some(known) = self.authorities.find(shown) {
            self.check_serial(&certificate)?;
            return known.check(usage, time);
        }
        let algorithms: Vec<AsSigned<'_>> = self
            .algorithms
            .all
            .iter()
            .map(|algorithm| AsSigned {
                algorithm: *algorithm,
                leaf: &leaf,
            })
            .collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> = algorithms
            .iter()
            .map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm)
            .collect();
        let lists: Vec<&CertRevocationList<'_>> = self.revocations.iter().collect();
        let revocation = RevocationOptionsBuilder::new(&lists).ok().map(|options| {
            let options = options.with_status_policy(UnknownStatusPolicy::Allow);
            options.build()
        });
        let check_anchor = |path: &VerifiedPath<'_>| {
            let known = self.authorities.of_anchor(path.anchor());
            let known = known.ok_or(webpki::Error::UnknownIssuer)?;
            known.check_signer(path.intermediate_certificates().count())?;
            known.check(usage, time)
        };
        let anchors = &self.authorities.anchors;
        certificate
            .verify_for_usage(
                &algorithms,
                anchors,
                others,
                time,
                usage,
                revocation,
                Some(&check_anchor),
            )
            .map(|_| ())
    }

    /// Checks the revocation of a directly trusted certificate, whose chain is not verified.
    fn check_serial(&self, certificate: &EndEntityCert<'_>) -> Result<(), webpki::Error> {
        for list in &self.revocations {
            let is_listed = list.find_serial(certificate.serial())?.is_some();
            if is_listed && list.issuer() == certificate.issuer() {
                return Err(webpki::Error::CertRevoked);
            }
        }
        Ok(())
    }

    fn signed_in_1_2(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let leaf = Leaf::read(shown).map_err(|_| refusal(webpki::Error::BadDer))?;
        verify_tls12_signature(message, leaf.certificate(), signature, &self.algorithms)
    }

    fn signed_in_1_3(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let leaf = Leaf::read(shown).map_err(|_| refusal(webpki::Error::BadDer))?;
        verify_tls13_signature(message, leaf.certificate(), signature, &self.algorithms)
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.told
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let judged = self.judge(shown, others, Usage::Client, None, now);
        judged.map_err(refusal)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signed_in_1_2(message, shown, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signed_in_1_3(message, shown, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let judged = self.judge(shown, others, Usage::Server, Some(name), now);
        judged.map_err(refusal)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signed_in_1_2(message, shown, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signed_in_1_3(message, shown, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl Usage {
    fn as_webpki(self) -> KeyUsage {
        match self {
            Usage::Client => KeyUsage::client_auth(),
            Usage::Server => KeyUsage::server_auth(),
        }
    }

    /// The error for a certificate that is only valid for the usages `present`.
    pub(crate) fn not_found(self, present: Vec<Vec<usize>>) -> webpki::Error {
        let required = self.as_webpki();
        webpki::Error::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext { required, present })
    }
}

impl ExtendedKeyUsageValidator for Usage {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let purposes = purposes.map(|purpose| Ok(purpose?.to_decoded_oid()));
        let present = purposes.collect::<Result<Vec<_>, webpki::Error>>()?;
        let wanted: Vec<usize> = self.as_webpki().oid_values().collect();
        // Without extended key usages, a certificate is valid for every usage.
        let fits = present.is_empty() || present.iter().any(|it| *it == wanted || *it == ANY);
        fits.then_some(()).ok_or_else(|| self.not_found(present))
    }
}

/// Verifies the leaf's signature over the original bytes instead of the rewritten ones that webpki parsed.
#[derive(Debug)]
struct AsSigned<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    leaf: &'a Leaf,
}

impl AsSigned<'_> {
    /// The same algorithm for 1024-bit keys, which old CAs have and Go accepts.
    fn with_short_keys(&self) -> Option<&'static RsaParameters> {
        let id = self.algorithm.signature_alg_id();
        let with_256 = || (id == alg_id::RSA_PKCS1_SHA256).then_some(&SHORT_SHA256);
        let with_512 = || (id == alg_id::RSA_PKCS1_SHA512).then_some(&SHORT_SHA512);
        with_256().or_else(with_512)
    }
}

impl SignatureVerificationAlgorithm for AsSigned<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = self.leaf.as_signed(message);
        let verified = self
            .algorithm
            .verify_signature(public_key, message, signature);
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
