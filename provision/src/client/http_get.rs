//! Sends one HTTP GET request to a member.

use hyper::Method;

use super::{MemberAddress, TlsError};
use crate::client::net::{HttpEndpoint, HttpError, HttpRequest, HttpResponse, Timeouts};

/// Size limit of a response body. A list of a hundred members has about 20 KiB.
const BODY_BYTES_MAX: usize = 256 << 10;

/// Why the request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HttpGetError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    NoResponse(#[from] HttpError),
}

/// Sends a GET request for `path`. Uses TLS if the address is configured for TLS.
///
/// # Errors
/// When there is no response, or a certificate file is invalid.
pub(super) fn http_get(
    address: &MemberAddress,
    path: &str,
    timeouts: impl Into<Timeouts>,
) -> Result<HttpResponse, HttpGetError> {
    http_get_limited(address, path, timeouts, BODY_BYTES_MAX)
}

/// Like [`http_get`], for a response body of up to `bytes_max` bytes.
pub(super) fn http_get_limited(
    address: &MemberAddress,
    path: &str,
    timeouts: impl Into<Timeouts>,
    bytes_max: usize,
) -> Result<HttpResponse, HttpGetError> {
    let timeouts = timeouts.into();
    let tls = address.client_config()?;
    let request = HttpRequest {
        method: &Method::GET,
        path,
        header: None,
        body: "",
        timeout: timeouts.total,
        bytes_max,
    };
    let endpoint = HttpEndpoint::from_url(&address.url, tls).with_accept_timeout(timeouts.accept);
    Ok(endpoint.execute(&request)?)
}
