//! The kernel's tables of TCP sockets, `/proc/net/tcp` and `/proc/net/tcp6`.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// The values of the column `st`.
#[derive(Clone, Copy)]
pub(crate) enum TcpState {
    Established = 0x01,
    Listening = 0x0A,
}

pub(crate) struct TcpSocket {
    pub(crate) local: SocketAddr,
    pub(crate) inode: u64,
}

/// The sockets in a state; `None` if the tables cannot be read.
pub(crate) fn read(proc: &Path, state: TcpState) -> Option<Vec<TcpSocket>> {
    let tcp = std::fs::read_to_string(proc.join("net/tcp")).ok()?;
    // A host without IPv6 does not have this table.
    let tcp6 = std::fs::read_to_string(proc.join("net/tcp6")).unwrap_or_default();
    let rows = tcp.lines().chain(tcp6.lines());
    Some(rows.filter_map(|row| parse_row(row, state)).collect())
}

/// Returns `None` for the header, and for a socket in another state.
fn parse_row(row: &str, state: TcpState) -> Option<TcpSocket> {
    let fields: Vec<&str> = row.split_whitespace().collect();
    if u8::from_str_radix(fields.get(3)?, 16) != Ok(state as u8) {
        return None;
    }
    Some(TcpSocket {
        local: parse_address(fields.get(1)?)?,
        inode: fields.get(9)?.parse().ok()?,
    })
}

/// The kernel prints an address as hexadecimal words of 32 bits, each in the byte order of the CPU.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        bytes.extend(
            u32::from_str_radix(words.get(start..start + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listening_socket_is_distinguished_from_connection() {
        for address in ["0100007F", "0000000000000000FFFF00000100007F"] {
            let row = format!("0: {address}:094B 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 4711 1");
            let socket = parse_row(&row, TcpState::Listening).expect("a listener");
            assert_eq!((&*socket.local.to_string(), socket.inode), ("127.0.0.1:2379", 4711));
            assert!(parse_row(&row, TcpState::Established).is_none());
        }
    }
}
