//! Sends one HTTP GET request to a member.

use std::time::Duration;

use hyper::Method;

use super::{Address, TlsError};
use crate::net::{Answer, AskError, Listener, Question};

/// A list of a hundred members has about 20 KiB.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// Why the request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum PageError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    NoAnswer(#[from] AskError),
}

/// Requests `path`, with TLS if the address has it, within `timeout`.
///
/// # Errors
/// When there is no response, or a certificate file is invalid.
pub(super) fn page(address: &Address, path: &str, limit: Duration) -> Result<Answer, PageError> {
    let tls = match address.client_config()? {
        Some(config) => Some((config, address.server_name()?)),
        None => None,
    };
    let question = Question {
        method: &Method::GET,
        path,
        header: None,
        body: "",
        limit,
        bytes_max: PAGE_BYTES_MAX,
    };
    Ok(Listener::at(&address.url, tls).ask(&question)?)
}
