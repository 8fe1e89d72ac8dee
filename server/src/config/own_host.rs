//! Derives the advertised URLs of a member that has none configured.

use std::net::IpAddr;

use super::address::{Address, BindAddress, ClientUrl, PeerUrl};
use super::flags;
use super::initial_cluster::InitialMember;
use super::validated::Config;

const DEFAULT_CLIENT_URL: &str = flags::LISTEN_CLIENT_URLS.default;
const DEFAULT_PEER_URL: &str = flags::LISTEN_PEER_URLS.default;

impl Config {
    /// Replaces the default advertised URLs, which are only valid on this host, by URLs with the address `host`, if the
    /// member listens on all addresses. The port is the listener's. Returns whether a URL was replaced.
    ///
    /// These are etcd's rules, with one exception: the default peer URL is kept if an initial cluster of several
    /// members contains it.
    pub fn advertise_host(&mut self, host: IpAddr) -> bool {
        let client_url = own_url(&self.listen_client_urls[0], host)
            .filter(|_| is_default(&self.advertise_client_urls, DEFAULT_CLIENT_URL));
        let peer_url = own_url(&self.listen_peer_urls[0], host)
            .filter(|_| is_default(&self.initial_advertise_peer_urls, DEFAULT_PEER_URL))
            .filter(|_| self.can_replace_default_peer_url());
        let is_replaced = client_url.is_some() || peer_url.is_some();
        if let Some(url) = client_url {
            let url = ClientUrl::to_advertise(&url).expect("an address and a port make a valid URL");
            self.advertise_client_urls = vec![url];
        }
        if let Some(url) = peer_url {
            let url = PeerUrl::to_advertise(&url).expect("an address and a port make a valid URL");
            if let [own] = self.initial_cluster.as_mut_slice()
                && is_default(&own.peer_urls, DEFAULT_PEER_URL)
            {
                own.peer_urls = vec![url.clone()];
            }
            self.initial_advertise_peer_urls = vec![url];
        }
        is_replaced
    }

    /// The client URLs to publish while the host has this address. URLs with TLS keep their name unless the flag has their
    /// scheme, because the certificate may be valid only for that name.
    pub fn client_urls_at(&self, address: Option<IpAddr>) -> Vec<String> {
        let (name, schemes) = match self.advertise_address_for.strip_prefix("https://") {
            Some(name) => (name, &["http", "https"][..]),
            None => (self.advertise_address_for.as_str(), &["http"][..]),
        };
        let host = format!("://{name}:");
        let with_address = |url: &ClientUrl| {
            let (scheme, port) = url.as_str().split_once(&host)?;
            let address = std::net::SocketAddr::new(address?, port.parse().ok()?);
            schemes.contains(&scheme).then(|| format!("{scheme}://{address}"))
        };
        self.advertise_client_urls
            .iter()
            .map(|url| with_address(url).unwrap_or_else(|| url.to_string()))
            .collect()
    }

    /// Whether the initial cluster has only one member, or does not contain the default URL.
    fn can_replace_default_peer_url(&self) -> bool {
        let is_local = |member: &InitialMember| is_default(&member.peer_urls, DEFAULT_PEER_URL);
        self.initial_cluster.len() == 1 || !self.initial_cluster.iter().any(is_local)
    }
}

/// The URL of `listen` with the address `host`, if `listen` binds the IPv4 wildcard address.
fn own_url(listen: &Address, host: IpAddr) -> Option<String> {
    let Some(BindAddress::Port(address)) = listen.bind_address() else {
        return None;
    };
    let is_wildcard = address.is_ipv4() && address.ip().is_unspecified();
    // Like etcd, keep the scheme of the default URL.
    is_wildcard.then(|| format!("http://{}", std::net::SocketAddr::new(host, address.port())))
}

fn is_default<U: std::ops::Deref<Target = Address>>(urls: &[U], default: &str) -> bool {
    urls.len() == 1 && urls[0].as_str() == default
}
