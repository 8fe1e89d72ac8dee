//! Opens the sockets for a list of URLs. An `http` and an `https` URL may share a socket, because the client's first
//! bytes identify the protocol.

use std::io;
use std::sync::Arc;

use crate::config::{Address, BindAddress};
use crate::http::{ConnectionLimits, ConnectionSlots, ConnectionWorkers, Encryption, Listener, ListenerConfig, Tls};

/// An open socket.
pub(crate) struct Socket {
    pub(crate) listening: ListenerConfig,
    /// The URLs that the socket serves, for log messages.
    pub(crate) urls: String,
    /// Whether only processes of this host can connect.
    pub(crate) is_local: bool,
}

/// The common settings of all sockets of a list.
#[derive(Clone)]
pub(crate) struct SocketOptions {
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) slots: ConnectionSlots,
    pub(crate) limits: ConnectionLimits,
    pub(crate) workers: Option<ConnectionWorkers>,
    pub(crate) reuse_port: bool,
}

/// Opens one socket for each distinct address in `urls`.
///
/// # Errors
/// The error holds the URLs of the socket that could not be opened, and the cause.
pub(crate) async fn open(urls: &[&Address], options: &SocketOptions) -> Result<Vec<Socket>, (String, io::Error)> {
    let mut sockets = Vec::new();
    for (bind_address, urls) in group_by_address(urls) {
        let names: Vec<&str> = urls.iter().map(|url| url.as_str()).collect();
        let names = names.join(", ");
        let listener = match Listener::open(&bind_address, options.reuse_port).await {
            Ok(listener) => listener,
            Err(error) => return Err((names, error)),
        };
        let listening = ListenerConfig {
            listener,
            encryption: encryption(&urls, options.tls.as_ref()),
            slots: options.slots.clone(),
            limits: options.limits,
            workers: options.workers.clone(),
            refuses_http2: false,
        };
        let is_local = match bind_address {
            BindAddress::Port(address) => address.ip().is_loopback(),
            BindAddress::File(_) => true,
        };
        sockets.push(Socket {
            listening,
            urls: names,
            is_local,
        });
    }
    Ok(sockets)
}

fn group_by_address<'u>(urls: &[&'u Address]) -> Vec<(BindAddress, Vec<&'u Address>)> {
    let mut groups: Vec<(BindAddress, Vec<&Address>)> = Vec::new();
    for url in urls {
        let bind_address = url
            .bind_address()
            .expect("a URL to listen on has an IP address, localhost or a file");
        match groups.iter_mut().find(|(other, _)| *other == bind_address) {
            Some((_, urls)) => urls.push(url),
            None => groups.push((bind_address, vec![url])),
        }
    }
    // Bind wildcard addresses last, so that they take only those addresses of their port that are still free.
    let is_wildcard = |bind_address: &BindAddress| match bind_address {
        BindAddress::Port(address) => address.ip().is_unspecified(),
        BindAddress::File(_) => false,
    };
    groups.sort_by_key(|(bind_address, _)| is_wildcard(bind_address));
    groups
}

fn encryption(urls: &[&Address], tls: Option<&Arc<Tls>>) -> Encryption {
    let tls = tls.filter(|_| urls.iter().any(|url| url.is_secure()));
    match tls {
        None => Encryption::Off,
        Some(tls) if urls.iter().all(|url| url.is_secure()) => Encryption::Required(tls.clone()),
        Some(tls) => Encryption::Optional(tls.clone()),
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Deref;

    use super::*;
    use crate::config::ClientUrl;

    #[test]
    fn urls_with_same_address_share_a_socket_and_wildcard_addresses_are_bound_last() {
        let check = |urls: &[&str], expected: &[(&str, usize)]| {
            let urls: Vec<ClientUrl> = urls
                .iter()
                .map(|url| ClientUrl::to_listen(url))
                .collect::<Result<_, _>>()
                .expect("valid");
            let urls: Vec<&Address> = urls.iter().map(Deref::deref).collect();
            let bind_address = |(bind_address, urls): &(&str, usize)| match bind_address.parse() {
                Ok(address) => (BindAddress::Port(address), *urls),
                Err(_) => (BindAddress::File(bind_address.into()), *urls),
            };
            let expected: Vec<(BindAddress, usize)> = expected.iter().map(bind_address).collect();
            let groups: Vec<(BindAddress, usize)> = group_by_address(&urls)
                .into_iter()
                .map(|(bind_address, urls)| (bind_address, urls.len()))
                .collect();
            assert_eq!(groups, expected);
        };
        check(&["http://localhost:1", "https://127.0.0.1:1"], &[("127.0.0.1:1", 2)]);
        check(
            &["http://0.0.0.0:1", "http://[::1]:1", "http://[::1]:2"],
            &[("[::1]:1", 1), ("[::1]:2", 1), ("0.0.0.0:1", 1)],
        );
        check(&["unix:///a", "unixs:///a"], &[("/a", 2)]);
    }
}
