//! The kernel's tables of TCP sockets, `/proc/net/tcp` and `/proc/net/tcp6`.

use std::net::SocketAddr;
use std::path::Path;

use procfs::net::{TcpNetEntries, TcpNetEntry};
use procfs::process::{FDTarget, Process};
use procfs::{FromReadSI, ProcError, ProcResult, current_system_info};

pub(crate) use procfs::net::TcpState;

/// The sockets in a state. An IPv4 address that is mapped to IPv6 is returned as IPv4.
pub(crate) fn read(proc: &Path, state: &TcpState) -> ProcResult<Vec<TcpNetEntry>> {
    let table = |name: &str| TcpNetEntries::from_file(proc.join(name), current_system_info());
    let mut sockets = table("net/tcp")?.0;
    match table("net/tcp6") {
        // A host without IPv6 does not have this table.
        Err(ProcError::NotFound(_)) => {}
        tcp6 => sockets.extend(tcp6?.0),
    }

    sockets.retain(|socket| socket.state == *state);
    for socket in &mut sockets {
        for address in [&mut socket.local_address, &mut socket.remote_address] {
            *address = SocketAddr::new(address.ip().to_canonical(), address.port());
        }
    }
    Ok(sockets)
}

/// The sockets of one process in a state.
pub(crate) fn of_process(pid: u32, state: &TcpState) -> ProcResult<Vec<TcpNetEntry>> {
    let files = Process::new(pid.cast_signed())?.fd()?.flatten();
    let open: Vec<FDTarget> = files.map(|file| file.target).collect();
    let mut sockets = read(Path::new(&format!("/proc/{pid}")), state)?;
    sockets.retain(|socket| open.contains(&FDTarget::Socket(socket.inode)));
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_address_is_read_as_ipv4() {
        let proc = tempfile::tempdir().expect("temporary directory");
        std::fs::create_dir(proc.path().join("net")).expect("directory");
        for (name, address) in [
            ("net/tcp", "0100007F"),
            ("net/tcp6", "0000000000000000FFFF00000100007F"),
        ] {
            let table = format!("sl\n0: {address}:094B {address}:0000 0A 0:0 00:0 0 0 0 4711 1");
            std::fs::write(proc.path().join(name), table).expect("file");
        }
        let listeners = read(proc.path(), &TcpState::Listen).expect("tables");
        let addresses: Vec<String> = listeners.iter().map(|it| it.local_address.to_string()).collect();
        assert_eq!(addresses, ["127.0.0.1:2379"; 2]);
    }
}
