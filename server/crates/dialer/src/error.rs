//! Why there is no connection.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::{fmt, io};

/// A failed attempt to connect. The text is complete, so the error has no source.
#[derive(Debug, thiserror::Error)]
#[error("{stage} failed: {}", certificates::describe_handshake_error(cause))]
pub struct ConnectError {
    /// The stage that has failed or timed out.
    pub stage: Stage,
    /// The error of that stage.
    pub cause: io::Error,
}

/// A stage of connecting, and its target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Resolving this name.
    Dns(String),
    /// Connecting to any of these addresses.
    Tcp(Vec<SocketAddr>),
    /// Connecting to this Unix socket.
    Unix(PathBuf),
    /// The TLS handshake.
    Tls,
}

impl ConnectError {
    /// The error of the TLS protocol, such as a rejected certificate. `None` if a handshake was only interrupted.
    #[must_use]
    pub fn tls_error(&self) -> Option<&rustls::Error> {
        self.cause.get_ref()?.downcast_ref()
    }
}

impl From<ConnectError> for io::Error {
    fn from(error: ConnectError) -> io::Error {
        io::Error::new(error.cause.kind(), error)
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stage::Dns(host) => write!(f, "DNS lookup of {host}"),
            Stage::Tcp(addresses) => {
                // Sorted, so that a nameserver that rotates its records does not change the text.
                let mut addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
                addresses.sort();
                write!(f, "TCP connection to {}", addresses.join(" and "))
            }
            Stage::Unix(path) => write!(f, "connection to {}", path.display()),
            Stage::Tls => f.write_str("TLS handshake"),
        }
    }
}
