//! Why a server has not responded, as data. The reason decides the advice: a timeout and a refusal have different causes.

use std::error::Error;
use std::fmt;
use std::io::ErrorKind;

use dialer::{ConnectError, Stage};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HttpError;
use super::http::find_cause;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct NoResponse {
    pub(crate) reason: Reason,
    pub(crate) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Reason {
    /// Nothing listens on the port, or a firewall rejects the connection.
    Refused,
    /// The TCP connection has timed out.
    TimedOut,
    NoRoute,
    Dns,
    /// One side has rejected the other's certificate, or a certificate file is unusable.
    Certificate,
    /// The server has rejected this client's user.
    Unauthorized,
    /// Something has accepted the connection, but has sent no valid response in time.
    #[serde(other)]
    Unresponsive,
}

impl Reason {
    /// The reason for a failed attempt to connect.
    pub(crate) fn of(error: &(dyn Error + 'static)) -> Reason {
        let Some(error) = find_cause::<ConnectError>(error) else {
            return Reason::Unresponsive;
        };
        match (&error.stage, error.cause.kind()) {
            (Stage::Dns(_), _) => Reason::Dns,
            (Stage::Tls, _) if error.tls_error().is_some() => Reason::Certificate,
            (Stage::Tls, _) => Reason::Unresponsive,
            (_, ErrorKind::ConnectionRefused) => Reason::Refused,
            (_, ErrorKind::TimedOut) => Reason::TimedOut,
            _ => Reason::NoRoute,
        }
    }

    /// Whether no TCP connection was established.
    pub(crate) fn is_connect_failure(self) -> bool {
        matches!(self, Reason::Refused | Reason::TimedOut | Reason::NoRoute | Reason::Dns)
    }

    pub(crate) fn with(self, message: impl fmt::Display) -> NoResponse {
        NoResponse {
            reason: self,
            message: message.to_string(),
        }
    }
}

impl From<HttpError> for NoResponse {
    fn from(error: HttpError) -> NoResponse {
        let reason = match &error {
            HttpError::Unreachable(cause) => Reason::of(cause),
            HttpError::Exchange { tls: Some(_), .. } => Reason::Certificate,
            HttpError::Exchange { tls: None, .. } => Reason::Unresponsive,
        };
        reason.with(error)
    }
}

impl fmt::Display for NoResponse {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // rustls appends a link to its own manual.
        let message = self.message.split(": https://docs.rs").next().unwrap_or_default();
        match self.reason {
            Reason::Refused => formatter.write_str("connection refused"),
            Reason::TimedOut => formatter.write_str("connection timed out"),
            Reason::Certificate => write!(formatter, "bad certificate: {message}"),
            Reason::NoRoute | Reason::Dns | Reason::Unauthorized | Reason::Unresponsive => formatter.write_str(message),
        }
    }
}
