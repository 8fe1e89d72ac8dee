//! The TLS setup of the client and peer listeners.

use std::sync::Arc;

use super::ServeError;
use crate::config::{Config, ListenTls, TlsSettings};
use crate::http::{self, Tls};
use crate::startup::start_error::StartError;
use crate::telemetry::metrics::Metrics;

/// The configured TLS for clients, if any.
pub(super) fn client_tls(config: &Config, metrics: &Metrics) -> Result<Option<Arc<Tls>>, ServeError> {
    let hosts = config
        .listen_client_urls
        .iter()
        .chain(&config.advertise_client_urls)
        .map(|url| url.host().to_owned())
        .collect();
    Ok(load_tls(config, config.tls.as_ref(), "client", hosts)?
        .map(|tls| Arc::new(tls.recording_in(metrics.client_certificates.clone(), metrics.served_users.clone()))))
}

/// The configured TLS for other members, if any.
pub(super) fn peer_tls(config: &Config) -> Result<Option<Arc<Tls>>, ServeError> {
    let hosts = config
        .listen_peer_urls
        .iter()
        .chain(&config.initial_advertise_peer_urls)
        .map(|url| url.host().to_owned())
        .collect();
    let tls = load_tls(config, config.peer_tls.as_ref(), "peer", hosts)?.map(Tls::for_peers);
    let tls = tls.map(|tls| {
        if config.peer_skip_client_san_verification {
            tls
        } else {
            tls.verify_remote_address()
        }
    });
    Ok(tls.map(Arc::new))
}

fn load_tls(
    config: &Config,
    tls: Option<&ListenTls>,
    dir: &str,
    hosts: Vec<String>,
) -> Result<Option<Tls>, ServeError> {
    let settings = match tls {
        None => return Ok(None),
        Some(ListenTls::Files(settings)) => settings.clone(),
        Some(ListenTls::SelfSigned(years)) => {
            let dir = config.data_dir.join("fixtures").join(dir);
            let made = http::self_signed(&dir, hosts, *years);
            let (certificate, key) =
                made.map_err(ServeError::system(format!("create a certificate in {}", dir.display())))?;
            TlsSettings {
                certificate,
                key,
                ..TlsSettings::default()
            }
        }
    };
    let tls = Tls::new(settings).map_err(|error| StartError::Setting(format!("cannot serve TLS: {error}")))?;
    Ok(Some(tls))
}
