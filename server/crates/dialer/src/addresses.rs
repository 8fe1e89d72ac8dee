//! Connects to one of several addresses, of which some may drop all packets: Happy Eyeballs (RFC 8305).

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpSocket, TcpStream};

/// The head start of each address over the next; the Connection Attempt Delay of section 5.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The first connection that is established. With a `local` address, only addresses of its family are tried.
pub(crate) async fn connect_to_any(addresses: &[SocketAddr], local: Option<IpAddr>) -> io::Result<TcpStream> {
    let mut waiting = alternate_families(addresses)
        .into_iter()
        .filter(|address| local.is_none_or(|local| local.is_ipv4() == address.is_ipv4()))
        .peekable();
    let mut running = FuturesUnordered::new();
    let mut failure = io::Error::new(ErrorKind::AddrNotAvailable, "the local address is of another family");
    loop {
        running.extend(waiting.next().map(|address| connect(address, local)));
        tokio::select! {
            ended = running.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                // A refusal comes from the host itself, so it says more than a missing route for the other family.
                Some(Err(_)) if failure.kind() == ErrorKind::ConnectionRefused => {}
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = tokio::time::sleep(ATTEMPT_DELAY), if waiting.peek().is_some() => {}
        }
    }
}

/// Interleaves IPv6 and IPv4, and otherwise keeps the resolver's order (section 4).
fn alternate_families(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let (preferred, others): (Vec<_>, Vec<_>) = addresses
        .iter()
        .copied()
        .partition(|address| address.is_ipv4() == addresses[0].is_ipv4());
    (0..addresses.len())
        .flat_map(|rank| [preferred.get(rank), others.get(rank)])
        .flatten()
        .copied()
        .collect()
}

async fn connect(address: SocketAddr, local: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(local) = local {
        socket.bind(SocketAddr::new(local, 0))?;
    }
    socket.set_nodelay(true)?;
    socket.connect(address).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound_socket() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    #[test]
    fn families_alternate() {
        let parse = |text: &str| Vec::from_iter(text.split(' ').map(|it| it.parse::<SocketAddr>().unwrap()));
        assert_eq!(
            alternate_families(&parse("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4")),
            parse("[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3")
        );
    }

    #[tokio::test]
    async fn silent_and_refusing_addresses_are_skipped() {
        // A listener whose backlog is full drops further packets.
        let (socket, silent) = bound_socket();
        let _full = socket.listen(0).unwrap();
        let _queued = TcpStream::connect(silent).await.unwrap();
        let (_socket, refusing) = bound_socket();
        let (socket, working) = bound_socket();
        let _listener = socket.listen(1).unwrap();

        let addresses = [silent, refusing, working];
        let connected = tokio::time::timeout(Duration::from_secs(30), connect_to_any(&addresses, None));
        assert_eq!(connected.await.unwrap().unwrap().peer_addr().unwrap(), working);
    }

    #[tokio::test]
    async fn local_address_excludes_the_other_family() {
        let (_socket, address) = bound_socket();
        let error = connect_to_any(&[address], "::1".parse().ok()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AddrNotAvailable);
    }
}
