//! The listeners of a host in a cluster's file.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use toml::Value;

use super::settings::Settings;
use crate::config::{Host, HttpUrl};

pub(crate) const KEYS: [&str; 3] = ["listen.client", "listen.peer", "listen.metrics"];
pub(crate) const ACCEPT_UNAUTHENTICATED: &str = "listen.accept_unauthenticated";
pub(crate) const REQUIRE_USERS: &str = "tls.require_users";
/// The setting in the consent to closing the port for clients without TLS.
pub(crate) const PLAIN_PORT: &str = "tls.plain";
const CLIENT_KEYS: [&str; 2] = ["listen.client", "listen.advertise_client"];
const PEER_KEYS: [&str; 2] = ["listen.peer", "listen.advertise_peer"];
/// The arguments of [`HttpUrl::with_tls`].
const HTTPS: bool = true;
const HTTP: bool = false;

/// A cluster's file has its own defaults for these keys, because the list of members follows from them. So an image's
/// values for them never apply.
pub(crate) const KEYS_OF_CLUSTER_FILE: [&str; 4] = ["tls.mode", KEYS[0], KEYS[1], KEYS[2]];

/// Whether a cluster's file that lacks `key` gives a host with IPv4 this value, which is in TOML notation.
pub(crate) fn is_default_of_cluster_file(key: &str, value: &str) -> bool {
    let defaults = with_defaults(&Host::Ip(Ipv4Addr::LOCALHOST.into()), &Settings::default(), false);
    defaults
        .get(key)
        .is_some_and(|default| value.parse().ok().as_ref() == Some(default))
}

/// Adds the defaults in which a cluster differs from a single host: members listen on all addresses. It also gives the
/// URLs the scheme of the TLS mode, so that one edit secures an imported file.
pub(super) fn with_defaults(address: &Host, given: &Settings, has_clients: bool) -> Settings {
    let is_open = given.get(ACCEPT_UNAUTHENTICATED) == Some(&Value::Boolean(true))
        && !has_clients
        && given.get("tls.plain").is_none();
    let any = wildcard(address);
    let mut settings = Settings::default();
    settings.set("tls.mode", if is_open { "off" } else { "cluster-ca" });
    for (key, port) in KEYS.into_iter().zip([2379, 2380, 2381]) {
        settings.set(key, vec![format!("http://{any}:{port}")]);
    }
    settings = settings.merged(given);

    let mode = settings.get("tls.mode").and_then(Value::as_str).map(str::to_owned);
    if mode.as_deref() == Some("off") {
        return settings;
    }
    for (kind, keys) in [("client", CLIENT_KEYS), ("peer", PEER_KEYS)] {
        if !allows_plain(&settings, kind) {
            set_schemes(&mut settings, &keys, &[HTTPS]);
        } else if kind == "client" && (mode.as_deref() == Some("cluster-ca") || has_clients) {
            // The applications move to TLS one by one. A file that lists an https URL has chosen its own ports.
            if !urls(&settings, keys[0]).iter().any(HttpUrl::is_https) {
                set_schemes(&mut settings, &keys, &[HTTPS, HTTP]);
            }
        }
    }
    settings
}

/// The settings of a member while its cluster is being secured. It has its certificates, and serves TLS and plain
/// connections on the same ports. It still advertises plain URLs, which the members without certificates can dial.
pub(crate) fn transitional(wanted: &Settings, has_plain_clients: bool) -> Settings {
    let mut settings = wanted.clone();
    let mut plain = vec!["peer"];
    set_schemes(&mut settings, &PEER_KEYS[..1], &[HTTPS, HTTP]);
    advertise_plain_peers(&mut settings);
    if has_plain_clients || allows_plain(wanted, "client") {
        plain.insert(0, "client");
    }
    if has_plain_clients {
        // The advertised URLs follow from these, and other hosts try each of them.
        set_schemes(&mut settings, &CLIENT_KEYS, &[HTTPS, HTTP]);
    }
    settings.set("tls.plain", plain);

    // Otherwise a recovery or a repair on the host would enable authentication, or refuse the plain port.
    settings.set(ACCEPT_UNAUTHENTICATED, true);
    settings
}

/// `wanted` for a cluster that has no TLS yet.
pub(crate) fn without_tls(wanted: &Settings) -> Settings {
    let mut settings = wanted.clone();
    settings.0.retain(|key, _| key[0] != "tls");
    settings.set("tls.mode", "off");
    set_schemes(&mut settings, &[CLIENT_KEYS, PEER_KEYS].concat(), &[HTTP]);
    set_schemes(&mut settings, &["listen.metrics"], &[HTTP]);
    advertise_plain_peers(&mut settings);
    settings
}

fn advertise_plain_peers(settings: &mut Settings) {
    set_schemes(settings, &PEER_KEYS[1..], &[HTTP]);
    let mut members = settings
        .get("cluster.members")
        .cloned()
        .unwrap_or(Value::Array(Vec::new()));
    for member in members.as_array_mut().into_iter().flatten() {
        if let Some(peer) = member.get_mut("peer")
            && let Some(url) = parse_url(peer)
        {
            *peer = url.with_tls(HTTP).to_string().into();
        }
    }
    settings.set("cluster.members", members);
}

fn allows_plain(settings: &Settings, kind: &str) -> bool {
    let plain = settings.get("tls.plain").and_then(Value::as_array);
    plain.is_some_and(|plain| plain.contains(&kind.into()))
}

/// Lists each address of these settings once with each of the `schemes`.
fn set_schemes(settings: &mut Settings, keys: &[&str], schemes: &[bool]) {
    for key in keys {
        let mut changed: Vec<String> = Vec::new();
        for url in urls(settings, key) {
            for url in schemes.iter().map(|secure| url.clone().with_tls(*secure).to_string()) {
                if !changed.contains(&url) {
                    changed.push(url);
                }
            }
        }
        if !changed.is_empty() {
            settings.set(key, changed);
        }
    }
}

/// Whether both have the same addresses in this list of URLs, whatever their schemes.
pub(crate) fn has_same_addresses(left: &Settings, right: &Settings, key: &str) -> bool {
    let addresses = |settings| BTreeSet::from_iter(urls(settings, key).iter().map(HttpUrl::authority));
    !addresses(left).is_empty() && addresses(left) == addresses(right)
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

/// Moves the listeners of a host that was alone from loopback to all addresses, because the hosts of a cluster must reach
/// each other. Such a host is recognised by its peer port. Returns whether they were moved.
pub(super) fn move_to_network(address: &Host, settings: &mut Settings) -> bool {
    let is_local = match address {
        Host::Ip(ip) => ip.is_loopback(),
        Host::Name(name) => name == "localhost",
    };
    if is_local || only_loopback(settings, "listen.peer").is_none() {
        return false;
    }

    for key in KEYS {
        if let Some(first) = only_loopback(settings, key) {
            let same_address = urls(settings, key)
                .into_iter()
                .filter(|url| url.authority() == first.authority());
            let moved = same_address.map(|url| format!("{}://{}:{}", url.scheme(), wildcard(address), url.port()));
            settings.set(key, Vec::from_iter(moved));
        }
    }
    true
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
    values.filter_map(parse_url).collect()
}

fn parse_url(value: &Value) -> Option<HttpUrl> {
    value.as_str()?.parse().ok()
}

fn wildcard(address: &Host) -> &'static str {
    match address {
        Host::Ip(ip) if ip.is_ipv6() => "[::]",
        _ => "0.0.0.0",
    }
}
