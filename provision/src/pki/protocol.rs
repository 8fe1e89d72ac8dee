//! The protocol between a host and the signing host: one message in each direction, as a line of JSON over TLS 1.3.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::CaStage;
use super::sharing::Share;
use crate::client::net::DeadlineSocket;
use crate::config::LeafRole;

/// The size limit of a message. A message holds a few certificates and requests of less than 2 KiB each.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Timeout on both sides for the whole exchange.
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Label of the key material that binds a proof to its connection.
const BINDING_LABEL: &[u8] = b"EXPORTER-holdfast-pki";
/// The port on which the signing host listens.
pub(crate) const SIGNER_PORT: u16 = 2382;

/// The message that a host sends.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Envelope {
    /// A [`SigningRequest`] as JSON; the proof is computed over this text.
    pub(super) body: String,
    /// The proof that the host has a token; absent if the host authenticates with its peer certificate.
    pub(super) token: Option<TokenProof>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TokenProof {
    pub(super) id: String,
    pub(super) proof: String,
}

/// A request for the trusted CAs, and for certificates for the host's keys.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SigningRequest {
    pub(super) host: String,
    pub(super) leaves: Vec<LeafCsr>,
    #[serde(default)]
    pub(super) peer_port: Option<u16>,
    #[serde(default)]
    pub(super) purpose: Purpose,
    /// For [`Purpose::Share`]: the host's copy of the CA, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stage: Option<CaStage>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    #[default]
    Sign,
    /// Tests whether the host could renew.
    Check,
    /// The host has new keys, so its earlier certificates must no longer renew.
    RetireOldKeys,
    /// The sender is an application, and `host` is its name.
    Application,
    /// A member asks for what the members share.
    Share,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LeafCsr {
    pub(super) role: LeafRole,
    pub(super) names: Vec<String>,
    /// A certificate signing request, which proves that the host has the key.
    pub(super) request: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum SigningResponse {
    Granted(GrantedCertificates),
    Refused(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GrantedCertificates {
    /// The trusted CAs.
    pub(super) bundle: String,
    /// The CA that issues certificates now.
    pub(super) authority: String,
    /// The issued certificates, in the order of the request.
    pub(super) leaves: Vec<String>,
    /// In response to a token: the proof that the signing host has the token's record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) signer_proof: Option<String>,
    /// For an application: the client URLs of the members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) endpoints: Vec<String>,
    /// For an application: whether its certificates should end before the CA.
    #[serde(default)]
    pub(super) has_short_validity: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) share: Option<Share>,
}

/// A connection after its handshake.
pub(super) struct Connection<C> {
    tls: C,
    socket: DeadlineSocket,
}

/// The client or server side of TLS.
pub(super) trait TlsSide {
    fn complete(&mut self, socket: &mut DeadlineSocket) -> std::io::Result<()>;
    fn binding(&self) -> Result<[u8; 32], rustls::Error>;
    fn exchange<'a>(&'a mut self, socket: &'a mut DeadlineSocket) -> Box<dyn ReadWrite + 'a>;
}

pub(super) trait ReadWrite: Read + Write {}
impl<T: Read + Write> ReadWrite for T {}

macro_rules! side {
    ($side:ty) => {
        impl TlsSide for $side {
            fn complete(&mut self, socket: &mut DeadlineSocket) -> std::io::Result<()> {
                while self.is_handshaking() {
                    self.complete_io(socket)?;
                }
                Ok(())
            }

            fn binding(&self) -> Result<[u8; 32], rustls::Error> {
                self.export_keying_material([0; 32], BINDING_LABEL, None)
            }

            fn exchange<'a>(&'a mut self, socket: &'a mut DeadlineSocket) -> Box<dyn ReadWrite + 'a> {
                Box::new(rustls::Stream::new(self, socket))
            }
        }
    };
}
side!(rustls::ClientConnection);
side!(rustls::ServerConnection);

impl<C: TlsSide> Connection<C> {
    /// Performs the handshake.
    ///
    /// # Errors
    /// When the other side does not respond or is not trusted.
    pub(super) fn open(mut tls: C, socket: TcpStream) -> std::io::Result<Connection<C>> {
        let mut socket = DeadlineSocket::new(socket, EXCHANGE_TIMEOUT)?;
        tls.complete(&mut socket)?;
        Ok(Connection { tls, socket })
    }

    pub(super) fn tls(&self) -> &C {
        &self.tls
    }

    /// The TLS channel binding: key material that only the two sides of this connection know, so that a proof cannot be
    /// replayed on another connection.
    ///
    /// # Errors
    /// Only if the handshake has not completed.
    pub(super) fn binding(&self) -> std::io::Result<[u8; 32]> {
        self.tls.binding().map_err(std::io::Error::other)
    }

    pub(super) fn send(&mut self, message: &impl Serialize) -> std::io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        let mut stream = self.tls.exchange(&mut self.socket);
        stream.write_all(&line)?;
        stream.flush()
    }

    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> std::io::Result<T> {
        let mut line = Vec::new();
        let mut chunk = [0; 4096];
        let mut stream = self.tls.exchange(&mut self.socket);
        while line.last() != Some(&b'\n') {
            if line.len() > MESSAGE_BYTES_MAX {
                return Err(std::io::Error::other("the message is too long"));
            }
            match stream.read(&mut chunk)? {
                0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                count => line.extend_from_slice(&chunk[..count]),
            }
        }
        Ok(serde_json::from_slice(&line)?)
    }
}
