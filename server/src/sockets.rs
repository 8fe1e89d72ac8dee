//! Opens the sockets for a list of URLs. `http` and `https` may share one: the client's first bytes identify the
//! protocol.

use std::io;
use std::sync::Arc;

use crate::config::{Address, Door};
use crate::http::{ConnectionLimits, ConnectionSlots, Encryption, Lanes, Listener, Listening, Tls};

/// An open socket.
pub(crate) struct Socket {
    pub(crate) listening: Listening,
    /// Its URLs, for the log.
    pub(crate) urls: String,
}

/// The common settings of all sockets of a list.
#[derive(Clone)]
pub(crate) struct Terms {
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) slots: ConnectionSlots,
    pub(crate) limits: ConnectionLimits,
    pub(crate) lanes: Option<Lanes>,
    pub(crate) reuse_port: bool,
}

/// Opens one socket for each distinct address in `urls`.
///
/// # Errors
/// The URLs of the socket that could not be opened, and the cause.
pub(crate) async fn open(
    urls: &[&Address],
    terms: &Terms,
) -> Result<Vec<Socket>, (String, io::Error)> {
    let mut sockets = Vec::new();
    for (door, urls) in by_door(urls) {
        let names: Vec<&str> = urls.iter().map(|url| url.as_str()).collect();
        let names = names.join(", ");
        let listener = match Listener::open(&door, terms.reuse_port).await {
            Ok(listener) => listener,
            Err(error) => return Err((names, error)),
        };
        let listening = Listening {
            listener,
            encryption: encryption(&urls, terms.tls.as_ref()),
            slots: terms.slots.clone(),
            limits: terms.limits,
            lanes: terms.lanes.clone(),
        };
        sockets.push(Socket {
            listening,
            urls: names,
        });
    }
    Ok(sockets)
}

fn by_door<'u>(urls: &[&'u Address]) -> Vec<(Door, Vec<&'u Address>)> {
    let mut doors: Vec<(Door, Vec<&Address>)> = Vec::new();
    for url in urls {
        let door = url.door();
        let door = door.expect("a URL to listen on has an IP address, localhost or a file");
        match doors.iter_mut().find(|(other, _)| *other == door) {
            Some((_, urls)) => urls.push(url),
            None => doors.push((door, vec![url])),
        }
    }
    // Bind wildcards last: they take the addresses of their port that are still free.
    let is_wildcard = |door: &Door| match door {
        Door::Port(address) => address.ip().is_unspecified(),
        Door::File(_) => false,
    };
    doors.sort_by_key(|(door, _)| is_wildcard(door));
    doors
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
    fn urls_share_sockets_and_wildcards_come_last() {
        let check = |urls: &[&str], expected: &[(&str, usize)]| {
            let urls = urls.iter().map(|url| ClientUrl::to_listen(url));
            let urls: Vec<ClientUrl> = urls.collect::<Result<_, _>>().expect("valid");
            let urls: Vec<&Address> = urls.iter().map(Deref::deref).collect();
            let door = |(door, urls): &(&str, usize)| match door.parse() {
                Ok(address) => (Door::Port(address), *urls),
                Err(_) => (Door::File(door.into()), *urls),
            };
            let expected: Vec<(Door, usize)> = expected.iter().map(door).collect();
            let doors = by_door(&urls).into_iter();
            let doors: Vec<(Door, usize)> = doors.map(|(door, urls)| (door, urls.len())).collect();
            assert_eq!(doors, expected);
        };
        check(
            &["http://localhost:1", "https://127.0.0.1:1"],
            &[("127.0.0.1:1", 2)],
        );
        check(
            &["http://0.0.0.0:1", "http://[::1]:1", "http://[::1]:2"],
            &[("[::1]:1", 1), ("[::1]:2", 1), ("0.0.0.0:1", 1)],
        );
        check(&["unix:///a", "unixs:///a"], &[("/a", 2)]);
    }
}
