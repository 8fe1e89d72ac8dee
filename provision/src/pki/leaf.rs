//! Reads certificates, and verifies whether they can be used.

use std::net::IpAddr;
use std::time::Duration;

use certificates::{CertUsage, CertVerifier, TrustStore};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::public_key::PublicKey;

use super::CertificateError;
use super::authority::{BACKDATING_MIN, backdating, fingerprint};
use crate::config::{HttpUrl, LeafRole, TimeSpan};

/// A parsed certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeafCertificate {
    pub(crate) common_name: String,
    pub(crate) names: Vec<String>,
    /// The start and the end of the validity period, in seconds since 1970.
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    /// The kind of the certificate's key, such as `P-256`.
    pub(crate) key_kind: String,
    der: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
}

/// The trusted CAs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TrustedCas {
    authorities: Vec<CertificateDer<'static>>,
}

impl LeafCertificate {
    /// Parses the certificate chain in `pem`; the first certificate is the host's own.
    pub(crate) fn read(pem: &str) -> Result<LeafCertificate, CertificateError> {
        let mut certificates = parse_pem(pem)?.into_iter();
        let der = certificates.next().ok_or(CertificateError::NoCertificate)?;
        let leaf = LeafCertificate::from_der(&der)?;
        Ok(LeafCertificate {
            intermediates: certificates.collect(),
            ..leaf
        })
    }

    /// Parses a single certificate.
    pub(super) fn from_der(der: &CertificateDer<'_>) -> Result<LeafCertificate, CertificateError> {
        let (_, parsed) =
            X509Certificate::from_der(der).map_err(|error| CertificateError::Damaged { error: error.into() })?;
        let common_name = parsed
            .subject()
            .iter_common_name()
            .last()
            .and_then(|name| name.as_str().ok())
            .unwrap_or_default()
            .to_owned();
        let validity = parsed.validity();
        Ok(LeafCertificate {
            common_name,
            names: names(&parsed),
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
            key_kind: key_kind(&parsed),
            intermediates: Vec::new(),
            der: der.clone().into_owned(),
        })
    }

    pub(crate) fn fingerprint(&self) -> String {
        fingerprint(&self.der)
    }

    pub(crate) fn is_self_issued(&self) -> bool {
        X509Certificate::from_der(&self.der).is_ok_and(|(_, parsed)| parsed.issuer() == parsed.subject())
    }

    /// Whether the certificate contains all of `names`.
    pub(crate) fn has_names(&self, names: &[String]) -> bool {
        names.iter().all(|name| {
            let same = |own: &String| own.eq_ignore_ascii_case(name);
            self.names.iter().any(same)
        })
    }

    /// Whether its host can be the member at `url`. The host's `port` tells apart members that share an address.
    pub(super) fn is_for_peer_url(&self, url: &HttpUrl, port: Option<u16>) -> bool {
        self.has_names(&[url.host().bare()]) && port.is_none_or(|port| port == url.port())
    }

    /// Checks that a CA in `trust` issued the certificate for use as `role`, and that the certificate is valid at
    /// `now`.
    pub(crate) fn verify(&self, role: LeafRole, trust: &TrustedCas, now: u64) -> Result<(), CertificateError> {
        let mut authorities = TrustStore::default();
        for authority in &trust.authorities {
            authorities
                .add(authority)
                .map_err(|error| CertificateError::UnusableCa { error })?;
        }
        let verifier = CertVerifier::new(authorities);
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        let usages = match role {
            LeafRole::Server => vec![CertUsage::Server],
            LeafRole::Peer => vec![CertUsage::Server, CertUsage::Client],
            LeafRole::Client | LeafRole::Metrics => vec![CertUsage::Client],
        };
        for usage in usages {
            verifier
                .verify(&self.der, &self.intermediates, usage, None, now)
                .map_err(|error| CertificateError::Untrusted { error: error.into() })?;
        }
        Ok(())
    }

    /// Checks that a client accepts the certificate when it connects to any of `names`.
    ///
    /// # Errors
    /// When the certificate lacks a name. The error says which name.
    pub(crate) fn verify_names(&self, names: &[String]) -> Result<(), CertificateError> {
        let leaf = certificates::LeafCertificate::parse(&self.der)
            .map_err(|error| CertificateError::Damaged { error: error.into() })?;
        for name in names.iter().filter(|name| !name.starts_with("*.")) {
            if !leaf.is_valid_for(name) {
                return Err(CertificateError::WrongName { name: name.clone() });
            }
        }
        Ok(())
    }

    /// `now`, or the nearest moment at which the certificate is valid.
    pub(crate) fn clamp_to_validity(&self, now: u64) -> u64 {
        let [from, until] = [self.not_before, self.not_after].map(|at| u64::try_from(at).unwrap_or(0));
        now.max(from).min(until)
    }

    /// The lifetime in seconds, without the part before the certificate was issued.
    pub(super) fn validity(&self) -> i64 {
        let lifetime = self.not_after.saturating_sub(self.not_before);
        (lifetime - backdating(lifetime / 3 * 2)).max(lifetime.min(1))
    }

    /// Whether the cluster's CA has issued the certificate for this time.
    pub(crate) fn has_validity(&self, validity: TimeSpan) -> bool {
        let validity = validity.as_duration().as_secs().cast_signed();
        [BACKDATING_MIN, backdating(validity)].contains(&(self.not_after - self.not_before - validity))
    }

    /// Whether it ends with its CA, which is one of `trust`. No renewal could extend it.
    pub(crate) fn ends_with_ca(&self, trust: &TrustedCas) -> bool {
        let mut authorities = trust.authorities.iter().flat_map(LeafCertificate::from_der);
        authorities.any(|authority| (authority.not_before, authority.not_after) == (self.not_before, self.not_after))
    }

    /// Whether it lasts longer than the cluster's CA issues it for this time.
    pub(crate) fn exceeds_validity(&self, validity: TimeSpan) -> bool {
        self.not_after - self.not_before > validity.as_duration().as_secs().cast_signed() + BACKDATING_MIN
    }

    /// The number of whole days until the certificate expires; negative once it has expired.
    pub(crate) fn days_left(&self, now: u64) -> i64 {
        let now = i64::try_from(now).unwrap_or(i64::MAX);
        self.not_after.saturating_sub(now).div_euclid(86_400)
    }
}

impl TrustedCas {
    /// Parses a bundle of CA certificates.
    pub(crate) fn read(pem: &str) -> Result<TrustedCas, CertificateError> {
        let authorities = parse_pem(pem)?;
        if authorities.is_empty() {
            return Err(CertificateError::NoCertificate);
        }
        for authority in &authorities {
            let added = TrustStore::default().add(authority);
            added.map_err(|error| CertificateError::UnusableCa { error })?;
        }
        Ok(TrustedCas { authorities })
    }

    /// Only the CA with this SHA-256.
    pub(crate) fn only(mut self, wanted: &str) -> TrustedCas {
        self.authorities.retain(|authority| fingerprint(authority) == wanted);
        self
    }

    /// The SHA-256 of the CA with this common name. The cluster's own CAs have unique names.
    pub(crate) fn fingerprint_of(&self, name: &str) -> Option<String> {
        let mut authorities = self.authorities.iter().flat_map(LeafCertificate::from_der);
        authorities.find(|it| it.common_name == name).map(|it| it.fingerprint())
    }

    /// The SHA-256 of each CA certificate.
    pub(crate) fn fingerprints(&self) -> Vec<String> {
        self.authorities
            .iter()
            .map(|authority| fingerprint(authority))
            .collect()
    }
}

/// Whether the key matches the certificate and a server can use them.
pub(crate) fn verify_key_pair(certificate: &str, key: &str) -> Result<(), CertificateError> {
    let chain = parse_pem(certificate)?;
    if chain.is_empty() {
        return Err(CertificateError::NoCertificate);
    }
    let key = certificates::parse_private_key(key.as_bytes()).ok_or(CertificateError::NoKey)?;
    certificates::certified_key(chain, key)
        .map(|_| ())
        .map_err(|error| CertificateError::KeyMismatch { error: error.into() })
}

fn parse_pem(pem: &str) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| CertificateError::NotPem { error: error.into() })
}

fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => address(bytes).map(|ip| ip.to_string()),
        _ => None,
    };
    extension.value.general_names.iter().filter_map(name).collect()
}

/// Describes the key's algorithm and size. An elliptic curve point has two coordinates, each padded to whole bytes, so
/// the encoded length overstates the size of P-521.
fn key_kind(certificate: &X509Certificate<'_>) -> String {
    match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(key)) => format!("RSA-{}", key.key_size()),
        Ok(PublicKey::EC(point)) if point.key_size() == 528 => "P-521".to_owned(),
        Ok(PublicKey::EC(point)) => format!("P-{}", point.key_size()),
        _ => "private".to_owned(),
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(bytes) = <[u8; 4]>::try_from(bytes) {
        return Some(bytes.into());
    }
    <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from)
}
