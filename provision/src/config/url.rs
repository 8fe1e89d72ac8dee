//! URLs to listen on and to advertise.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::Deserialize;

/// `http://HOST:PORT`, or `https://HOST:PORT` with TLS.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct HttpUrl {
    secure: bool,
    host: Host,
    port: u16,
}

/// The host part of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Host {
    /// An IP address.
    Ip(IpAddr),
    /// A name, resolved at each use.
    Name(String),
}

impl HttpUrl {
    pub(crate) fn on_loopback(port: u16) -> HttpUrl {
        HttpUrl {
            secure: false,
            host: Host::Ip(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            port,
        }
    }

    /// The same host and port, with or without TLS.
    pub(crate) fn with_tls(self, secure: bool) -> HttpUrl {
        HttpUrl { secure, ..self }
    }

    pub(crate) fn is_https(&self) -> bool {
        self.secure
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.secure { "https" } else { "http" }
    }

    pub(crate) fn host(&self) -> &Host {
        &self.host
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// The host name; `None` for an IP address.
    pub(crate) fn host_name(&self) -> Option<&str> {
        match &self.host {
            Host::Name(name) => Some(name),
            Host::Ip(_) => None,
        }
    }

    /// Whether the URL's host is the wildcard address. The server can listen on such a URL, but must not advertise it.
    pub(crate) fn is_wildcard(&self) -> bool {
        matches!(&self.host, Host::Ip(ip) if ip.is_unspecified())
    }

    /// Whether the URL's host is a loopback address, which other machines cannot connect to.
    pub(crate) fn is_loopback(&self) -> bool {
        match &self.host {
            Host::Ip(ip) => ip.is_loopback(),
            Host::Name(name) => name == "localhost",
        }
    }

    /// The same host with another port.
    pub(crate) fn with_port(&self, port: u16) -> HttpUrl {
        HttpUrl { port, ..self.clone() }
    }

    /// The same port on every address of the host, to listen on.
    pub(crate) fn with_wildcard_host(&self) -> HttpUrl {
        HttpUrl {
            host: Host::Ip(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            ..self.clone()
        }
    }

    /// The URL for connections from the same host.
    pub(crate) fn for_local_connect(&self) -> HttpUrl {
        let host = match &self.host {
            Host::Ip(IpAddr::V4(ip)) if ip.is_unspecified() => Host::Ip(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            Host::Ip(IpAddr::V6(ip)) if ip.is_unspecified() => Host::Ip(IpAddr::V6(Ipv6Addr::LOCALHOST)),
            other => other.clone(),
        };
        HttpUrl {
            secure: self.secure,
            host,
            port: self.port,
        }
    }

    /// `HOST:PORT`, for a socket or a `Host` header.
    pub(crate) fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

impl FromStr for Host {
    type Err = String;

    /// Accepts an IPv6 address with or without brackets.
    fn from_str(text: &str) -> Result<Host, String> {
        let host = text.parse().map(Host::Ip).ok().or_else(|| parse_host(text));
        host.ok_or_else(|| format!("{text:?} is not an IP address or a host name; give it without a user or port"))
    }
}

impl Host {
    /// The name or address, without the brackets of IPv6.
    pub(crate) fn bare(&self) -> String {
        match self {
            Host::Ip(ip) => ip.to_string(),
            Host::Name(name) => name.clone(),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Ip(IpAddr::V6(ip)) => write!(formatter, "[{ip}]"),
            Host::Ip(ip) => write!(formatter, "{ip}"),
            Host::Name(name) => formatter.write_str(name),
        }
    }
}

impl serde::Serialize for HttpUrl {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}://{}:{}", self.scheme(), self.host, self.port)
    }
}

impl FromStr for HttpUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<HttpUrl, String> {
        let refuse = |why: &str| format!("{text:?} is not a URL of the form \"http://HOST:PORT\": {why}");
        let (secure, authority) = match text.split_once("://") {
            Some(("http", authority)) => (false, authority),
            Some(("https", authority)) => (true, authority),
            _ => return Err(refuse("it must begin with http:// or https://")),
        };
        let authority = authority.strip_suffix('/').unwrap_or(authority);
        if authority.contains('/') {
            return Err(refuse("it must not have a path"));
        }
        let (host, port) = authority
            .rsplit_once(':')
            .ok_or_else(|| refuse("the port is missing"))?;
        let port = match port.parse::<u16>() {
            Ok(port) if port > 0 => port,
            _ => return Err(refuse("the port must be 1 to 65535")),
        };
        let host = parse_host(host)
            .ok_or_else(|| refuse("the host must be an IP address (IPv6 in brackets) or a host name"))?;
        Ok(HttpUrl { secure, host, port })
    }
}

fn parse_host(text: &str) -> Option<Host> {
    if let Some(inner) = text.strip_prefix('[') {
        let ip: Ipv6Addr = inner.strip_suffix(']')?.parse().ok()?;
        return Some(Host::Ip(IpAddr::V6(ip)));
    }
    if let Ok(ip) = text.parse::<Ipv4Addr>() {
        return Some(Host::Ip(IpAddr::V4(ip)));
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-".contains(&byte);
    let is_name = !text.is_empty()
        && text.len() <= 253
        && text.bytes().all(is_allowed)
        // A name must contain a letter, because text with only digits and dots is a mistyped IP address.
        && text.bytes().any(|byte| byte.is_ascii_alphabetic());
    is_name.then(|| Host::Name(text.to_owned()))
}

provision_base::string_schema!(HttpUrl, "A URL with a port, such as \"https://10.0.0.1:2379\".");

impl TryFrom<String> for HttpUrl {
    type Error = String;

    fn try_from(text: String) -> Result<HttpUrl, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_require_scheme_host_and_port() {
        for good in [
            "http://127.0.0.1:2379",
            "http://[::1]:2379",
            "http://node-1.example:80",
            "https://[::1]:2379",
        ] {
            let url: HttpUrl = good.parse().expect(good);
            assert_eq!(url.to_string(), good);
        }
        assert_eq!(
            "http://[::]:1"
                .parse::<HttpUrl>()
                .expect("url")
                .for_local_connect()
                .to_string(),
            "http://[::1]:1"
        );
        for bad in [
            "",
            "127.0.0.1:2379",
            "https://a",
            "HTTPS://a:1",
            "ftp://a:1",
            "https://http://a:1",
            "http://a",
            "http://a:0",
            "http://a:70000",
            "http://a:1/x",
            "http://1.2.3:4",
            "http://::1:4",
            "http://a b:1",
            "http://:1",
        ] {
            assert!(bad.parse::<HttpUrl>().is_err(), "{bad:?} was accepted");
        }
    }
}
