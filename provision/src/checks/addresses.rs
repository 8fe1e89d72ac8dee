//! Resolves the names in the configuration, and lists this host's addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};

use crate::checks::measure_error::MeasureError;
use crate::config::{AdvertisedUrl, HttpUrl, Spec};

/// One name, and the result of the system's resolver.
#[derive(Clone, Debug)]
pub(crate) struct ResolvedName {
    pub(crate) name: String,
    pub(crate) owner: NameOwner,
    pub(crate) addresses: Result<BTreeSet<IpAddr>, MeasureError>,
}

/// The host that a name should resolve to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NameOwner {
    ThisHost,
    Peer,
}

/// Resolves the host names that members connect to: the peers' names, and the names that this host advertises.
pub(crate) fn resolve_names(spec: &Spec, peers: &[HttpUrl]) -> Vec<ResolvedName> {
    let by_address = spec.advertises_address();
    let to_clients = if by_address {
        &[]
    } else {
        spec.listen.advertise_client.as_slice()
    };
    let own = to_clients
        .iter()
        .chain(&spec.listen.advertise_peer)
        .filter_map(|url| match url {
            AdvertisedUrl::HostName { .. } => host_name(),
            AdvertisedUrl::Fixed(url) => url.host_name().map(str::to_owned),
        });
    let others = peers.iter().filter_map(|url| url.host_name());
    let own = own.map(|name| (NameOwner::ThisHost, name));
    let others = others.map(|name| (NameOwner::Peer, name.to_owned()));
    let all: BTreeSet<(NameOwner, String)> = own.chain(others).collect();
    all.into_iter()
        .map(|(owner, name)| ResolvedName {
            addresses: resolve(&name),
            name,
            owner,
        })
        .collect()
}

pub(crate) fn host_name() -> Option<String> {
    nix::unistd::gethostname().ok()?.into_string().ok()
}

fn resolve(name: &str) -> Result<BTreeSet<IpAddr>, MeasureError> {
    let found = (name, 0).to_socket_addrs();
    found
        .map(|found| found.map(|address| address.ip()).collect())
        .map_err(MeasureError::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::network::addresses::own_addresses;

    #[test]
    fn loopback_is_listed_and_localhost_resolves_to_it() {
        let own = own_addresses().expect("listed");
        let loopback = IpAddr::from([127, 0, 0, 1]);
        assert!(own.contains(&loopback), "{own:?}");
        let localhost = resolve("localhost").expect("resolved");
        assert!(localhost.iter().any(IpAddr::is_loopback));
        assert!(resolve("no-such-host.invalid").is_err());
    }

    #[test]
    fn names_are_resolved_once_and_ip_addresses_skipped() {
        let config = "\
[listen]
client = [\"http://127.0.0.1:2379\"]
advertise_client = [\"http://localhost:2379\"]
advertise_peer = [\"http://localhost:2380\", \"http://127.0.0.1:2382\"]
";
        let spec = crate::config::parse(config, None).expect("configuration");
        let peer = |text: &str| text.parse::<HttpUrl>().expect("address");
        let peers = [peer("http://n2.invalid:2380"), peer("http://192.0.2.1:2380")];
        let found: Vec<(NameOwner, String)> = resolve_names(&spec, &peers)
            .into_iter()
            .map(|name| (name.owner, name.name))
            .collect();
        let expected = [(NameOwner::ThisHost, "localhost"), (NameOwner::Peer, "n2.invalid")];
        assert_eq!(found, expected.map(|(owner, name)| (owner, name.to_owned())));
    }
}
