//! The address of a member, with the certificates for the connection.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use certificates::{CertVerifier, FileError, TrustStore};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};

use crate::config::{HttpUrl, LeafRole, Spec};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberAddress {
    pub(crate) url: HttpUrl,
    /// The certificate files for the connection; absent without TLS.
    pub(crate) tls: Option<TlsFiles>,
    /// Where `/health`, `/version` and `/metrics` are served, if `url` serves only gRPC.
    pub(crate) http: Option<Box<MemberAddress>>,
    /// The member's URLs for clients, if `url` is none of them. Its certificate may have only their names.
    pub(crate) advertised: Vec<HttpUrl>,
}

/// The PEM files that a client of a member needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    /// The trusted CA certificates.
    pub(crate) ca_file: PathBuf,
    /// The client certificate and its key, if any.
    pub(crate) pair: Option<(PathBuf, PathBuf)>,
}

/// Why a TLS connection cannot be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TlsError {
    #[error("cannot use {}: {why}", path.display())]
    File { path: PathBuf, why: String },
    #[error("{0} requires TLS, but tls.mode is \"off\" in the configuration; set tls.mode, or use an http:// URL")]
    Off(String),
    #[error("{0}")]
    Settings(String),
}

impl From<FileError> for TlsError {
    fn from(error: FileError) -> TlsError {
        match error {
            FileError::Read { path, source } => {
                let why = source.to_string();
                TlsError::File { path, why }
            }
            FileError::Content { path, what } => TlsError::File { path, why: what },
            FileError::Mismatch { .. } => TlsError::Settings(error.to_string()),
        }
    }
}

impl MemberAddress {
    /// The address of this host's member.
    pub(crate) fn local(spec: &Spec) -> MemberAddress {
        MemberAddress::new(spec, spec.local_client())
    }

    /// The address of a member of this host's cluster.
    pub(crate) fn new(spec: &Spec, url: HttpUrl) -> MemberAddress {
        let tls = spec.tls.is_on().then(|| {
            let certificate = spec.tls.certificate(LeafRole::Client).as_path().to_owned();
            let key = spec.tls.key(LeafRole::Client).as_path().to_owned();
            // A required certificate is loaded even if it is missing, so that the error names it.
            let is_used = spec.tls.roles().contains(&LeafRole::Client) || certificate.exists();
            TlsFiles {
                ca_file: spec.tls.authorities(LeafRole::Server).as_path().to_owned(),
                pair: is_used.then_some((certificate, key)),
            }
        });
        MemberAddress::with_files(spec, url, tls.as_ref())
    }

    /// Like [`MemberAddress::new`], with other certificate files than those of `spec`.
    pub(crate) fn with_files(spec: &Spec, url: HttpUrl, tls: Option<&TlsFiles>) -> MemberAddress {
        // The URL that this host's member advertises may be that of a balancer, or be unreachable behind NAT.
        let own = spec.listen.client[0].for_local_connect();
        if url == spec.local_client() && url != own && url.is_https() == own.is_https() {
            return MemberAddress::with_files(spec, own, tls).advertising(vec![url]);
        }

        let at = |url: HttpUrl| {
            let tls = tls.filter(|_| url.is_https()).cloned();
            MemberAddress::at(url, tls)
        };
        let http = spec.client_http_url(&url).map(at).map(Box::new);
        MemberAddress { http, ..at(url) }
    }

    /// An address that serves everything at `url`.
    pub(crate) fn at(url: HttpUrl, tls: Option<TlsFiles>) -> MemberAddress {
        MemberAddress {
            url,
            tls,
            http: None,
            advertised: Vec::new(),
        }
    }

    pub(crate) fn advertising(self, advertised: Vec<HttpUrl>) -> MemberAddress {
        MemberAddress {
            http: self.http.map(|http| Box::new(http.advertising(advertised.clone()))),
            advertised,
            ..self
        }
    }

    /// The address for HTTP requests.
    pub(super) fn for_http(&self) -> &MemberAddress {
        self.http.as_deref().unwrap_or(self)
    }

    /// The TLS configuration for a client; `None` without TLS.
    ///
    /// # Errors
    /// When the URL requires TLS but no certificate files are configured, or a file is invalid.
    pub(super) fn client_config(&self) -> Result<Option<Arc<ClientConfig>>, TlsError> {
        match (&self.tls, self.url.is_https()) {
            (_, false) => Ok(None),
            (None, true) => Err(TlsError::Off(self.url.to_string())),
            (Some(files), true) => {
                let names = self.advertised.iter().flat_map(|url| url.host().bare().try_into());
                files.client_config_with_aliases(names.collect()).map(Some)
            }
        }
    }
}

impl fmt::Display for MemberAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.url.fmt(formatter)
    }
}

impl TlsFiles {
    /// Builds a client's TLS configuration from the current content of the files.
    ///
    /// # Errors
    /// When a file is invalid. The error names the file and the reason.
    pub(crate) fn client_config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        self.client_config_with_aliases(Vec::new())
    }

    fn client_config_with_aliases(&self, aliases: Vec<ServerName<'static>>) -> Result<Arc<ClientConfig>, TlsError> {
        let verifier = CertVerifier::new(TrustStore::from_file(&self.ca_file)?).with_aliases(aliases);
        let identity = self
            .pair
            .as_ref()
            .map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        Ok(certificates::client_config(verifier, identity)?)
    }

    /// The TLS configuration for a server that requires client certificates from the trusted CAs.
    ///
    /// # Errors
    /// When a file is invalid. The error names the file and the reason.
    pub(crate) fn server_config(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let settings = |error: &dyn fmt::Display| TlsError::Settings(error.to_string());
        let (certificate, key) = self.pair.as_ref().ok_or_else(|| settings(&"no certificate"))?;
        let authorities = TrustStore::from_file(&self.ca_file)?;
        let pair = certificates::load_key_pair(certificate, key)?;
        let config = ServerConfig::builder_with_provider(certificates::provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| settings(&error))?
            .with_client_cert_verifier(Arc::new(CertVerifier::new(authorities)))
            .with_cert_resolver(pair);
        Ok(Arc::new(config))
    }
}
