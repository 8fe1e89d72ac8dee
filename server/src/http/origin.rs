//! Decides which web pages may use a client listener.
//!
//! A browser sends a POST of `text/plain`, or opens a WebSocket, for any page and without a preflight. So it is not
//! enough to withhold the CORS headers: the gateway must refuse the request. A browser names the page's origin (RFC 6454)
//! in every such request, and the page cannot change that header. Other clients send none, or the server's own.

use std::net::IpAddr;

use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, Uri};

/// The origins that may send requests.
pub(super) struct AllowedOrigins<'a> {
    /// The value of `--cors`.
    pub(super) cors: &'a [String],
    /// The value of `--host-whitelist`.
    pub(super) hosts: &'a [String],
    /// The client URLs of all members. The status page of one member queries the others.
    pub(super) member_urls: &'a [String],
}

impl AllowedOrigins<'_> {
    /// Whether all origins of a request are allowed. The origin `null`, which any page can obtain, needs `--cors`.
    pub(super) fn allow(&self, headers: &HeaderMap, uri: &Uri) -> bool {
        headers.get_all(ORIGIN).iter().all(|origin| {
            let origin = origin.to_str().unwrap_or_default();
            self.cors.iter().any(|allowed| allowed == "*" || allowed == origin)
                || self.member_urls.iter().any(|url| is_origin_of(url, origin))
                || is_own(origin, "https://", headers, uri)
                || is_own(origin, "http://", headers, uri) && self.is_known_host(origin)
        })
    }

    /// Whether the host of `origin` is safe from DNS rebinding. Without TLS, the owner of any name can point it to this
    /// server after a page has loaded, and that page then has the server's own origin.
    fn is_known_host(&self, origin: &str) -> bool {
        let Some(host) = host_of(origin) else {
            return false;
        };
        let is_same = |name: &str| name.eq_ignore_ascii_case(&host);
        host.parse::<IpAddr>().is_ok()
            || is_same("localhost")
            || self.hosts.iter().any(|name| name != "*" && is_same(name))
            || self
                .member_urls
                .iter()
                .filter_map(|url| host_of(url))
                .any(|name| is_same(&name))
    }
}

/// Whether a page of another origin has sent this request over TLS. The browser has checked the authority against the
/// server's certificate, which rules out DNS rebinding.
pub(super) fn is_cross_origin(headers: &HeaderMap, uri: &Uri) -> bool {
    let mut origins = headers.get_all(ORIGIN).iter();
    !origins.all(|origin| is_own(origin.to_str().unwrap_or_default(), "https://", headers, uri))
}

/// Whether `origin` consists of `scheme` and the authority of the request. Browsers omit the default port from both.
fn is_own(origin: &str, scheme: &str, headers: &HeaderMap, uri: &Uri) -> bool {
    // RFC 9113, section 8.3.1: `:authority` takes precedence over `Host`.
    let authority = match uri.authority() {
        Some(authority) => Some(authority.as_str()),
        None => headers.get(HOST).and_then(|host| host.to_str().ok()),
    };
    let pair = origin.strip_prefix(scheme).zip(authority);
    pair.is_some_and(|(origin, own)| origin.eq_ignore_ascii_case(own))
}

fn is_origin_of(url: &str, origin: &str) -> bool {
    let default_port = if url.starts_with("https://") { ":443" } else { ":80" };
    url.strip_suffix(default_port)
        .unwrap_or(url)
        .eq_ignore_ascii_case(origin)
}

fn host_of(url: &str) -> Option<String> {
    let authority: Authority = url.split_once("://")?.1.parse().ok()?;
    Some(authority.host().trim_matches(['[', ']']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(cors: &[&str], host: &str, origins: &[&str]) -> bool {
        let owned = |texts: &[&str]| texts.iter().map(ToString::to_string).collect::<Vec<_>>();
        let mut headers = HeaderMap::new();
        headers.insert(HOST, host.parse().expect("a header"));
        for origin in origins {
            headers.append(ORIGIN, origin.parse().expect("a header"));
        }
        let allowed = AllowedOrigins {
            cors: &owned(cors),
            hosts: &owned(&["*", "listed"]),
            member_urls: &owned(&["http://db-1:2379", "https://db-2:443"]),
        };
        allowed.allow(&headers, &Uri::from_static("/v3/kv/range"))
    }

    /// [HT-12]
    #[test]
    fn only_own_pages_and_listed_origins_are_allowed() {
        assert!(allows(&[], "any.example:2379", &[]));
        for host in ["127.0.0.1:2379", "[::1]:2379", "localhost:1", "DB-1:8080", "listed"] {
            assert!(allows(&[], host, &[&format!("http://{host}")]), "{host}");
        }
        assert!(allows(&[], "proxy.example", &["https://proxy.example"]));
        assert!(allows(&[], "db-1:2379", &["https://db-2"]));

        for (host, origin) in [
            ("127.0.0.1:2379", "https://page.example"),
            ("127.0.0.1:2379", "http://127.0.0.1:8080"),
            ("127.0.0.1:2379", "null"),
            ("db-1:2379", "http://db-1:8080"),
            ("db-1:2379", "http://db-2"),
            ("rebound.example:2379", "http://rebound.example:2379"),
            ("localhost.example:2379", "http://localhost.example:2379"),
        ] {
            assert!(!allows(&["https://friend.example"], host, &[origin]), "{origin}");
            assert!(!allows(&[], host, &["https://db-2", origin]), "{origin}");
            assert!(allows(&[origin], host, &[origin]), "{origin}");
            assert!(allows(&["*"], host, &[origin]), "{origin}");
        }
    }
}
