//! Whether the host's firewall admits clients and members.

use std::collections::BTreeSet;

use crate::config::{CA_VALIDITY, Cluster, HttpUrl, Spec, TlsMode};
use crate::host::network::admission::{Filter, Filters};
use crate::pki::{CertDir, SIGNER_PORT};

/// The firewall's state for the server's ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Firewall {
    /// No rule is known to close a port.
    Open,
    /// The kernel admits no other host to these ports.
    Closed(Filter, Vec<u16>),
    /// The rules cannot be read, for this reason.
    Unreadable(String),
}

/// Reads the kernel's rules for the ports that other hosts must reach.
pub(crate) fn firewall(spec: &Spec) -> Firewall {
    let ports = ports(spec);
    if ports.is_empty() {
        return Firewall::Open;
    }

    let of_host = Filters::read();
    let closure = |port: u16| match of_host.blocking_all(&[port], None)? {
        // The signer has its own unit.
        Filter::Unit if port == SIGNER_PORT => None,
        filter => Some((filter, port)),
    };
    let (filters, closed): (Vec<_>, Vec<_>) = ports.into_iter().filter_map(closure).unzip();
    match filters.first() {
        Some(filter) => Firewall::Closed(*filter, closed),
        // firewalld and ufw work without that program.
        None if of_host.lacks_nft() => Firewall::Unreadable("nft is not installed".to_owned()),
        None => of_host.ruleset_error().map_or(Firewall::Open, Firewall::Unreadable),
    }
}

/// The ports on which the server and the signing service listen for other hosts.
fn ports(spec: &Spec) -> BTreeSet<u16> {
    let listen = &spec.listen;
    let mut urls = Vec::from_iter(&listen.client);
    // `deploy` listens for scrapes on all addresses by default, and a closed port must not keep a host from joining.
    urls.extend(
        listen
            .metrics
            .iter()
            .filter(|url| spec.cluster == Cluster::Single || !url.is_wildcard()),
    );
    if spec.cluster != Cluster::Single {
        urls.extend(&listen.peer);
    }
    let mut ports: BTreeSet<u16> = urls
        .into_iter()
        .filter(|url| !url.is_loopback())
        .map(HttpUrl::port)
        .collect();

    let has_renewing_client = spec
        .clients
        .iter()
        .any(|client| client.validity(&spec.tls) < CA_VALIDITY);
    // Any host without certificates may become the one with the CA.
    let may_sign = CertDir::for_host(&spec.tls).has_authority() || !spec.tls.ca_file().as_path().exists();
    if spec.tls.mode == TlsMode::ClusterCa && (spec.cluster != Cluster::Single || has_renewing_client) && may_sign {
        ports.insert(SIGNER_PORT);
    }
    ports
}
