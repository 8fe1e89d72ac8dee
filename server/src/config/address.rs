//! URLs of members: a scheme, and a host with a port or the path of a Unix socket.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Deref;
use std::path::PathBuf;

/// Why a string is not a valid member URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The scheme is not one of etcd's.
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    /// The path of the Unix socket is missing or invalid.
    #[error("expected the path of a Unix socket, such as unix:///run/holdfast/client.sock, not {0:?}")]
    File(String),
    /// The scheme is not followed by `host:port`.
    #[error("URL address does not have the form \"host:port\": {0}")]
    HostPort(String),
    /// The host is missing.
    #[error("unexpected empty host ({0})")]
    EmptyHost(String),
    /// Something follows the port.
    #[error("URL must not contain a path: {0}")]
    Path(String),
    /// The URL has a host name, but listening requires an IP address.
    #[error("expected IP in URL for binding ({0}); use an IP address or localhost")]
    NotAnIp(String),
}

macro_rules! url_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Address);

        impl $name {
            /// Parses a URL to advertise.
            pub fn to_advertise(text: &str) -> Result<$name, AddressError> {
                Address::parse(text).map($name)
            }

            /// Parses a URL to listen on, whose host must be an IP address or `localhost`.
            pub fn to_listen(text: &str) -> Result<$name, AddressError> {
                let address = Address::parse(text)?;
                match address.bind_address() {
                    Some(_) => Ok($name(address)),
                    None => Err(AddressError::NotAnIp(address.text)),
                }
            }
        }

        impl Deref for $name {
            type Target = Address;

            fn deref(&self) -> &Address {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0.text)
            }
        }
    };
}

url_type! {
    /// The URL of a member for clients.
    ClientUrl
}
url_type! {
    /// The URL of a member for other members.
    PeerUrl
}
url_type! {
    /// An additional URL for metrics and health checks.
    MetricsUrl
}

/// A URL of any kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    text: String,
    is_secure: bool,
    target: UrlTarget,
}

/// The target of a URL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum UrlTarget {
    /// A host and a port. An IPv6 address is stored without brackets, and may have a zone: `fe80::1%eth0`.
    Port(String, u16),
    /// A Unix socket. As in etcd, a relative path starts at the working directory.
    File(PathBuf),
}

/// The socket address that a server binds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BindAddress {
    /// A TCP port.
    Port(SocketAddr),
    /// A Unix socket.
    File(PathBuf),
}

impl Address {
    fn parse(text: &str) -> Result<Address, AddressError> {
        let text = text.trim();
        let owned = || text.to_owned();
        let (scheme, rest) = text.split_once(':').ok_or_else(|| AddressError::Scheme(owned()))?;
        // etcd derives the ids of members from their URLs with the scheme in lower case.
        let scheme = scheme.to_ascii_lowercase();
        let target = match (scheme.as_str(), rest.strip_prefix("//")) {
            ("http" | "https", Some(rest)) => {
                if rest.contains('/') {
                    return Err(AddressError::Path(owned()));
                }
                let (host, port) = split_host_port(rest).ok_or_else(|| AddressError::HostPort(owned()))?;
                if host.is_empty() {
                    return Err(AddressError::EmptyHost(owned()));
                }
                UrlTarget::Port(host, port)
            }
            ("unix" | "unixs", path) => {
                let path = path.unwrap_or(rest);
                let is_invalid = |c: char| c.is_control() || c.is_whitespace() || "?#%".contains(c);
                if path.is_empty() || path.ends_with('/') || path.contains(is_invalid) {
                    return Err(AddressError::File(owned()));
                }
                UrlTarget::File(PathBuf::from(path))
            }
            _ => return Err(AddressError::Scheme(owned())),
        };
        Ok(Address {
            text: format!("{scheme}:{rest}"),
            is_secure: ["https", "unixs"].contains(&scheme.as_str()),
            target,
        })
    }

    /// Parses a URL to connect to, of a server of any kind.
    pub fn parse_remote(text: &str) -> Result<Address, AddressError> {
        Address::parse(text)
    }

    /// The URL as the operator wrote it, without surrounding white space and with the scheme in lower case.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the URL's scheme uses TLS.
    pub fn is_secure(&self) -> bool {
        self.is_secure
    }

    pub fn target(&self) -> &UrlTarget {
        &self.target
    }

    /// The host name that the server's certificate must contain. For a Unix socket this is the file name up to the
    /// first colon.
    pub fn host(&self) -> &str {
        match &self.target {
            UrlTarget::Port(host, _) => host.split_once('%').map_or(host, |(address, _)| address),
            UrlTarget::File(path) => {
                let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                name.split_once(':').map_or(name, |(name, _)| name)
            }
        }
    }

    /// The address to bind for this URL; `None` if the host is a name other than `localhost`. As in etcd, `localhost`
    /// means 127.0.0.1 even if the system prefers `::1`, because clients try 127.0.0.1 first.
    pub fn bind_address(&self) -> Option<BindAddress> {
        let (host, port) = match &self.target {
            UrlTarget::File(path) => return Some(BindAddress::File(path.clone())),
            UrlTarget::Port(host, port) => (host, *port),
        };
        let ip = match host.as_str() {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            host => host.parse().ok()?,
        };
        Some(BindAddress::Port(SocketAddr::new(ip, port)))
    }
}

/// Splits `host:port`, `[address]:port` and `[v6%25zone]:port` (RFC 6874). Rejects characters that are invalid in
/// the host of a URL, such as the delimiters of a user name or a query.
fn split_host_port(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let is_name = |name: &str| {
        name.chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._~!$&'()*+".contains(c))
    };
    let (host, is_valid) = match host.strip_prefix('[') {
        None => (host, is_name(host)),
        Some(bracketed) => {
            let host = bracketed.strip_suffix(']')?;
            let is_valid = match host.split_once("%25") {
                Some((address, zone)) => address.parse::<Ipv6Addr>().is_ok() && !zone.is_empty() && is_name(zone),
                // etcd 3.5 accepts an IPv4 address in brackets, and templates rely on that.
                None => host.parse::<IpAddr>().is_ok(),
            };
            (host, is_valid)
        }
    };
    if !is_valid || !port.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    Some((host.replace("%25", "%"), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_parse_to_tcp_and_unix_addresses() {
        let check = |text: &str, host: &str, bind_address: Option<BindAddress>| {
            let url = ClientUrl::to_advertise(text).expect(text);
            assert_eq!((url.as_str(), url.host()), (text.trim(), host));
            assert_eq!(url.bind_address(), bind_address, "{text}");
            assert_eq!(ClientUrl::to_listen(text).is_ok(), bind_address.is_some(), "{text}");
        };
        let port = |address: &str| Some(BindAddress::Port(address.parse().expect("an address")));
        let file = |path: &str| Some(BindAddress::File(path.into()));
        check(" http://127.0.0.1:2379 ", "127.0.0.1", port("127.0.0.1:2379"));
        check("http://[::1]:2380", "::1", port("[::1]:2380"));
        check("https://localhost:1", "localhost", port("127.0.0.1:1"));
        check("http://host-1.example.com:80", "host-1.example.com", None);
        check("http://[127.0.0.1]:1", "127.0.0.1", port("127.0.0.1:1"));
        check("http://[fe80::1%25eth0]:1", "fe80::1", None);
        check("unix://localhost:1234", "localhost", file("localhost:1234"));
        check("unix://tmp/etcd.sock", "etcd.sock", file("tmp/etcd.sock"));
        check("unixs:///run/a.sock:1", "a.sock", file("/run/a.sock:1"));
        check("unix:/run/a.sock", "a.sock", file("/run/a.sock"));
    }

    #[test]
    fn invalid_urls_are_rejected_with_reason() {
        let reason = |text: &str| ClientUrl::to_listen(text).expect_err(text).to_string();
        assert!(reason("localhost:2379").starts_with("URL scheme must be http"));
        assert!(reason("http:localhost:2379").starts_with("URL scheme must be http"));
        assert!(reason("ftp://localhost:2379").starts_with("URL scheme must be http"));
        assert!(reason("unix://").contains("path of a Unix socket"));
        assert!(reason("unix:///run/").contains("path of a Unix socket"));
        assert!(reason("unix:///run/a b").contains("path of a Unix socket"));
        assert!(reason("http://localhost").contains("host:port"));
        assert!(reason("http://localhost:").contains("host:port"));
        assert!(reason("http://localhost:65536").contains("host:port"));
        assert!(reason("http://localhost:+1").contains("host:port"));
        assert!(reason("http://::1:2379").contains("host:port"));
        assert!(reason("http://[::1:2379").contains("host:port"));
        assert!(reason("http://[name]:2379").contains("host:port"));
        assert!(reason("http://[fe80::1%25]:2379").contains("host:port"));
        assert!(reason("http://user@localhost:1").contains("host:port"));
        assert!(reason("http://localhost:1?a").contains("host:port"));
        assert!(reason("http://:2379").contains("empty host"));
        assert!(reason("http://localhost:2379/").contains("must not contain a path"));
        assert!(reason("http://example.com:2379").contains("expected IP in URL"));
    }
}
