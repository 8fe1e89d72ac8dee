//! Whether the server's ports are free, from the kernel's socket tables.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use crate::host::network::tcp_sockets::{self, TcpState};
use crate::host::systemd;

/// One port that the server will listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Port {
    pub(crate) number: u16,
    pub(crate) usage: PortUse,
}

/// Which process, if any, uses a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PortUse {
    Free,
    /// The server itself.
    Ours,
    /// Another process, described as far as it is visible to the caller.
    Taken(String),
}

/// The service whose main process listens on the port `number`, if it also starts at a boot. A helper process does not count:
/// a container's port is no reason to disable the container engine.
pub(super) fn enabled_service_at(number: u16, proc: &Path) -> Option<String> {
    let listeners = tcp_sockets::read(proc, &TcpState::Listen).ok()?;
    let socket = listeners.iter().find(|socket| socket.local_address.port() == number)?;
    let pid = pid_of(proc, socket.inode)?;
    let unit = unit_of(proc, &pid);

    let has = |key, value: &str| systemd::unit_property(&unit, key).is_ok_and(|shown| shown == value);
    (unit.ends_with(".service") && has("MainPID", &pid) && has("UnitFileState", "enabled")).then_some(unit)
}

/// The state of each port in `numbers`; `None` if the tables cannot be read.
pub(crate) fn ports(numbers: &BTreeSet<u16>, proc: &Path) -> Option<Vec<Port>> {
    let listeners = tcp_sockets::read(proc, &TcpState::Listen).ok()?;
    let port = |number: &u16| {
        let holders: Vec<PortUse> = listeners
            .iter()
            .filter(|socket| socket.local_address.port() == *number)
            .map(|socket| holder(proc, socket.inode))
            .collect();
        // Other processes may listen on the same port at another address, so the port counts as ours if any of the
        // listeners is the server.
        let usage = if holders.contains(&PortUse::Ours) {
            PortUse::Ours
        } else {
            holders.into_iter().next().unwrap_or(PortUse::Free)
        };
        Port { number: *number, usage }
    };
    Some(numbers.iter().map(port).collect())
}

/// The addresses with a connection to the local port `number`. One API server of Kubernetes has hundreds of connections.
pub(crate) fn connected_clients(proc: &Path, number: u16) -> BTreeSet<IpAddr> {
    let sockets = tcp_sockets::read(proc, &TcpState::Established).unwrap_or_default();
    sockets
        .iter()
        .filter(|socket| socket.local_address.port() == number)
        .map(|socket| socket.remote_address.ip())
        .collect()
}

fn holder(proc: &Path, inode: u64) -> PortUse {
    let Some(pid) = pid_of(proc, inode) else {
        return PortUse::Taken("a process that only root can see".to_owned());
    };
    let (name, unit) = (process_file(proc, &pid, "comm"), unit_of(proc, &pid));
    if unit == crate::paths::SERVER_UNIT {
        return PortUse::Ours;
    }
    let unit = if unit.ends_with(".service") {
        format!(" of {unit}")
    } else {
        String::new()
    };
    PortUse::Taken(format!("{name} (pid {pid}){unit}"))
}

fn process_file(proc: &Path, pid: &str, name: &str) -> String {
    let text = std::fs::read_to_string(proc.join(pid).join(name)).unwrap_or_default();
    text.trim().to_owned()
}

fn unit_of(proc: &Path, pid: &str) -> String {
    let group = process_file(proc, pid, "cgroup");
    group.rsplit('/').next().unwrap_or_default().to_owned()
}

fn pid_of(proc: &Path, inode: u64) -> Option<String> {
    let wanted = format!("socket:[{inode}]");
    let entries = std::fs::read_dir(proc).ok()?;
    entries.filter_map(Result::ok).find_map(|entry| {
        let pid = entry.file_name().into_string().ok()?;
        pid.parse::<u32>().ok()?;
        let open = std::fs::read_dir(entry.path().join("fd")).ok()?;
        open.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok())
            .any(|link| link.as_os_str() == wanted.as_str())
            .then_some(pid)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_port_names_the_owning_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
        let number = listener.local_addr().expect("address").port();
        let found = ports(&BTreeSet::from([number]), Path::new("/proc")).expect("tables");
        let PortUse::Taken(by) = &found[0].usage else {
            panic!("{found:?}")
        };
        assert!(by.contains(&format!("pid {}", std::process::id())), "{by}");
    }

    #[test]
    fn only_listening_sockets_hold_a_port() {
        let table = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:094B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1
   1: 0100007F:094C 0100007F:C350 01 00000000:00000000 00:00000000 00000000     0        0 4712 1
";
        let proc = tempfile::tempdir().expect("temporary directory");
        std::fs::create_dir(proc.path().join("net")).expect("directory");
        std::fs::write(proc.path().join("net/tcp"), table).expect("file");

        let found = ports(&BTreeSet::from([2379, 2380]), proc.path()).expect("tables");
        assert!(matches!(found[0].usage, PortUse::Taken(_)), "{found:?}");
        assert_eq!(found[1].usage, PortUse::Free);
        assert_eq!(
            [2379, 2380].map(|port| connected_clients(proc.path(), port).len()),
            [0, 1]
        );
    }

    #[test]
    fn connections_from_one_address_are_one_client() {
        let counted = || {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
            let address = listener.local_addr().expect("address");
            let proc = Path::new("/proc");
            let before = connected_clients(proc, address.port()).len();
            let _clients = [(); 3].map(|()| std::net::TcpStream::connect(address).expect("connect"));
            let _accepted = listener.accept().expect("accept");
            (before, connected_clients(proc, address.port()).len())
        };
        // Another test may still connect to a port that has become free and distort the count, so try several times.
        assert!((0..5).any(|_| counted() == (0, 1)));
    }
}
