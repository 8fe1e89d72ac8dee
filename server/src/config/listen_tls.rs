//! The certificates that the listeners use, and the clients that they accept.

use std::path::PathBuf;

use super::error::{ConfigError, Source};
use super::flag::{Flag, List, Text};
use super::flags;
use super::notice::Notice;
use super::raw::RawSettings;
use super::tls::{TlsSettings, cipher_suite};

/// TLS settings of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "a program has only two of these, for clients and for members"
)]
pub enum ListenTls {
    /// The certificate comes from files.
    Files(TlsSettings),
    /// The certificate is self-signed, generated at the first start and valid for this number of years.
    SelfSigned(u64),
}

pub(super) fn tls(settings: &RawSettings, notes: &mut Vec<Notice>) -> Result<Option<ListenTls>, ConfigError> {
    let common = common_tls(settings, Some(notes))?;
    flags::SELF_SIGNED_CERT_VALIDITY.read(settings)?;
    let client_auth = flags::CLIENT_CERT_AUTH.read(settings)?;
    let listeners = [
        flags::LISTEN_CLIENT_URLS,
        flags::LISTEN_CLIENT_HTTP_URLS,
        flags::LISTEN_METRICS_URLS,
    ];
    let uses_https = first_https(settings, &listeners);
    let files = key_pair(settings, flags::CERT_FILE, flags::KEY_FILE);
    if uses_https.is_none() && files != Ok(None) {
        // As in etcd, the files need not exist, and one of the two may be unset.
        notes.push(certificate_unused(settings, flags::LISTEN_CLIENT_URLS));
        return Ok(None);
    }
    let Some((certificate, key)) = files? else {
        return match (uses_https, flags::AUTO_TLS.read(settings)?) {
            (_, true) => self_signed(settings).map(Some),
            (None, false) => Ok(None),
            (Some(flag), false) if flag.name == flags::LISTEN_METRICS_URLS.name => {
                let reason = "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url";
                Err(flag.invalid(settings, reason))
            }
            (Some(flag), false) => {
                let address = flag.text(settings).split(',').map(str::trim).find_map(|url| {
                    url.strip_prefix("https://")
                        .or_else(|| url.strip_prefix("unixs:").map(|of| of.trim_start_matches('/')))
                });
                let reason = format!(
                    "cannot listen on TLS for {}: KeyFile and CertFile are not presented; set \
                     --cert-file and --key-file, or --auto-tls",
                    address.unwrap_or_default()
                );
                Err(flag.invalid(settings, reason))
            }
        };
    };
    Ok(Some(ListenTls::Files(TlsSettings {
        certificate,
        key,
        ca_file: flags::TRUSTED_CA_FILE.path(settings),
        crl_file: flags::CLIENT_CRL_FILE.path(settings),
        client_auth,
        allowed_hostnames: flags::CLIENT_CERT_ALLOWED_HOSTNAME.parts(settings),
        allowed_common_names: flags::CLIENT_CERT_ALLOWED_CN.parts(settings),
        ..common
    })))
}

pub(super) fn peer_tls(settings: &RawSettings, notes: &mut Vec<Notice>) -> Result<Option<ListenTls>, ConfigError> {
    let common = common_tls(settings, None)?;
    let uses_https = first_https(settings, &[flags::LISTEN_PEER_URLS]);
    let authorities = flags::PEER_TRUSTED_CA_FILE.path(settings);
    let files = key_pair(settings, flags::PEER_CERT_FILE, flags::PEER_KEY_FILE)?;
    let Some((certificate, key)) = files else {
        return match (uses_https, flags::PEER_AUTO_TLS.read(settings)?) {
            (_, true) => self_signed(settings).map(Some),
            (None, false) => {
                notes.extend(authorities.map(|_| Notice::FlagIgnored {
                    name: format!("--{}", flags::PEER_TRUSTED_CA_FILE.name),
                }));
                Ok(None)
            }
            (Some(flag), false) => Err(flag.invalid(
                settings,
                "https needs a certificate, but KeyFile and CertFile are not presented: set \
                 --peer-cert-file and --peer-key-file, or --peer-auto-tls",
            )),
        };
    };
    let common_names = flags::PEER_CERT_ALLOWED_CN;
    let allowed_common_names = common_names.parts(settings);
    let allowed_hostnames = flags::PEER_CERT_ALLOWED_HOSTNAME.parts(settings);
    if common_names.get(settings).is_some() && !allowed_hostnames.is_empty() {
        let reason = format!("AllowedCNs and AllowedHostnames are mutually exclusive ({allowed_hostnames:?})");
        return Err(common_names.invalid(settings, reason));
    }
    let client_key_pair = key_pair(settings, flags::PEER_CLIENT_CERT_FILE, flags::PEER_CLIENT_KEY_FILE)?;
    let client_auth = flags::PEER_CLIENT_CERT_AUTH.read(settings)?;
    if uses_https.is_none() {
        notes.push(certificate_unused(settings, flags::LISTEN_PEER_URLS));
    }
    Ok(Some(ListenTls::Files(TlsSettings {
        certificate,
        key,
        client_auth,
        ca_file: authorities,
        // Connections to other members use the files above, but only a listener uses this one.
        crl_file: uses_https.and(flags::PEER_CRL_FILE.path(settings)),
        allowed_hostnames,
        allowed_common_names,
        client_key_pair,
        ..common
    })))
}

/// The common settings for clients and members: TLS versions and cipher suites.
fn common_tls(settings: &RawSettings, notes: Option<&mut Vec<Notice>>) -> Result<TlsSettings, ConfigError> {
    let version = |flag: Flag<Text>| match flag.get(settings) {
        None => Ok(None),
        Some(setting) if setting.text == "TLS1.2" => Ok(Some(2)),
        Some(setting) if setting.text == "TLS1.3" => Ok(Some(3)),
        Some(_) => Err(flag.invalid(settings, "expected TLS1.2 or TLS1.3")),
    };
    let (oldest, newest) = (version(flags::TLS_MIN_VERSION)?, version(flags::TLS_MAX_VERSION)?);
    if let (Some(3), Some(2)) = (oldest, newest) {
        let reason = "min version (TLS1.3) is greater than max version (TLS1.2)".to_owned();
        return Err(ConfigError::new(reason));
    }
    let (cipher_suites, unknown) = flags::CIPHER_SUITES
        .parts(settings)
        .into_iter()
        .partition::<Vec<_>, _>(|name| cipher_suite(name).is_some());
    if let Some(notes) = notes {
        notes.extend(unknown.into_iter().map(|name| Notice::CipherSuiteUnknown { name }));
    }
    Ok(TlsSettings {
        cipher_suites,
        only_1_3: oldest == Some(3),
        only_1_2: newest == Some(2),
        ..TlsSettings::default()
    })
}

fn self_signed(settings: &RawSettings) -> Result<ListenTls, ConfigError> {
    let flag = flags::SELF_SIGNED_CERT_VALIDITY;
    match (flag.read(settings)?, flag.get(settings).map(|set| &set.source)) {
        // In a file, etcd takes 0 as the default.
        (0, Some(Source::File { .. })) => Ok(ListenTls::SelfSigned(1)),
        (0, _) => {
            let reason = "selfSignedCertValidity is invalid,it should be greater than 0";
            Err(flag.invalid(settings, reason))
        }
        (years, _) => Ok(ListenTls::SelfSigned(years)),
    }
}

/// Reads the paths of a certificate and its key. Setting only one of the two is an error.
pub(super) fn key_pair(
    settings: &RawSettings,
    certificate: Flag<Text>,
    key: Flag<Text>,
) -> Result<Option<(PathBuf, PathBuf)>, ConfigError> {
    let one = match (certificate.path(settings), key.path(settings)) {
        (Some(certificate), Some(key)) => return Ok(Some((certificate, key))),
        (None, None) => return Ok(None),
        (Some(_), None) => certificate,
        (None, Some(_)) => key,
    };
    let reason = format!(
        "KeyFile and CertFile must both be present; set --{} and --{}",
        certificate.name, key.name
    );
    Err(one.invalid(settings, reason))
}

fn certificate_unused(settings: &RawSettings, listener: Flag<List>) -> Notice {
    Notice::CertificateUnused {
        url: listener.text(settings).to_owned(),
    }
}

/// Returns the first flag in `listeners` that has a URL with TLS.
fn first_https(settings: &RawSettings, listeners: &[Flag<List>]) -> Option<Flag<List>> {
    let uses_tls = |flag: &&Flag<List>| {
        flag.text(settings)
            .split(',')
            .map(|url| url.trim().to_ascii_lowercase())
            .any(|url| url.starts_with("https:") || url.starts_with("unixs:"))
    };
    listeners.iter().find(uses_tls).copied()
}
