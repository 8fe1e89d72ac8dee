//! The certificate of an open connection, which is verified again when the trusted CAs or revocation lists change.

use std::sync::Arc;

use certificates::CertVerifier;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::sys::clock;

/// The verifier of a listener, as it is reloaded; `None` if clients need no certificate.
pub(super) type LoadedVerifier = watch::Receiver<Option<Arc<CertVerifier>>>;

/// An extension of each request over TLS. It is cancelled shortly before the connection is closed for its certificate.
#[derive(Clone, Default)]
pub(crate) struct Distrust(pub(crate) CancellationToken);

pub(super) struct TrustedClient {
    chain: Vec<CertificateDer<'static>>,
    connected: UnixTime,
    verifier: LoadedVerifier,
    /// See [`crate::telemetry::client_certificates::ClientCertificates::record`].
    pub(super) record: Option<Arc<()>>,
}

impl TrustedClient {
    pub(super) fn new(chain: &[CertificateDer<'static>], verifier: LoadedVerifier) -> TrustedClient {
        TrustedClient {
            chain: chain.to_vec(),
            connected: now(),
            verifier,
            record: None,
        }
    }

    /// Verifies the chain as of the handshake, so that a connection outlives the expiry of its certificate, as in etcd.
    pub(super) fn verify(&self) -> Result<(), rustls::Error> {
        let verifier = self.verifier.borrow().clone();
        let Some((verifier, (leaf, intermediates))) = verifier.zip(self.chain.split_first()) else {
            return Ok(());
        };
        let at = |time| verifier.verify_client_cert(leaf, intermediates, time).map(drop);
        // A CA certificate that was renewed with the same key begins later.
        at(self.connected).or_else(|_| at(now()))
    }

    /// Waits until a reload makes the certificate invalid.
    pub(super) async fn distrusted(mut self) -> rustls::Error {
        while self.verifier.changed().await.is_ok() {
            if let Err(error) = self.verify() {
                return error;
            }
        }
        std::future::pending().await
    }
}

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(clock::since_unix_epoch())
}
