//! Derives the advertised URLs of a member that has none configured.

use std::net::IpAddr;

use super::address::{Address, ClientUrl, Door, PeerUrl};
use super::checked::Config;
use super::flags;
use super::initial_cluster::InitialMember;

impl Config {
    /// Replaces the default advertised URLs, which are only valid on this host, by URLs with the address `host`, if the
    /// member listens on all addresses. The port is the listener's. Returns whether a URL was replaced.
    ///
    /// These are etcd's rules, with one exception: an initial cluster that names the default URL keeps it.
    pub fn advertise_host(&mut self, host: IpAddr) -> bool {
        let of_clients = own_url(&self.listen_client_urls[0], host).filter(|_| {
            is_default(
                &self.advertise_client_urls,
                flags::LISTEN_CLIENT_URLS.default,
            )
        });
        let of_members = own_url(&self.listen_peer_urls[0], host)
            .filter(|_| {
                is_default(
                    &self.initial_advertise_peer_urls,
                    flags::LISTEN_PEER_URLS.default,
                )
            })
            .filter(|_| self.names_default_url_alone_or_not());
        let is_told = of_clients.is_some() || of_members.is_some();
        if let Some(url) = of_clients {
            let url =
                ClientUrl::to_advertise(&url).expect("an address and a port make a valid URL");
            self.advertise_client_urls = vec![url];
        }
        if let Some(url) = of_members {
            let url = PeerUrl::to_advertise(&url).expect("an address and a port make a valid URL");
            if let [own] = self.initial_cluster.as_mut_slice()
                && is_default(&own.peer_urls, flags::LISTEN_PEER_URLS.default)
            {
                own.peer_urls = vec![url.clone()];
            }
            self.initial_advertise_peer_urls = vec![url];
        }
        is_told
    }

    /// Whether the initial cluster has only one member, or does not contain the default URL.
    fn names_default_url_alone_or_not(&self) -> bool {
        let is_local =
            |member: &InitialMember| is_default(&member.peer_urls, flags::LISTEN_PEER_URLS.default);
        self.initial_cluster.len() == 1 || !self.initial_cluster.iter().any(is_local)
    }
}

/// The URL of `listen` with the address `host`, if `listen` binds the IPv4 wildcard address.
fn own_url(listen: &Address, host: IpAddr) -> Option<String> {
    let Some(Door::Port(address)) = listen.door() else {
        return None;
    };
    let is_everywhere = address.is_ipv4() && address.ip().is_unspecified();
    // Like etcd, keep the scheme of the default URL.
    is_everywhere.then(|| format!("http://{}", std::net::SocketAddr::new(host, address.port())))
}

fn is_default<U: std::ops::Deref<Target = Address>>(urls: &[U], default: &str) -> bool {
    urls.len() == 1 && urls[0].as_str() == default
}
