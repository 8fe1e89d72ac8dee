//! The names of a server's certificate that come from its host instead of its settings. Only a host with the CA gets
//! them, because the others may ask only for the names that their token has allowed.

use std::net::IpAddr;

use dns_lookup::{AddrInfoHints, getaddrinfo};

use super::names::advertised_names;
use super::{CertDir, PkiError, host_name};
use crate::config::{HttpUrl, LeafRole, Spec, is_certificate_name};
use crate::host::network::addresses::fixed_addresses;
use crate::paths;

/// The host's addresses and its [`dns_names`].
pub(super) fn all(dir: &CertDir, spec: &Spec, host: &str) -> Result<Vec<String>, PkiError> {
    let mut names = Vec::new();
    if spec.listen.client.iter().any(HttpUrl::is_wildcard) {
        names.extend(fixed_addresses()?.iter().map(ToString::to_string));
    }
    names.extend(dns_names(dir, spec, host));
    Ok(names)
}

/// The names at which other hosts find this one. That includes the host of its peer URL, which may be an address.
pub(super) fn dns_names(dir: &CertDir, spec: &Spec, host: &str) -> Vec<String> {
    if spec.listen.client.iter().all(HttpUrl::is_loopback) {
        return Vec::new();
    }

    let mut names = vec![host.to_owned()];
    names.extend(advertised_names(spec, LeafRole::Peer, host));
    if host == host_name() {
        // Neither source may keep the certificate from being renewed. The timer adds a name once it is known.
        names.extend(canonical_name(host));
        names.extend(std::fs::read_to_string(paths::SEED_FQDN));
    }

    // Clients may use a full name that the lookup has missed, or a former name of the host.
    if let Ok(Some(present)) = dir.leaf(LeafRole::Server) {
        let is_of_host = |name: &&String| {
            let label = name.split('.').next().unwrap_or_default();
            label == host || present.names.iter().any(|own| own == label)
        };
        let is_dns_name = |name: &&String| name.parse::<IpAddr>().is_err();
        names.extend(present.names.iter().filter(is_dns_name).filter(is_of_host).cloned());
    }
    names.retain(|name| is_certificate_name(name));
    names
}

/// The result of `hostname --fqdn`.
fn canonical_name(host: &str) -> Option<String> {
    let hints = AddrInfoHints {
        flags: nix::libc::AI_CANONNAME,
        ..AddrInfoHints::default()
    };
    getaddrinfo(Some(host), None, Some(hints)).ok()?.next()?.ok()?.canonname
}
