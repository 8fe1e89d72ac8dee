//! The cluster's CA: a self-signed certificate with its key, and the certificates that it issues.
//!
//! The key file also contains the CA certificate, so that both change in one step. The separate certificate file is
//! only for reference.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use time::{Duration, OffsetDateTime};

use super::CertificateError;
use super::{LeafCertificate, PkiError};
use crate::config::{CA_VALIDITY, LeafRole, TimeSpan};
use crate::host::clock::doubt::{ClockReading, TIME_ZONE_ERROR};

const PEM_CERTIFICATE_HEADER: &str = "-----BEGIN CERTIFICATE-----";
const AUTHORITY_LENGTH: Duration = Duration::milliseconds(CA_VALIDITY.as_millis() as i64);
/// By how many seconds every certificate begins before it is issued. Releases before 0.5.0 never begin earlier.
pub(super) const BACKDATING_MIN: i64 = 5 * 60;

/// The content of a certificate to issue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CertificateSpec {
    pub(crate) role: LeafRole,
    pub(crate) common_name: String,
    pub(crate) names: Vec<String>,
    pub(crate) validity: TimeSpan,
}

/// A key of this host, for one of its certificates.
pub(super) struct PrivateKey {
    pub(super) pem: String,
    pub(super) pair: KeyPair,
}

/// A CA with its key.
pub(crate) struct CertificateAuthority {
    pem: String,
    der: Vec<u8>,
    key: KeyPair,
}

impl PrivateKey {
    pub(super) fn generate() -> Result<PrivateKey, rcgen::Error> {
        let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Ok(PrivateKey {
            pem: pair.serialize_pem(),
            pair,
        })
    }

    /// Parses a PEM key. Returns `None` if the key is damaged or of an unsupported type.
    pub(super) fn read(pem: String) -> Option<PrivateKey> {
        let pair = KeyPair::from_pem(&pem).ok()?;
        Some(PrivateKey { pem, pair })
    }
}

impl CertificateAuthority {
    /// Creates a CA named after `cluster`. `now` is in seconds since 1970.
    ///
    /// # Errors
    /// When the system provides no random numbers.
    pub(crate) fn generate(cluster: &str, now: u64) -> Result<CertificateAuthority, PkiError> {
        let creation_error = |cause| PkiError::Generate {
            what: "a CA".to_owned(),
            cause,
        };
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(creation_error)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        // Give the CA a unique name, so that it can be distinguished from its successor.
        let suffix = hex::encode(&Sha256::digest(key.der_bytes())[..4]);
        let cluster: String = cluster.chars().take(40).collect();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{cluster} CA {suffix}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(serial()?);
        // A CA that a wrong clock has dated in the future could only be replaced.
        (params.not_before, params.not_after) = validity_period(now.into(), AUTHORITY_LENGTH, AUTHORITY_LENGTH);
        let certificate = params.self_signed(&key).map_err(creation_error)?;
        Ok(CertificateAuthority {
            pem: certificate.pem(),
            der: certificate.der().to_vec(),
            key,
        })
    }

    /// Reads a CA. If `certificate` is missing or does not match the key, the certificate in the key file is used.
    ///
    /// # Errors
    /// When the certificate or the key is invalid.
    pub(crate) fn read(certificate: Option<&str>, key: &str) -> Result<CertificateAuthority, CertificateError> {
        let with_key = key.find(PEM_CERTIFICATE_HEADER).map(|begin| &key[begin..]);
        let read = certificate.map(|certificate| CertificateAuthority::from_pem(certificate, key));
        match (read, with_key) {
            (Some(Ok(authority)), _) => Ok(authority),
            (_, Some(certificate)) => CertificateAuthority::from_pem(certificate, key),
            (Some(Err(why)), None) => Err(why),
            (None, None) => Err(CertificateError::CaWithoutCertificate),
        }
    }

    fn from_pem(certificate: &str, key: &str) -> Result<CertificateAuthority, CertificateError> {
        let key = KeyPair::from_pem(key).map_err(|error| CertificateError::CaKey { error })?;
        let block = x509_parser::pem::parse_x509_pem(certificate.as_bytes())
            .map_err(|error| CertificateError::CaCertificate { error: error.into() })?
            .1;
        let parsed = block
            .parse_x509()
            .map_err(|error| CertificateError::CaCertificate { error: error.into() })?;
        if *parsed.public_key().subject_public_key.data != *key.der_bytes() {
            return Err(CertificateError::CaKeyMismatch);
        }
        Ok(CertificateAuthority {
            pem: certificate.to_owned(),
            der: block.contents.clone(),
            key,
        })
    }

    pub(crate) fn pem(&self) -> &str {
        &self.pem
    }

    /// The key, followed by the certificate.
    pub(crate) fn key_pem(&self) -> String {
        format!("{}{}", self.key.serialize_pem(), self.pem)
    }

    /// The SHA-256 of the CA certificate. Join tokens contain this value.
    pub(crate) fn fingerprint(&self) -> String {
        fingerprint(&self.der)
    }

    /// When the CA was created, in seconds since 1970.
    pub(crate) fn created(&self) -> u64 {
        let Ok(LeafCertificate {
            not_before, not_after, ..
        }) = self.certificate()
        else {
            return 0;
        };
        let length = AUTHORITY_LENGTH.whole_seconds();
        let backdating = if not_after - not_before == 2 * length {
            length
        } else {
            BACKDATING_MIN
        };
        u64::try_from(not_before + backdating).unwrap_or(0)
    }

    fn certificate(&self) -> Result<LeafCertificate, PkiError> {
        LeafCertificate::from_der(&self.der.as_slice().into()).map_err(PkiError::refused)
    }

    /// Issues a certificate for a new key; returns both in PEM.
    ///
    /// # Errors
    /// When a name is not allowed in a certificate.
    pub(crate) fn issue(
        &self,
        request: &CertificateSpec,
        time: impl Into<ClockReading>,
    ) -> Result<(String, String), PkiError> {
        let key =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|cause| creation_error(request, cause))?;
        Ok((self.sign(request, &key, time)?, key.serialize_pem()))
    }

    /// Issues a certificate for another host's key.
    ///
    /// # Errors
    /// When a name is not allowed in a certificate, or the CA is not valid yet by this host's clock.
    pub(crate) fn sign(
        &self,
        request: &CertificateSpec,
        key: &impl PublicKeyData,
        time: impl Into<ClockReading>,
    ) -> Result<String, PkiError> {
        let creation_error = |cause| creation_error(request, cause);
        let time = time.into();
        let own = self.certificate()?;
        let not_before = u64::try_from(own.not_before).unwrap_or(0);
        if not_before > time.now {
            return Err(PkiError::ClockBehind(timespec::format_utc(not_before)));
        }
        let mut params = params(request, time)?;
        if request.validity >= CA_VALIDITY {
            // This period does not depend on the clock, so a wrong one cannot harm it.
            (params.not_before, params.not_after) = (date(own.not_before), date(own.not_after));
        }
        params.serial_number = Some(serial()?);
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::from_ca_cert_der(&self.der.as_slice().into(), &self.key).map_err(creation_error)?;
        let certificate = params.signed_by(key, &issuer).map_err(creation_error)?;
        Ok(certificate.pem())
    }
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Authority")
            .field("fingerprint", &self.fingerprint())
            .finish_non_exhaustive()
    }
}

/// The content of the certificate, except for the key and the issuer.
fn params(request: &CertificateSpec, time: ClockReading) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::new(request.names.clone()).map_err(|cause| creation_error(request, cause))?;
    params.distinguished_name = DistinguishedName::new();
    // RFC 5280 allows neither an empty attribute, nor an empty subject without other names.
    let (attribute, value) = match request.common_name.as_str() {
        "" => (DnType::OrganizationName, "holdfast"),
        name => (DnType::CommonName, name),
    };
    params.distinguished_name.push(attribute, value);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match request.role {
        // etcd's gateway connects to its own server with the server's certificate, so that certificate must also allow
        // client authentication.
        LeafRole::Server | LeafRole::Peer => {
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
        }
        LeafRole::Client | LeafRole::Metrics => vec![ExtendedKeyUsagePurpose::ClientAuth],
    };
    let validity = i64::try_from(request.validity.as_millis()).unwrap_or(i64::MAX);
    let validity = Duration::milliseconds(validity);
    let backdating = Duration::seconds(backdating(validity.whole_seconds()));
    (params.not_before, params.not_after) = validity_period(time, backdating, validity);
    Ok(params)
}

fn creation_error(request: &CertificateSpec, cause: rcgen::Error) -> PkiError {
    PkiError::Generate {
        what: format!("the {} certificate for {}", request.role, request.names.join(", ")),
        cause,
    }
}

/// By how many seconds a certificate with this validity begins before it is issued. Monitoring judges a certificate by
/// the part of its whole lifetime that is left, so a short one gets less than the error of a time zone.
pub(super) fn backdating(validity: i64) -> i64 {
    (validity / 2).clamp(BACKDATING_MIN, TIME_ZONE_ERROR.cast_signed())
}

fn validity_period(time: ClockReading, backdating: Duration, length: Duration) -> (OffsetDateTime, OffsetDateTime) {
    let [earliest, latest] = [time.earliest(), time.latest()].map(|seconds| date(seconds.cast_signed()));
    let begin = earliest.checked_sub(backdating).unwrap_or(earliest);
    (
        begin.max(OffsetDateTime::UNIX_EPOCH),
        latest.checked_add(length).unwrap_or(latest),
    )
}

fn date(unix_seconds: i64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(unix_seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

fn serial() -> Result<SerialNumber, PkiError> {
    let mut bytes = random_bytes::<16>()?;
    // Make the serial number positive and nonzero.
    bytes[0] = bytes[0] & 0x7f | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

/// Cryptographically secure random bytes.
pub(super) fn random_bytes<const LENGTH: usize>() -> Result<[u8; LENGTH], PkiError> {
    let mut bytes = [0; LENGTH];
    getrandom::fill(&mut bytes).map_err(|_| PkiError::RandomUnavailable)?;
    Ok(bytes)
}

pub(super) fn fingerprint(der: &[u8]) -> String {
    hex::encode(Sha256::digest(der))
}
