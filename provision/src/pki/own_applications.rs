//! The files that a single host keeps for its applications, in `/etc/holdfast/clients`.
//!
//! The host writes them from its own address and with its own CA. The address in them may be that of another machine, if
//! this one is a clone.

use std::path::Path;

use super::{ApplicationDir, Applications, CertDir, PkiError, cert_dir, host_name, read_clock};
use crate::config::{AdvertisedUrl, Cluster, Host, Spec};
use crate::host::network::addresses::primary_address;
use crate::paths::CLIENTS_DIR;

/// The endpoints of a single host. Other hosts may be unable to resolve its name, so they get its address.
pub(crate) fn own_endpoints(spec: &Spec) -> Vec<String> {
    let is_local = |url: &&AdvertisedUrl| matches!(url, AdvertisedUrl::Fixed(url) if url.is_loopback());
    let endpoint = spec
        .listen
        .advertise_client
        .iter()
        .min_by_key(is_local)
        .map(|url| match url {
            AdvertisedUrl::Fixed(url) => url.to_string(),
            AdvertisedUrl::HostName { port, .. } => {
                let host = primary_address().map_or_else(|| Host::Name(host_name()), Host::Ip);
                format!("https://{host}:{port}")
            }
        });
    Vec::from_iter(endpoint)
}

/// Brings the existing directories up to date, and returns the errors of those that stay as they are.
pub(super) fn refresh(dir: &CertDir, spec: &Spec, now: u64) -> Result<Vec<PkiError>, PkiError> {
    if spec.cluster != Cluster::Single || spec.clients.is_empty() || !dir.has_authority() {
        return Ok(Vec::new());
    }
    let (authority, applications) = (dir.authority()?, Applications::read(dir)?);
    let bundle = cert_dir::read(&dir.bundle_path())?.unwrap_or_else(|| authority.pem().to_owned());
    let (endpoints, clock) = (own_endpoints(spec), read_clock(dir, &spec.tls, now));

    let mut errors = Vec::new();
    for client in &spec.clients {
        let path = Path::new(CLIENTS_DIR).join(&client.name);
        let refresh = || {
            let mut files = ApplicationDir::open(&path)?;
            files.settings.endpoints.clone_from(&endpoints);
            files.write_settings(&bundle)?;
            let user = applications.revoked.user_of(&client.name);
            files.renew_if_due(&authority, &user, client.validity(&spec.tls), clock)
        };
        if path.exists() {
            errors.extend(refresh().err());
        }
    }
    Ok(errors)
}
