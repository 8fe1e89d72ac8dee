//! Describes why a certificate was rejected or a handshake failed. The texts match etcd's log messages, because
//! runbooks search for them.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, InvalidMessage, OtherError};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use webpki::InvalidNameContext;

use crate::properties::INVALID_POLICIES;
use crate::read_certificates;

/// Converts the error for rustls, which sends the matching alert.
pub(crate) fn to_rustls_error(error: webpki::Error) -> rustls::Error {
    use webpki::Error as Webpki;
    let certificate = match error {
        Webpki::BadDer | Webpki::BadDerTime | Webpki::TrailingData(_) => CertificateError::BadEncoding,
        Webpki::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        Webpki::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        Webpki::UnknownIssuer => CertificateError::UnknownIssuer,
        Webpki::CertRevoked => CertificateError::Revoked,
        Webpki::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Webpki::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        Webpki::CertNotValidForName(InvalidNameContext { expected, presented }) => {
            CertificateError::NotValidForNameContext { expected, presented }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    certificate.into()
}

/// Why a handshake failed.
#[must_use]
pub fn describe_handshake_error(error: &io::Error) -> String {
    let inner = error.get_ref();
    match inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(error) => describe_tls_error(error),
        None if error.kind() == ErrorKind::UnexpectedEof => "EOF".to_owned(),
        None => error.to_string(),
    }
}

fn describe_tls_error(error: &rustls::Error) -> String {
    match error {
        rustls::Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        rustls::Error::InvalidCertificate(why) => {
            format!(
                "tls: failed to verify certificate: x509: {}",
                describe_certificate_error(why)
            )
        }
        rustls::Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_name(*alert)),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        rustls::Error::PeerMisbehaved(rustls::PeerMisbehaved::ServerNameMustContainOneHostName) => {
            "tls: the client's server name (SNI) is no host name; it must have neither a port nor brackets".to_owned()
        }
        other => format!("tls: {other}"),
    }
}

fn describe_certificate_error(error: &CertificateError) -> String {
    let outside = |time: UnixTime, than: &str, limit: UnixTime| {
        let (time, limit) = (format_time(time), format_time(limit));
        format!("certificate has expired or is not yet valid: current time {time} is {than} {limit}")
    };
    match error {
        CertificateError::ExpiredContext { time, not_after } => outside(*time, "after", *not_after),
        CertificateError::NotValidYetContext { time, not_before } => outside(*time, "before", *not_before),
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::BadSignature => {
            "certificate signed by unknown authority (the CA with this name did not sign it)".to_owned()
        }
        CertificateError::InvalidPurpose => "certificate specifies an incompatible key usage".to_owned(),
        CertificateError::Revoked => "certificate revoked".to_owned(),
        // The message omits the certificate's names, because they are logged separately.
        CertificateError::NotValidForName => {
            "client certificate authentication failed: none of its names is allowed".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let presented = if presented.is_empty() {
                "no names".to_owned()
            } else {
                presented.join(", ")
            };
            format!("certificate is valid for {presented}, not {}", expected.to_str())
        }
        CertificateError::Other(OtherError(inner)) => describe_webpki_error(&**inner),
        other => format!("{other:?}"),
    }
}

fn describe_webpki_error(error: &(dyn Error + 'static)) -> String {
    match error.downcast_ref::<webpki::Error>() {
        Some(webpki::Error::EndEntityUsedAsCa) => {
            "invalid certificate: its issuer is not authorized to sign other certificates".to_owned()
        }
        Some(webpki::Error::InvalidCertValidity) => {
            "certificate has expired or is not yet valid: its validity ends before it begins".to_owned()
        }
        Some(webpki::Error::PathLenConstraintViolated) => {
            "too many intermediates for path length constraint".to_owned()
        }
        Some(webpki::Error::NameConstraintViolation) => {
            "a root or intermediate certificate is not authorized to sign for this name: an alternative name violates \
             the name constraints of a CA"
                .to_owned()
        }
        Some(policies) if *policies == INVALID_POLICIES => {
            "invalid policies: if a certificate requires an explicit policy, all certificates below the root must list \
             the same one, without a mapping"
                .to_owned()
        }
        Some(webpki::Error::UnsupportedCriticalExtension) => "unhandled critical extension".to_owned(),
        _ => error.to_string(),
    }
}

/// The name that Go uses for a TLS alert.
fn alert_name(alert: AlertDescription) -> String {
    let name = match alert {
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        other => return format!("{other:?}"),
    };
    name.to_owned()
}

fn format_time(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let time = OffsetDateTime::from_unix_timestamp(seconds).ok();
    time.and_then(|time| time.format(&Rfc3339).ok())
        .unwrap_or_else(|| format!("{seconds} s after 1970"))
}

/// Says that the certificate in this file has expired, if it has at `now`, in Unix seconds. A server that rejects it
/// may close the connection before the client has read why.
#[must_use]
pub fn describe_expiry(path: &Path, now: u64) -> Option<String> {
    let chain = read_certificates(path).ok()?;
    let (_, leaf) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    let not_after = leaf.validity().not_after;
    (not_after.timestamp() < now.cast_signed())
        .then(|| format!("the certificate {} expired on {not_after}", path.display()))
}
