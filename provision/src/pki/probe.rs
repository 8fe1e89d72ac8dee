//! Tests which CAs a member trusts, and which CA issued its certificate, by connecting to it. A member reloads
//! changed files for each new connection, so the result shows its present files.

use std::sync::Arc;
use std::time::Duration;

use certificates::provider;
use hyper::Method;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use crate::client::net::{HttpEndpoint, HttpError, HttpRequest};
use crate::command::CommandError;
use crate::config::HttpUrl;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Size limit of a response. A list of members has a few KiB.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Why a member did not respond.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProbeError {
    /// The member rejects our certificate.
    #[error("{0}")]
    Refused(String),
    /// We do not trust the member's certificate.
    #[error("{0}")]
    NotTrusted(String),
    #[error("{0}")]
    Unreachable(String),
}

/// A client configuration that trusts the CAs in `bundle` and uses the given certificate. The bundle, the certificate
/// and its key are in PEM format.
pub(super) fn config(bundle: &str, certificate: &str, key: &str) -> Result<Arc<ClientConfig>, CommandError> {
    let certificates = |pem: &str| {
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(CommandError::caused_by)
    };
    let mut roots = RootCertStore::empty();
    for authority in certificates(bundle)? {
        roots.add(authority).map_err(CommandError::caused_by)?;
    }
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(CommandError::caused_by)?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(CommandError::caused_by)?
        .with_root_certificates(roots)
        .with_client_auth_cert(certificates(certificate)?, key)
        .map_err(CommandError::caused_by)?;
    Ok(Arc::new(config))
}

/// Sends a request to the member and returns the body of the response.
pub(super) fn send_request(
    url: &HttpUrl,
    config: Arc<ClientConfig>,
    method: &Method,
    path: &str,
    body: &str,
) -> Result<String, ProbeError> {
    let request = HttpRequest {
        method,
        path,
        header: None,
        body,
        timeout: RESPONSE_TIMEOUT,
        bytes_max: RESPONSE_BYTES_MAX,
    };
    let response = HttpEndpoint::from_url(url, Some(config)).execute(&request);
    Ok(response.map_err(classify_error)?.body)
}

fn classify_error(error: HttpError) -> ProbeError {
    match error {
        HttpError::Exchange {
            tls: Some(rustls::Error::AlertReceived(alert)),
            ..
        } => ProbeError::Refused(format!("it rejects the certificate ({alert:?})")),
        HttpError::Exchange {
            tls: Some(rustls::Error::InvalidCertificate(why)),
            ..
        } => ProbeError::NotTrusted(format!("its certificate is not trusted ({why:?})")),
        other => ProbeError::Unreachable(other.to_string()),
    }
}
