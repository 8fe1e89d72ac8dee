//! TLS for clients and members. Certificate, key, CA certificates and revocation lists are reloaded when one of their
//! files changes, so that a renewal needs no restart. If reloading fails, a warning is logged and the previous
//! configuration stays in use.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use certificates::{CertVerifier, FileError, LeafCertificate, RevokedSerials, TrustStore};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::{HandshakeKind, ServerConfig, ServerConnection, SupportedCipherSuite};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::client_certificate::ClientCertificate;
use super::name_verifier::AllowedNameVerifier;
use super::peer_address_check;
use super::trusted_client::{LoadedVerifier, TrustedClient};
use crate::config::{TlsSettings, cipher_suite};
use crate::sys::clock;
use crate::telemetry::client_certificates::{ClientCertificates, Validity};
use crate::telemetry::served_users::{ServedFlag, ServedUsers};

/// The ALPN protocols that a listener offers. gRPC needs `h2`.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    /// A file is missing or invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// A changed file has more damaged blocks than before.
    #[error("a PEM block is damaged or truncated; repair it or remove it")]
    NewDamage,
    /// The settings are inconsistent or not supported by the system.
    #[error("{0}")]
    Settings(String),
}

/// TLS for a listener.
pub(crate) struct Tls {
    settings: TlsSettings,
    is_peer_listener: bool,
    verify_remote_address: bool,
    current: Mutex<LoadedConfig>,
    verifier: watch::Sender<Option<Arc<CertVerifier>>>,
    client_certificates: Option<Arc<ClientCertificates>>,
    served_users: Option<Arc<ServedUsers>>,
}

struct LoadedConfig {
    config: Arc<ServerConfig>,
    stamps: Vec<FileStamp>,
    /// The number of PEM blocks that were skipped.
    damaged_blocks: usize,
}

/// The modification time, size and inode of a file, used to detect changes. The inode is included because a symlink may
/// be pointed at another file.
type FileStamp = Option<(SystemTime, u64, u64)>;

impl Tls {
    /// Loads all TLS files that `settings` names.
    pub(crate) fn new(settings: TlsSettings) -> Result<Tls, TlsError> {
        let stamps = settings.stamps();
        let damaged_blocks = settings.report_damaged_blocks();
        let (config, verifier) = settings.load()?;
        Ok(Tls {
            settings,
            is_peer_listener: false,
            verify_remote_address: false,
            current: Mutex::new(LoadedConfig {
                config,
                stamps,
                damaged_blocks,
            }),
            verifier: watch::Sender::new(verifier),
            client_certificates: None,
            served_users: None,
        })
    }

    /// Marks the listener as a peer listener, which serves other members instead of clients.
    #[must_use]
    pub(crate) fn for_peers(self) -> Tls {
        Tls {
            is_peer_listener: true,
            ..self
        }
    }

    /// Makes the listener accept a certificate only if the connection comes from a host in the certificate's subject
    /// alternative names.
    #[must_use]
    pub(crate) fn verify_remote_address(self) -> Tls {
        Tls {
            verify_remote_address: true,
            ..self
        }
    }

    /// Makes the listener record the expiry of its clients' certificates, and when their users are served.
    #[must_use]
    pub(crate) fn recording_in(self, certificates: Arc<ClientCertificates>, users: Arc<ServedUsers>) -> Tls {
        Tls {
            client_certificates: Some(certificates),
            served_users: Some(users),
            ..self
        }
    }

    /// Returns the acceptor for the next connection, after reloading any files that have changed.
    pub(super) fn acceptor(&self) -> (TlsAcceptor, LoadedVerifier) {
        let stamps = self.settings.stamps();
        // The state is consistent even after a panic, so a poisoned lock can be used.
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if stamps != current.stamps {
            // Store the new stamps even if the reload fails, so that it is retried only after a file changes again.
            current.stamps = stamps;
            // New damage usually means that a file is still being written. Loading a part of the CAs would close the
            // connections of the other CAs' clients.
            let damaged_blocks = self.settings.report_damaged_blocks();
            let loaded = if damaged_blocks > current.damaged_blocks {
                Err(TlsError::NewDamage)
            } else {
                self.settings.load()
            };
            match loaded {
                Ok((config, verifier)) => {
                    self.verifier.send_replace(verifier);
                    current.config = config;
                    current.damaged_blocks = damaged_blocks;
                    tracing::info!(
                        certificate = %self.settings.certificate.display(),
                        "reloaded the TLS files"
                    );
                }
                Err(error) => tracing::warn!(
                    %error,
                    "cannot load the changed TLS files; the previous ones stay in use"
                ),
            }
        }
        (TlsAcceptor::from(current.config.clone()), self.verifier.subscribe())
    }

    /// The identity in the certificate of a client at the address `from`, or why the client is rejected.
    pub(super) async fn authorize_client(
        &self,
        certificates: Option<&[CertificateDer<'_>]>,
        from: Option<SocketAddr>,
    ) -> Result<Option<ClientCertificate>, String> {
        let Some(leaf) = certificates.and_then(<[_]>::first) else {
            return Ok(None);
        };
        if let Some(from) = from.filter(|_| self.verify_remote_address) {
            peer_address_check::check(leaf, from.ip()).await?;
        }
        self.settings.check_allowed_names(leaf)
    }

    /// The flag of the user with this certificate, if the listener records its users.
    pub(super) fn connect_user(
        &self,
        certificate: Option<&ClientCertificate>,
        from: Option<SocketAddr>,
    ) -> Option<Arc<ServedFlag>> {
        self.served_users
            .as_ref()?
            .connect(&certificate?.common_name, from.map(|from| from.ip()))
    }

    /// Takes over the certificate of a completed handshake. `verifier` is the one that came with its acceptor.
    pub(super) fn trusted_client(
        &self,
        session: &ServerConnection,
        verifier: LoadedVerifier,
        from: Option<SocketAddr>,
    ) -> Result<TrustedClient, rustls::Error> {
        let chain = session.peer_certificates().unwrap_or_default();
        let mut client = TrustedClient::new(chain, verifier);
        // rustls does not verify the certificate of a resumed session, which may have expired since.
        if session.handshake_kind() == Some(HandshakeKind::Resumed) {
            client.verify()?;
        }
        if let Some(certificates) = &self.client_certificates
            && let Some(Ok((_, leaf))) = chain.first().map(|leaf| X509Certificate::from_der(leaf))
        {
            let validity = Validity {
                not_before: leaf.validity().not_before.timestamp(),
                not_after: leaf.validity().not_after.timestamp(),
            };
            let issuer = leaf
                .issuer()
                .iter_common_name()
                .last()
                .and_then(|name| name.as_str().ok())
                .unwrap_or("");
            client.record = Some(certificates.record(common_name(&leaf), from.map(|from| from.ip()), issuer, validity));
        }
        Ok(client)
    }

    /// Logs a rejected connection, as etcd does. A client that only disconnected is logged at debug level.
    pub(super) fn log_rejection(&self, from: Option<SocketAddr>, error: &io::Error) {
        let from = from.map_or_else(String::new, |from| from.to_string());
        let cause = certificates::describe_handshake_error(error);
        let text = if self.is_peer_listener {
            "rejected connection on peer endpoint"
        } else {
            "rejected connection on client endpoint"
        };
        match error.kind() {
            ErrorKind::UnexpectedEof => {
                tracing::debug!("remote-addr" = from, error = cause, "{text}");
            }
            _ => tracing::warn!("remote-addr" = from, error = cause, "{text}"),
        }
    }
}

/// Like `acceptor`, but selects HTTP/1.1 if the client offers it. `h2` stays on offer, because a failed handshake would
/// look like a problem with the certificates.
pub(super) fn preferring_http1(acceptor: &TlsAcceptor) -> TlsAcceptor {
    let mut config = ServerConfig::clone(acceptor.config());
    config.alpn_protocols.sort_by_key(|protocol| protocol == b"h2");
    TlsAcceptor::from(Arc::new(config))
}

impl TlsSettings {
    /// Returns the identity in a certificate whose chain is valid, or the reason why the certificate is rejected
    /// anyway.
    pub(super) fn check_allowed_names(&self, leaf: &CertificateDer<'_>) -> Result<Option<ClientCertificate>, String> {
        if !self.allowed_hostnames.is_empty() && !self.has_allowed_hostname(leaf) {
            return Err("the certificate has none of the allowed host names".to_owned());
        }
        let allowed = &self.allowed_common_names;
        if allowed.is_empty() && !self.client_auth {
            return Ok(None);
        }
        let (_, parsed) =
            X509Certificate::from_der(leaf).map_err(|error| format!("cannot parse the certificate: {error}"))?;
        let common_name = common_name(&parsed);
        if !allowed.is_empty() && !allowed.iter().any(|name| name == common_name) {
            return Err(format!(
                "the common name {common_name:?} of the certificate is not allowed"
            ));
        }
        Ok(self.client_auth.then(|| ClientCertificate {
            common_name: common_name.to_owned(),
        }))
    }

    fn has_allowed_hostname(&self, leaf: &CertificateDer<'_>) -> bool {
        let names = &self.allowed_hostnames;
        LeafCertificate::parse(leaf).is_ok_and(|leaf| names.iter().any(|name| leaf.is_valid_for(name)))
    }

    fn stamps(&self) -> Vec<FileStamp> {
        let files = [
            Some(&self.certificate),
            Some(&self.key),
            self.ca_file.as_ref(),
            self.crl_file.as_ref(),
        ];
        let stamp = |path: &PathBuf| {
            let metadata = std::fs::metadata(path).ok()?;
            Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
        };
        files.into_iter().flatten().map(stamp).collect()
    }

    /// Logs the files with certificates in which damaged blocks are skipped, and returns the number of those blocks.
    fn report_damaged_blocks(&self) -> usize {
        let report = |path: &PathBuf| {
            let blocks = certificates::count_damaged_blocks(path);
            if blocks > 0 {
                tracing::warn!(path = %path.display(), blocks, "a PEM file has damaged or truncated blocks");
            }
            blocks
        };
        self.ca_file.iter().chain([&self.certificate]).map(report).sum()
    }

    fn load(&self) -> Result<(Arc<ServerConfig>, Option<Arc<CertVerifier>>), TlsError> {
        // 1. The server's certificate.
        let pair = certificates::load_key_pair(&self.certificate, &self.key)?;

        // 2. Versions and ciphers.
        let provider = Arc::new(CryptoProvider {
            cipher_suites: self.suites()?,
            ..(*certificates::provider()).clone()
        });
        let versions: &[_] = match (self.only_1_2, self.only_1_3) {
            (true, _) => &[&rustls::version::TLS12],
            (_, true) => &[&rustls::version::TLS13],
            _ => &[&rustls::version::TLS13, &rustls::version::TLS12],
        };
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(|error| TlsError::Settings(error.to_string()))?;

        // 3. Client certificates.
        let verifier = self
            .requires_client_cert()
            .then(|| self.verifier().map(Arc::new))
            .transpose()?;
        let builder = if let Some(verifier) = verifier.clone() {
            builder.with_client_cert_verifier(Arc::new(AllowedNameVerifier {
                verifier,
                settings: self.clone(),
            }))
        } else {
            builder.with_no_client_auth()
        };
        let mut config = builder.with_cert_resolver(pair);
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        Ok((Arc::new(config), verifier))
    }

    /// Whether client certificates are required. As in etcd, setting CA certificates is enough: the operator expects
    /// that other clients are rejected.
    fn requires_client_cert(&self) -> bool {
        self.client_auth || self.ca_file.is_some()
    }

    fn verifier(&self) -> Result<CertVerifier, TlsError> {
        let verifier = CertVerifier::new(load_trusted_cas(self.ca_file.as_deref())?);
        let revoked = self.crl_file.as_deref().map(RevokedSerials::from_file).transpose()?;
        Ok(verifier.with_revoked(revoked.unwrap_or_default()))
    }

    fn suites(&self) -> Result<Vec<SupportedCipherSuite>, TlsError> {
        let all = aws_lc_rs::ALL_CIPHER_SUITES;
        if self.cipher_suites.is_empty() {
            return Ok(all.to_vec());
        }
        // TLS 1.3 suites are not configurable, as in etcd.
        let mut chosen = all.to_vec();
        chosen.retain(|suite| suite.tls13().is_some());
        let tls13_count = chosen.len();
        let names = self.cipher_suites.iter();
        chosen.extend(names.filter_map(|name| cipher_suite(name)));
        if chosen.len() == tls13_count && self.only_1_2 {
            return Err(TlsError::Settings(
                "--cipher-suites has no suite that is supported for TLS 1.2".to_owned(),
            ));
        }
        Ok(chosen)
    }
}

/// If there are several common names, the last one wins, as in etcd.
pub(super) fn common_name<'c>(certificate: &'c X509Certificate<'_>) -> &'c str {
    let last = certificate.subject().iter_common_name().last();
    last.and_then(|name| name.as_str().ok()).unwrap_or("")
}

/// Generates a self-signed certificate for `hosts` as `cert.pem` and `key.pem` in `dir`, unless the certificate already
/// exists.
pub(crate) fn self_signed(dir: &Path, hosts: Vec<String>, years: u64) -> io::Result<(PathBuf, PathBuf)> {
    let (certificate, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    if certificate.exists() && key.exists() {
        return Ok((certificate, key));
    }
    let generated = (|| {
        let mut parameters = rcgen::CertificateParams::new(hosts)?;
        let now = time::OffsetDateTime::from(clock::wall());
        parameters.not_before = now;
        parameters.not_after = now + time::Duration::days(365 * i64::try_from(years).unwrap_or(1));
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Ok((parameters.self_signed(&pair)?.pem(), pair.serialize_pem()))
    })();
    let (certificate_pem, key_pem) = generated.map_err(|error: rcgen::Error| io::Error::other(error))?;
    std::fs::create_dir_all(dir)?;
    std::fs::write(&certificate, certificate_pem)?;
    write_secret(&key, key_pem.as_bytes())?;
    Ok((certificate, key))
}

fn write_secret(path: &Path, content: &[u8]) -> io::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)?.write_all(content)
}

/// The CA certificates in a file; without a file, the system CA store.
///
/// # Errors
/// If the file is invalid or the system CA store is empty.
pub(crate) fn load_trusted_cas(ca_file: Option<&Path>) -> Result<TrustStore, TlsError> {
    let Some(path) = ca_file else {
        return TrustStore::from_system().map_err(|cause| {
            let flags = "--trusted-ca-file, or --peer-trusted-ca-file for members, or --cacert for a tool";
            TlsError::Settings(format!("{cause}; set {flags}"))
        });
    };
    Ok(TrustStore::from_file(path)?)
}
