//! `[tls]`: whether clients and members use TLS, and the source of the certificates.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::alerts::Alerts;
use super::load::Validator;
use super::raw::{RawListen, spanned_or};
use super::spanned::Spanned;
use super::{AbsolutePath, HttpUrl, TimeSpan};
use crate::paths;

/// Minimum validity of a certificate. A shorter validity would leave no time to renew the certificate.
pub(crate) const VALIDITY_MIN: TimeSpan = TimeSpan::from_hours(1);
/// Maximum validity of a certificate. It is half the validity of the CA, because a certificate must not outlive its CA.
pub(crate) const VALIDITY_MAX: TimeSpan = TimeSpan::from_hours(24 * 1825);
/// The validity of the cluster's CA. A certificate with this validity begins and ends with its CA.
pub(crate) const CA_VALIDITY: TimeSpan = TimeSpan::from_hours(24 * 3650);
/// How often the timer looks for certificates that are due.
pub(crate) const RENEWAL_INTERVAL: TimeSpan = TimeSpan::from_hours(1);
/// Below this validity, the timer runs every [`SHORT_RENEWAL_INTERVAL`]. `pki/schedule.rs` asserts that both suffice.
pub(crate) const SHORT_VALIDITY: TimeSpan = TimeSpan::from_hours(12);
pub(crate) const SHORT_RENEWAL_INTERVAL: TimeSpan = TimeSpan::from_secs(5 * 60);
/// A renewal is overdue when only this part of the certificate's lifetime is left.
pub(crate) const OVERDUE_DIVISOR: i64 = 6;
/// Maximum number of names in one certificate. A longer list is assumed to be a mistake.
const NAMES_MAX: usize = 64;
/// Directories that must not hold the certificates, because the units' sandbox hides or replaces them, or because their
/// contents are lost at a reboot.
const FORBIDDEN_DIRS: [&str; 9] = [
    "/home", "/root", "/tmp", "/var/tmp", "/run", "/var/run", "/proc", "/sys", "/dev",
];

/// kubeadm's name for the certificate with which the Kubernetes API server connects to etcd.
pub(crate) const API_SERVER_CLIENT: &str = "apiserver-etcd-client";

/// The source of the certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TlsMode {
    /// No TLS.
    Off,
    /// The operator installs and renews the certificates.
    Files,
    /// `provision pki` issues and renews the certificates with the cluster's own CA.
    #[default]
    ClusterCa,
}

/// The kind of URL that a setting applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum UrlKind {
    Client,
    Peer,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawTls {
    pub(super) mode: Option<TlsMode>,
    dir: Option<Spanned<AbsolutePath>>,
    validity: Option<Spanned<TimeSpan>>,
    renew_at: Option<Spanned<f64>>,
    client_auth: Option<bool>,
    names_users: Option<bool>,
    require_users: Option<Spanned<bool>>,
    plain: Option<Spanned<Vec<UrlKind>>>,
    peer_ca: Option<Spanned<String>>,
    server_ca: Option<Spanned<String>>,
    kubeadm_dir: Option<Spanned<AbsolutePath>>,
    names: Option<Spanned<Vec<String>>>,
}

impl RawTls {
    pub(super) fn has_plain_urls(&self) -> bool {
        self.plain.as_ref().is_some_and(|kinds| !kinds.get_ref().is_empty())
    }
}

/// The TLS settings of the server.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Tls {
    pub(crate) mode: TlsMode,
    /// The directory of certificates and keys.
    pub(crate) dir: AbsolutePath,
    /// The validity of certificates from the cluster's own CA.
    pub(crate) validity: TimeSpan,
    /// The validity of an application's certificate, unless its table has one.
    pub(super) application_validity: TimeSpan,
    /// The fraction (0 to 1) of a certificate's validity period after which the certificate is renewed.
    pub(crate) renew_at: f64,
    /// Whether clients must present a certificate.
    pub(crate) client_auth: bool,
    /// Whether the common name of a client's certificate is its user name when authentication is enabled.
    pub(crate) names_users: bool,
    /// The operator's choice, if any. [`Spec::requires_users`](super::Spec::requires_users) has the effect.
    pub(crate) require_users: Option<bool>,
    /// The URLs that may use http although TLS is on.
    pub(crate) plain: Vec<UrlKind>,
    /// The CA file for peer connections, if it differs from the CA file for clients.
    pub(crate) peer_ca: Option<String>,
    /// The CA file that verifies the servers, if it differs from the CA file for clients. The server never reads it.
    pub(crate) server_ca: Option<String>,
    /// kubeadm's certificate directory. Its certificates for etcd are renewed, and copied to `dir`.
    pub(crate) kubeadm_dir: Option<AbsolutePath>,
    /// Extra names and addresses for the server's certificate, in addition to its listen and advertised addresses.
    pub(crate) names: Vec<String>,
}

/// The purpose of a host's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LeafRole {
    /// Presented to clients.
    Server,
    /// For connections between members, in both directions.
    Peer,
    /// For this host's own tools as clients.
    Client,
    /// For the scraper of `/metrics`.
    Metrics,
}

impl LeafRole {
    pub(crate) const ALL: [LeafRole; 4] = [LeafRole::Server, LeafRole::Peer, LeafRole::Client, LeafRole::Metrics];

    pub(crate) fn name(self) -> &'static str {
        match self {
            LeafRole::Server => "server",
            LeafRole::Peer => "peer",
            LeafRole::Client => "client",
            LeafRole::Metrics => "metrics",
        }
    }
}

impl fmt::Display for LeafRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

impl Tls {
    pub(crate) fn is_on(&self) -> bool {
        self.mode != TlsMode::Off
    }

    /// Whether `provision pki renew` and its timer renew the certificates.
    pub(crate) fn is_renewed(&self) -> bool {
        self.mode == TlsMode::ClusterCa || self.kubeadm_dir.is_some()
    }

    /// The certificate with which the Kubernetes API server connects, if kubeadm's certificates are renewed.
    pub(crate) fn api_server_certificate(&self) -> Option<AbsolutePath> {
        let path = format!("{}/{API_SERVER_CLIENT}.crt", self.kubeadm_dir.as_ref()?);
        Some(AbsolutePath::try_from(path).expect("a checked directory and a constant name"))
    }

    /// Whether the scheme of `url` is allowed for URLs of this `kind`.
    pub(super) fn allows(&self, kind: UrlKind, url: &HttpUrl) -> bool {
        url.is_https() == self.is_on() || (self.is_on() && self.plain.contains(&kind))
    }

    /// The file with the trusted CAs.
    pub(crate) fn ca_file(&self) -> AbsolutePath {
        self.file("ca.crt")
    }

    /// The name of the file with the CAs that verify a certificate of `role`.
    pub(crate) fn authorities_name(&self, role: LeafRole) -> &str {
        let own = match role {
            LeafRole::Server => self.server_ca.as_deref(),
            LeafRole::Peer => self.peer_ca.as_deref(),
            LeafRole::Client | LeafRole::Metrics => None,
        };
        own.unwrap_or("ca.crt")
    }

    pub(crate) fn authorities(&self, role: LeafRole) -> AbsolutePath {
        self.file(self.authorities_name(role))
    }

    pub(crate) fn certificate(&self, role: LeafRole) -> AbsolutePath {
        self.file(&format!("{role}.crt"))
    }

    pub(crate) fn key(&self, role: LeafRole) -> AbsolutePath {
        self.file(&format!("{role}.key"))
    }

    /// The roles that have a certificate in the directory.
    pub(crate) fn roles(&self) -> &'static [LeafRole] {
        match self.mode {
            TlsMode::Off => &[],
            // The metrics certificate is left out, because only the operator knows whether the scraper needs a
            // certificate.
            TlsMode::Files if self.client_auth => &LeafRole::ALL[..3],
            TlsMode::Files => &LeafRole::ALL[..2],
            TlsMode::ClusterCa => &LeafRole::ALL,
        }
    }

    fn file(&self, name: &str) -> AbsolutePath {
        AbsolutePath::try_from(format!("{}/{name}", self.dir))
            .expect("a checked directory and a constant name make a path")
    }

    /// Adds the certificates in the directory to the monitored ones, unless their role is already configured.
    pub(super) fn add_monitored_certificates(&self, mut alerts: Alerts) -> Alerts {
        let mut watch = |role: &str, path| {
            alerts.certificates.entry(role.to_owned()).or_insert(path);
        };
        for role in self.roles() {
            watch(role.name(), self.certificate(*role));
        }
        if self.is_on() {
            watch("ca", self.ca_file());
        }
        if self.server_ca.is_some() {
            watch("server-ca", self.authorities(LeafRole::Server));
        }
        if let Some(path) = self.api_server_certificate() {
            watch(API_SERVER_CLIENT, path);
        }
        alerts
    }
}

/// The time between two runs of the timer that renews certificates of this validity.
pub(crate) fn renewal_interval(validity: TimeSpan) -> TimeSpan {
    if validity < SHORT_VALIDITY {
        SHORT_RENEWAL_INTERVAL
    } else {
        RENEWAL_INTERVAL
    }
}

pub(super) fn check_tls(raw: &RawTls, validator: &mut Validator<'_>) -> Tls {
    let validity = spanned_or(raw.validity.as_ref(), TimeSpan::from_hours(24 * 90));
    if !(VALIDITY_MIN..=VALIDITY_MAX).contains(&validity) {
        let message = format!("tls.validity = \"{validity}\" must be {VALIDITY_MIN} to {VALIDITY_MAX}");
        validator.reject(raw.validity.as_ref().map(Spanned::span), message);
    }
    let renew_at = spanned_or(raw.renew_at.as_ref(), 0.66);
    if !(0.1..=0.9).contains(&renew_at) {
        let message = format!(
            "tls.renew_at = {renew_at} must be 0.1 to 0.9, the share of its validity after which a certificate is renewed"
        );
        validator.reject(raw.renew_at.as_ref().map(Spanned::span), message);
    }
    let tls = Tls {
        mode: raw.mode.unwrap_or_default(),
        dir: check_dir(raw, validator),
        validity,
        application_validity: spanned_or(raw.validity.as_ref(), CA_VALIDITY),
        renew_at,
        client_auth: raw.client_auth.unwrap_or(true),
        names_users: raw.names_users.unwrap_or(true),
        require_users: raw.require_users.as_ref().map(|given| *given.get_ref()),
        plain: raw.plain.clone().map(Spanned::into_inner).unwrap_or_default(),
        peer_ca: check_ca_file(raw, "peer", raw.peer_ca.as_ref(), validator),
        server_ca: check_ca_file(raw, "server", raw.server_ca.as_ref(), validator),
        kubeadm_dir: check_kubeadm_dir(raw, validator),
        names: check_names(raw, validator),
    };

    if raw.has_plain_urls() && !tls.is_on() {
        let message = "tls.plain keeps http URLs beside TLS, but TLS is off; set tls.mode, or remove it".to_owned();
        validator.reject(raw.plain.as_ref().map(Spanned::span), message);
    }
    if tls.require_users == Some(true) && !(tls.is_on() && tls.client_auth && tls.names_users) {
        let message = "tls.require_users needs TLS, with tls.client_auth and tls.names_users".to_owned();
        validator.reject(raw.require_users.as_ref().map(Spanned::span), message);
    }
    tls
}

/// Validates a setting that is only allowed when the operator provides the certificates.
fn files_mode_only<T: Clone>(
    raw: &RawTls,
    key: &str,
    given: Option<&Spanned<T>>,
    validator: &mut Validator<'_>,
) -> Option<T> {
    let given = given?;
    if raw.mode != Some(TlsMode::Files) {
        let message = format!("tls.{key} is only valid with tls.mode = \"files\"; remove it");
        validator.reject(Some(given.span()), message);
    }
    Some(given.get_ref().clone())
}

fn check_kubeadm_dir(raw: &RawTls, validator: &mut Validator<'_>) -> Option<AbsolutePath> {
    let given = raw.kubeadm_dir.as_ref()?;
    let dir = files_mode_only(raw, "kubeadm_dir", Some(given), validator)?;
    let own = raw.dir.as_ref().map(Spanned::get_ref);
    if own.is_some_and(|own| own.is_within(dir.as_str())) {
        let message = format!(
            "tls.dir must be outside tls.kubeadm_dir = \"{dir}\", because it receives copies of those files; omit tls.dir to use {}",
            paths::PKI_DIR
        );
        validator.reject(Some(given.span()), message);
    }
    Some(dir)
}

fn check_ca_file(
    raw: &RawTls,
    role: &str,
    given: Option<&Spanned<String>>,
    validator: &mut Validator<'_>,
) -> Option<String> {
    let given = given?;
    let name = files_mode_only(raw, &format!("{role}_ca"), Some(given), validator)?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if name.starts_with('.') || name.is_empty() || !name.bytes().all(is_allowed) {
        let message =
            format!("tls.{role}_ca = {name:?} must be the name of a file in tls.dir, such as \"{role}-ca.crt\"");
        validator.reject(Some(given.span()), message);
        return None;
    }
    Some(name)
}

fn check_dir(raw: &RawTls, validator: &mut Validator<'_>) -> AbsolutePath {
    let Some(given) = &raw.dir else {
        return AbsolutePath::from_static(paths::PKI_DIR);
    };
    let dir = given.get_ref();
    if let Some(forbidden) = FORBIDDEN_DIRS.iter().find(|forbidden| dir.is_within(forbidden)) {
        let message = format!(
            "tls.dir = \"{dir}\" cannot be used: the service's sandbox hides {forbidden}, or its contents are lost at a reboot; omit tls.dir to use {}",
            paths::PKI_DIR
        );
        validator.reject(Some(given.span()), message);
    }
    dir.clone()
}

fn check_names(raw: &RawTls, validator: &mut Validator<'_>) -> Vec<String> {
    let Some(given) = &raw.names else {
        return Vec::new();
    };
    let names = given.get_ref();
    if names.len() > NAMES_MAX {
        let message = format!("tls.names has more than {NAMES_MAX} names");
        validator.reject(Some(given.span()), message);
    }
    for name in names.iter().filter(|name| !is_certificate_name(name)) {
        let message = format!(
            "tls.names has {name:?}, which is neither an IP address nor a host name such as \"store.example.org\" or \"*.example.org\""
        );
        validator.reject(Some(given.span()), message);
    }
    names.clone()
}

/// Whether `text` is a valid name for a certificate: an IP address, a host name, or a wildcard such as `*.example.org`.
pub(crate) fn is_certificate_name(text: &str) -> bool {
    if text.parse::<std::net::IpAddr>().is_ok() {
        return true;
    }
    let name = text.strip_prefix("*.").unwrap_or(text);
    let is_label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    text.len() <= 253
        && name.split('.').all(is_label)
        // A name must contain a letter, because text with only digits and dots is a mistyped IP address.
        && name.bytes().any(|byte| byte.is_ascii_alphabetic())
}

/// Checks that every URL has the scheme that `[tls]` requires. Metrics URLs may use http: health and metrics contain no
/// data, and scrapers rarely have a certificate.
pub(super) fn check_schemes(raw: &RawListen, tls: &Tls, validator: &mut Validator<'_>) {
    for (key, kind, urls) in [
        ("listen.client", UrlKind::Client, &raw.client),
        ("listen.peer", UrlKind::Peer, &raw.peer),
        ("listen.advertise_client", UrlKind::Client, &raw.advertise_client),
        ("listen.advertise_peer", UrlKind::Peer, &raw.advertise_peer),
        ("listen.metrics", UrlKind::Client, &raw.metrics),
    ] {
        let Some(urls) = urls else { continue };
        if key == "listen.metrics" && tls.is_on() {
            continue;
        }
        check_scheme(key, kind, urls, tls, validator);
    }
}

/// Rejects http URLs if TLS is on, and https URLs if it is off.
fn check_scheme(key: &str, kind: UrlKind, urls: &Spanned<Vec<HttpUrl>>, tls: &Tls, validator: &mut Validator<'_>) {
    for url in urls.get_ref().iter().filter(|url| !tls.allows(kind, url)) {
        let message = if tls.is_on() {
            format!("{key} has {url}, but TLS is on; write https://{}", url.authority())
        } else {
            format!(
                "{key} has {url}, but TLS is off; set tls.mode = \"cluster-ca\" for certificates from provision or \"files\" for your own, or write http://{}",
                url.authority()
            )
        };
        validator.reject(Some(urls.span()), message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::load::{assert_single_issue, issues};
    use crate::config::{AdvertisedUrl, Profile, Spec, parse};

    #[test]
    fn tls_defaults_to_https_and_monitors_certificates() {
        let spec = Spec::defaults(Profile::Prod);
        assert_eq!(spec.local_client().to_string(), "https://127.0.0.1:2379");
        assert_eq!(spec.listen.peer[0].to_string(), "https://127.0.0.1:2380");
        assert_eq!(spec.listen.metrics[0].to_string(), "http://127.0.0.1:2381");
        let roles: Vec<&String> = spec.alerts.certificates.keys().collect();
        assert_eq!(roles, ["ca", "client", "metrics", "peer", "server"]);
    }

    #[test]
    fn configured_alert_certificate_overrides_default() {
        let text = "[alerts]\ncertificates = { server = \"/srv/x.crt\" }\n[tls]\nmode = \"files\"\n";
        let watched = parse(text, None).expect("good").alerts.certificates;
        assert_eq!(watched["server"].as_str(), "/srv/x.crt");
        assert_eq!(watched["peer"].as_str(), "/etc/holdfast/pki/peer.crt");
    }

    #[test]
    fn files_mode_needs_client_cert_only_with_client_auth() {
        let roles = |text: &str| {
            let text = format!("[tls]\nmode = \"files\"\n{text}");
            parse(&text, None).expect("good").tls.roles()
        };
        assert!(roles("").contains(&LeafRole::Client));
        assert!(!roles("client_auth = false\n").contains(&LeafRole::Client));
    }

    #[test]
    fn url_scheme_must_match_tls_mode() {
        let secure = "[listen]\nclient = [\"https://10.0.0.1:2379\"]\n[tls]\nmode = 'off'";
        for part in ["listen.client", "tls.mode = \"cluster-ca\"", "http://10.0.0.1:2379"] {
            assert_single_issue(secure, Some(2), part);
        }
        let plain = "[listen]\npeer = [\"http://10.0.0.1:2380\"]\nmetrics = [\"http://10.0.0.1:2381\"]\n[tls]\nmode = \"files\"\n";
        assert_single_issue(plain, Some(2), "https://10.0.0.1:2380");
        let off = "[listen]\nmetrics = [\"https://10.0.0.1:2381\"]\naccept_unauthenticated = true";
        assert_eq!(issues(off).len(), 1);
    }

    #[test]
    fn tls_plain_setting_allows_http_urls() {
        let text = |more: &str| {
            format!("[listen]\nclient = [\"https://10.0.0.1:2379\"]\npeer = [\"http://0.0.0.0:2380\"]\n[tls]\n{more}\n")
        };
        let spec = parse(&text("mode = \"files\"\nplain = [\"peer\"]"), None).expect("good");
        let advertised = &spec.listen.advertise_peer[0];
        let expected = AdvertisedUrl::HostName {
            port: 2380,
            secure: false,
        };
        assert_eq!(*advertised, expected);
        for more in ["mode = \"files\"", "mode = \"files\"\nplain = [\"client\"]"] {
            assert_eq!(issues(&text(more)).len(), 1, "{more}");
        }
    }

    #[test]
    fn errors_name_key_and_line() {
        for (line, key) in [
            ("validity = \"59m\"", "tls.validity"),
            ("validity = \"2000d\"", "tls.validity"),
            ("renew_at = 1.0", "tls.renew_at"),
            ("renew_at = nan", "tls.renew_at"),
            ("dir = \"/tmp/pki\"", "tls.dir"),
            ("names = [\"a b\"]", "tls.names"),
            ("names = [\"10.0.0\"]", "tls.names"),
            ("mode = \"on\"", "unknown value"),
            ("plain = [\"peer\"]\nmode = 'off'", "tls.plain"),
            ("require_users = true\nmode = 'off'", "tls.require_users"),
            ("peer_ca = \"x.crt\"", "tls.peer_ca"),
            ("server_ca = \"x.crt\"", "tls.server_ca"),
        ] {
            assert_single_issue(&format!("[tls]\n{line}\n"), Some(2), key);
        }
    }

    #[test]
    fn certificate_names_are_validated() {
        for good in ["10.0.0.1", "::1", "localhost", "a.example", "*.a.example"] {
            assert!(is_certificate_name(good), "{good}");
        }
        for bad in ["", "*", "*.", "a..b", "-a", "a-", "a_b", "1.2.3", "a.*.b", "ä.example"] {
            assert!(!is_certificate_name(bad), "{bad}");
        }
    }

    #[test]
    fn local_client_uses_advertised_url_in_files_mode_and_loopback_with_cluster_ca() {
        let text = "[listen]\nclient = [\"https://0.0.0.0:2379\"]\nadvertise_client = [\"https://a.example:2379\"]\n[tls]\nmode = \"MODE\"\n";
        for (mode, url) in [
            ("files", "https://a.example:2379"),
            ("cluster-ca", "https://127.0.0.1:2379"),
        ] {
            let spec = parse(&text.replace("MODE", mode), None).expect("good");
            assert_eq!(spec.local_client().to_string(), url);
        }
    }
}
