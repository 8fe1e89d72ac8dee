//! Settings of the discovery service through which the members of a new cluster find each other.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::error::ConfigError;
use super::flags;
use super::initial_cluster::lists_members;
use super::listen_tls::key_pair;
use super::raw::RawSettings;

/// An existing etcd cluster in which the members of a new cluster register under a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Discovery {
    /// The token, which is also the new cluster's token.
    pub token: String,
    /// The endpoints of the discovery cluster, as URLs or `host:port`.
    pub endpoints: Vec<String>,
    /// Timeout for connecting.
    pub dial_timeout: Duration,
    /// Timeout for requests.
    pub request_timeout: Duration,
    /// Idle time before a keepalive ping.
    pub keepalive_time: Duration,
    /// Timeout for the response to a ping.
    pub keepalive_timeout: Duration,
    /// TLS settings; if set, endpoints without a scheme use TLS, too.
    pub tls: Option<DiscoveryTls>,
    /// The user that registers this member.
    pub user: Option<DiscoveryUser>,
}

/// TLS settings of a client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiscoveryTls {
    /// File of trusted CA certificates; `None` is the system CA store.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its key.
    pub key_pair: Option<(PathBuf, PathBuf)>,
    /// Whether to accept any server certificate.
    pub skip_verify: bool,
}

/// A name and a password.
#[derive(Clone, PartialEq, Eq)]
pub struct DiscoveryUser {
    pub name: String,
    /// The password, masked in the log.
    pub password: String,
}

impl fmt::Debug for DiscoveryUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:***", self.name)
    }
}

/// Checks that the settings select one way to find the initial members. etcd demands this even of a member with data.
pub(super) fn check_bootstrap_flags(settings: &RawSettings) -> Result<(), ConfigError> {
    let (token, endpoints, domain) = (flags::DISCOVERY_TOKEN, flags::DISCOVERY_ENDPOINTS, flags::DISCOVERY_SRV);
    let (is_listed, has_domain) = (lists_members(settings), domain.get(settings).is_some());
    let incomplete = "both --discovery-token and --discovery-endpoints must be set";
    match (token.get(settings), endpoints.get(settings)) {
        (None, None) if is_listed && has_domain => {
            let reason = "multiple discovery or bootstrap flags are set. Choose one of \
                          \"initial-cluster\" or \"discovery-srv\"";
            Err(domain.invalid(settings, reason))
        }
        (None, None) => Ok(()),
        (Some(_), None) => Err(token.invalid(settings, incomplete)),
        (None, Some(_)) => Err(endpoints.invalid(settings, incomplete)),
        (Some(_), Some(urls)) if urls.text.split(',').any(|part| part.trim().is_empty()) => {
            let reason = "--discovery-endpoints must not contain empty endpoints";
            Err(endpoints.invalid(settings, reason))
        }
        (Some(_), Some(_)) if is_listed || has_domain => {
            let reason = "multiple discovery or bootstrap flags are set. Choose one of \
                          \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"";
            Err(endpoints.invalid(settings, reason))
        }
        (Some(_), Some(_)) => Ok(()),
    }
}

pub(super) fn discovery(settings: &RawSettings) -> Result<Option<Discovery>, ConfigError> {
    let (token, endpoints) = (flags::DISCOVERY_TOKEN, flags::DISCOVERY_ENDPOINTS);
    if token.get(settings).is_none() {
        return Ok(None);
    }
    let word = token.text(settings);
    if word.contains('/') || word.chars().any(char::is_control) {
        return Err(token.invalid(settings, "expected a word without '/'"));
    }
    Ok(Some(Discovery {
        token: word.to_owned(),
        endpoints: endpoints.parts(settings),
        dial_timeout: flags::DISCOVERY_DIAL_TIMEOUT.read(settings)?,
        request_timeout: flags::DISCOVERY_REQUEST_TIMEOUT.read(settings)?,
        keepalive_time: flags::DISCOVERY_KEEPALIVE_TIME.read(settings)?,
        keepalive_timeout: flags::DISCOVERY_KEEPALIVE_TIMEOUT.read(settings)?,
        tls: tls(settings)?,
        user: user(settings)?,
    }))
}

fn tls(settings: &RawSettings) -> Result<Option<DiscoveryTls>, ConfigError> {
    let tls = DiscoveryTls {
        ca_file: flags::DISCOVERY_CACERT.path(settings),
        key_pair: key_pair(settings, flags::DISCOVERY_CERT, flags::DISCOVERY_KEY)?,
        skip_verify: flags::DISCOVERY_INSECURE_SKIP_TLS_VERIFY.read(settings)?,
    };
    let is_plain = flags::DISCOVERY_INSECURE_TRANSPORT.read(settings)?;
    Ok(Some(tls).filter(|tls| !is_plain || *tls != DiscoveryTls::default()))
}

fn user(settings: &RawSettings) -> Result<Option<DiscoveryUser>, ConfigError> {
    let password = flags::DISCOVERY_PASSWORD.get(settings);
    let Some(user) = flags::DISCOVERY_USER.get(settings) else {
        return match password {
            None => Ok(None),
            // Do not quote the flag's value in the error message, because the value is a password.
            Some(_) => Err(ConfigError::new("--discovery-password needs --discovery-user")),
        };
    };
    let (name, password) = match (password, user.text.split_once(':')) {
        (Some(password), _) => (user.text.as_str(), password.text.as_str()),
        (None, Some((name, password))) => (name, password),
        (None, None) => {
            let reason = "needs a password: set --discovery-password, or write NAME:PASSWORD";
            return Err(flags::DISCOVERY_USER.invalid(settings, reason));
        }
    };
    Ok(Some(DiscoveryUser {
        name: name.to_owned(),
        password: password.to_owned(),
    }))
}
