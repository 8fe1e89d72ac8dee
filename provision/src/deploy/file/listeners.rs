//! The listeners of a host in a cluster's file.

use std::net::Ipv4Addr;

use toml::Value;

use super::settings::Settings;
use crate::config::{Host, HttpUrl};

pub(crate) const KEYS: [&str; 3] = ["listen.client", "listen.peer", "listen.metrics"];

/// A cluster's file has its own defaults for these keys, because the list of members follows from them. So an image's
/// values for them never apply.
pub(crate) const KEYS_OF_CLUSTER_FILE: [&str; 4] = ["tls.mode", KEYS[0], KEYS[1], KEYS[2]];

/// Whether a cluster's file that lacks `key` gives a host with IPv4 this value, which is in TOML notation.
pub(crate) fn is_default_of_cluster_file(key: &str, value: &str) -> bool {
    let defaults = with_defaults(&Host::Ip(Ipv4Addr::LOCALHOST.into()), &Settings::default());
    defaults
        .get(key)
        .is_some_and(|default| value.parse().ok().as_ref() == Some(default))
}

/// Adds the defaults in which a cluster differs from a single host: TLS is on, and members listen on all addresses.
pub(super) fn with_defaults(address: &Host, given: &Settings) -> Settings {
    let mut defaults = Settings::default();
    defaults.set("tls.mode", "cluster-ca");
    let is_off = given.get("tls.mode").and_then(Value::as_str) == Some("off");
    let plain = given.get("tls.plain").and_then(Value::as_array);
    let any = wildcard(address);
    for (kind, port) in [("client", 2379), ("peer", 2380)] {
        let is_plain = is_off || plain.is_some_and(|plain| plain.contains(&kind.into()));
        let scheme = if is_plain { "http" } else { "https" };
        let urls = vec![format!("{scheme}://{any}:{port}")];
        defaults.set(&format!("listen.{kind}"), urls);
    }
    defaults.set("listen.metrics", vec![format!("http://{any}:2381")]);
    defaults.merged(given)
}

/// The only member of a cluster needs no peer port on the network.
pub(super) fn keep_local_peer(address: &Host, settings: &mut Settings) {
    let Some(peer) = only_loopback(settings, "listen.peer").filter(|peer| peer.host() != address) else {
        return;
    };
    let mut defaults = Settings::default();
    defaults.set("listen.advertise_peer", vec![peer.to_string()]);

    // A host would derive this from its peer URL.
    if let Some(client) = urls(settings, "listen.client").into_iter().find(HttpUrl::is_wildcard) {
        defaults.set(
            "listen.advertise_client",
            vec![format!("{}://{address}:{}", client.scheme(), client.port())],
        );
    }
    *settings = defaults.merged(settings);
}

/// Moves the listeners on loopback to all addresses, because the hosts of a cluster must reach each other.
pub(super) fn open(address: &Host, settings: &mut Settings) {
    for key in KEYS {
        if let Some(url) = only_loopback(settings, key) {
            settings.set(
                key,
                vec![format!("{}://{}:{}", url.scheme(), wildcard(address), url.port())],
            );
        }
    }
}

/// The first URL of the setting, if all are on loopback.
pub(crate) fn only_loopback(settings: &Settings, key: &str) -> Option<HttpUrl> {
    let urls = urls(settings, key);
    urls.first().filter(|_| urls.iter().all(HttpUrl::is_loopback)).cloned()
}

/// Whether the setting has an address that only one host can have.
pub(crate) fn names_host(settings: &Settings, key: &str) -> bool {
    key.starts_with("listen.")
        && urls(settings, key)
            .iter()
            .any(|url| !url.is_loopback() && !url.is_wildcard())
}

fn urls(settings: &Settings, key: &str) -> Vec<HttpUrl> {
    let values = settings.get(key).and_then(Value::as_array).into_iter().flatten();
    values.filter_map(|value| value.as_str()?.parse().ok()).collect()
}

fn wildcard(address: &Host) -> &'static str {
    match address {
        Host::Ip(ip) if ip.is_ipv6() => "[::]",
        _ => "0.0.0.0",
    }
}
