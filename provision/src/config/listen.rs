//! `[listen]`: the URLs that the server listens on, and those that it advertises.

use super::load::Validator;
use super::raw::RawListen;
use super::spanned::Spanned;
use super::url::{Host, HttpUrl};

/// Maximum number of URLs in a list. A longer list is assumed to be a mistake.
const URLS_MAX: usize = 16;

/// The URLs that the server listens on, and those that it advertises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listen {
    /// The client listen URLs; at least one.
    pub(crate) client: Vec<HttpUrl>,
    /// The peer listen URLs; at least one.
    pub(crate) peer: Vec<HttpUrl>,
    /// Extra listeners for health and metrics.
    pub(crate) metrics: Vec<HttpUrl>,
    pub(crate) advertise_client: Vec<AdvertisedUrl>,
    pub(crate) advertise_peer: Vec<AdvertisedUrl>,
    pub(crate) accepts_unauthenticated: bool,
}

/// An advertised URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AdvertisedUrl {
    /// The URL consists of this port and the name that the host has when the server starts.
    HostName { port: u16, secure: bool },
    /// The configured URL.
    Fixed(HttpUrl),
}

impl AdvertisedUrl {
    pub(crate) fn fixed(&self) -> Option<&HttpUrl> {
        match self {
            AdvertisedUrl::HostName { .. } => None,
            AdvertisedUrl::Fixed(url) => Some(url),
        }
    }
}

pub(super) fn check_listen(raw: &RawListen, secure: bool, validator: &mut Validator<'_>) -> Listen {
    let mut listen = |key, given: Option<&Spanned<Vec<HttpUrl>>>, port, secure| {
        let default = HttpUrl::on_loopback(port).with_tls(secure);
        listeners(key, given, &default, validator)
    };
    let client = listen("listen.client", raw.client.as_ref(), 2379, secure);
    let peer = listen("listen.peer", raw.peer.as_ref(), 2380, secure);
    let metrics = match &raw.metrics {
        Some(given) if given.get_ref().is_empty() => Vec::new(),
        given => listen("listen.metrics", given.as_ref(), 2381, false),
    };

    let mut seen: Vec<(&HttpUrl, &str)> = Vec::new();
    let lists = [
        (&client, "listen.client", &raw.client),
        (&peer, "listen.peer", &raw.peer),
        (&metrics, "listen.metrics", &raw.metrics),
    ];
    for (urls, key, given) in lists {
        for url in urls {
            // The server can serve both schemes at one address.
            let other_scheme = url.clone().with_tls(!url.is_https());
            let collides = |(known, other): &&(&HttpUrl, &str)| {
                ports_collide(known, url) && !(*other == key && **known == other_scheme)
            };
            if let Some((_, other)) = seen.iter().find(collides) {
                let message = format!("{key} has {url}, but {other} already uses that port");
                validator.reject(given.as_ref().map(Spanned::span), message);
            }
            seen.push((url, key));
        }
    }
    let advertise_client = advertised_urls(
        "listen.advertise_client",
        raw.advertise_client.as_ref(),
        &client,
        validator,
    );
    let advertise_peer = advertised_urls("listen.advertise_peer", raw.advertise_peer.as_ref(), &peer, validator);
    Listen {
        client,
        peer,
        metrics,
        advertise_client,
        advertise_peer,
        accepts_unauthenticated: raw.accept_unauthenticated.unwrap_or(false),
    }
}

fn ports_collide(left: &HttpUrl, right: &HttpUrl) -> bool {
    left.port() == right.port() && (left.host() == right.host() || left.is_wildcard() || right.is_wildcard())
}

fn check_url_count(key: &str, urls: &Spanned<Vec<HttpUrl>>, validator: &mut Validator<'_>) {
    if !(1..=URLS_MAX).contains(&urls.get_ref().len()) {
        let message = format!("{key} needs 1 to {URLS_MAX} URLs");
        validator.reject(Some(urls.span()), message);
    }
}

fn listeners(
    key: &str,
    given: Option<&Spanned<Vec<HttpUrl>>>,
    default: &HttpUrl,
    validator: &mut Validator<'_>,
) -> Vec<HttpUrl> {
    let Some(given) = given else {
        return vec![default.clone()];
    };
    let urls = given.get_ref();
    check_url_count(key, given, validator);
    for url in urls {
        if let Host::Name(name) = url.host()
            && name != "localhost"
        {
            let message = format!(
                "{key} has {url}: to listen, use an IP address of this host, 0.0.0.0 for all its addresses, or localhost"
            );
            validator.reject(Some(given.span()), message);
        }
    }
    if urls.is_empty() {
        // The error is already recorded. Return the default, because later code relies on at least one URL.
        return vec![default.clone()];
    }
    urls.clone()
}

fn advertised_urls(
    key: &str,
    given: Option<&Spanned<Vec<HttpUrl>>>,
    listeners: &[HttpUrl],
    validator: &mut Validator<'_>,
) -> Vec<AdvertisedUrl> {
    let Some(given) = given else {
        return listeners
            .iter()
            .map(|url| {
                if url.is_wildcard() {
                    AdvertisedUrl::HostName {
                        port: url.port(),
                        secure: url.is_https(),
                    }
                } else {
                    AdvertisedUrl::Fixed(url.clone())
                }
            })
            .collect();
    };
    let urls = given.get_ref();
    check_url_count(key, given, validator);
    if let Some(wildcard) = urls.iter().find(|url| url.is_wildcard()) {
        let message = format!(
            "{key} has {wildcard}, which other hosts cannot connect to; use an address of this host, or omit {key}"
        );
        validator.reject(Some(given.span()), message);
    }
    urls.iter().cloned().map(AdvertisedUrl::Fixed).collect()
}
