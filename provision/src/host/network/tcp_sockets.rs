//! The kernel's tables of TCP sockets, `/proc/net/tcp` and `/proc/net/tcp6`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// The values of the column `st`.
#[derive(Clone, Copy)]
pub(crate) enum TcpState {
    Established = 0x01,
    Listening = 0x0A,
}

pub(crate) struct TcpSocket {
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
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

/// The sockets of one process in a state.
pub(crate) fn of_process(pid: u32, state: TcpState) -> std::io::Result<Vec<TcpSocket>> {
    let dir = PathBuf::from(format!("/proc/{pid}"));
    // The process may close a file at any time.
    let files = std::fs::read_dir(dir.join("fd"))?.flatten();
    let open: BTreeSet<PathBuf> = files.flat_map(|file| std::fs::read_link(file.path())).collect();
    let mut sockets = read(&dir, state).ok_or_else(|| std::io::Error::other("net/tcp cannot be read"))?;
    sockets.retain(|socket| open.contains(Path::new(&format!("socket:[{}]", socket.inode))));
    Ok(sockets)
}

/// Returns `None` for the header, and for a socket in another state.
fn parse_row(row: &str, state: TcpState) -> Option<TcpSocket> {
    let fields: Vec<&str> = row.split_whitespace().collect();
    if u8::from_str_radix(fields.get(3)?, 16) != Ok(state as u8) {
        return None;
    }
    Some(TcpSocket {
        local: parse_address(fields.get(1)?)?,
        remote: parse_address(fields.get(2)?)?,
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
