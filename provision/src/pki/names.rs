//! The names and addresses that a certificate must contain, derived from the configuration.

use crate::config::{AdvertisedUrl, HttpUrl, LeafRole, Spec};
use crate::desired::render::PEER_COMMON_NAME;

/// The common name of the client certificate, and thus the user name of this host's tools if authentication is enabled.
/// It is `root` because maintenance needs all permissions.
const CLIENT_COMMON_NAME: &str = "root";

/// Names and addresses for a role's certificate on the host named `host`, without duplicates.
pub(crate) fn names(spec: &Spec, role: LeafRole, host: &str) -> Vec<String> {
    let listen = &spec.listen;
    let mut names = NameList(Vec::new());
    match role {
        LeafRole::Server => {
            names.add_advertised(&listen.advertise_client, host);
            names.add_listen_urls(&listen.client);
            names.add_listen_urls(&spec.client_http_listeners());
            names.add_listen_urls(&listen.metrics);
            for name in &spec.tls.names {
                names.add(name);
            }
            for local in ["localhost", "127.0.0.1", "::1"] {
                names.add(local);
            }
        }
        LeafRole::Peer => {
            names.add_advertised(&listen.advertise_peer, host);
            names.add_listen_urls(&listen.peer);
        }
        // These roles only act as clients, so their certificates need no addresses.
        LeafRole::Client | LeafRole::Metrics => {}
    }
    names.0
}

/// The names that are advertised for the host named `host`.
pub(super) fn advertised_names(spec: &Spec, role: LeafRole, host: &str) -> Vec<String> {
    let mut names = NameList(Vec::new());
    match role {
        LeafRole::Server => names.add_advertised(&spec.listen.advertise_client, host),
        LeafRole::Peer => names.add_advertised(&spec.listen.advertise_peer, host),
        LeafRole::Client | LeafRole::Metrics => {}
    }
    names.0
}

/// The common name of a role's certificate.
pub(crate) fn common_name(role: LeafRole, names: &[String]) -> String {
    match role {
        LeafRole::Server => names.first().map_or("holdfast", String::as_str),
        LeafRole::Peer => PEER_COMMON_NAME,
        LeafRole::Client => CLIENT_COMMON_NAME,
        LeafRole::Metrics => "metrics",
    }
    .chars()
    // Truncate to the maximum length that X.509 allows for a common name.
    .take(64)
    .collect()
}

/// The host name, as in systemd's `%H`.
pub(crate) fn host_name() -> String {
    nix::unistd::gethostname()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default()
}

struct NameList(Vec<String>);

impl NameList {
    fn add(&mut self, name: &str) {
        if !name.is_empty() && !self.0.iter().any(|known| known == name) {
            self.0.push(name.to_owned());
        }
    }

    fn add_advertised(&mut self, urls: &[AdvertisedUrl], host: &str) {
        for url in urls {
            match url {
                AdvertisedUrl::HostName { .. } => self.add(host),
                AdvertisedUrl::Fixed(url) => self.add(&url.host().bare()),
            }
        }
    }

    fn add_listen_urls(&mut self, urls: &[HttpUrl]) {
        for url in urls.iter().filter(|url| !url.is_wildcard()) {
            self.add(&url.host().bare());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    #[track_caller]
    fn check(listen: &str, role: LeafRole, expected: &[&str]) {
        let text = format!("[tls]\nmode = \"cluster-ca\"\nnames = [\"store.example\"]\n[listen]\n{listen}\n");
        let spec = config::parse(&text, None).expect("good");
        assert_eq!(names(&spec, role, "n1"), expected);
    }

    #[test]
    fn certificate_covers_listen_and_advertised_names() {
        let all = "client = [\"https://0.0.0.0:2379\"]\npeer = [\"https://[::]:2380\"]";
        check(
            all,
            LeafRole::Server,
            &["n1", "127.0.0.1", "store.example", "localhost", "::1"],
        );
        check(all, LeafRole::Peer, &["n1"]);
        let fixed = "peer = [\"https://[fd00::1]:2380\"]\nadvertise_peer = [\"https://a.example:2380\"]";
        check(fixed, LeafRole::Peer, &["a.example", "fd00::1"]);
        check(all, LeafRole::Client, &[]);
    }

    #[test]
    fn only_peer_certificates_use_peer_common_name() {
        let named = |role| common_name(role, &["n1".to_owned()]);
        assert_eq!(named(LeafRole::Server), "n1");
        assert_eq!(named(LeafRole::Peer), "holdfast-peer");
        assert_eq!(named(LeafRole::Client), "root");
    }
}
