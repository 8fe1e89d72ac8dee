//! Whether the server's ports are free, from the kernel's socket tables.

use std::collections::BTreeSet;
use std::path::Path;

/// `st` of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";
/// The `st` value of an established connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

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

/// The state of each port in `numbers`; `None` if the tables cannot be read.
pub(crate) fn ports(numbers: &BTreeSet<u16>, proc: &Path) -> Option<Vec<Port>> {
    let tcp = std::fs::read_to_string(proc.join("net/tcp")).ok()?;
    // A host without IPv6 does not have this table.
    let tcp6 = std::fs::read_to_string(proc.join("net/tcp6")).unwrap_or_default();
    let sockets = |table| sockets(table, LISTENING);
    let listeners: Vec<(u16, u64)> = sockets(&tcp).chain(sockets(&tcp6)).collect();
    let port = |number: &u16| {
        let holders: Vec<PortUse> = listeners
            .iter()
            .filter(|(port, _)| port == number)
            .map(|(_, inode)| holder(proc, *inode))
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

/// The number of established connections to the local port `number`.
pub(crate) fn established(proc: &Path, number: u16) -> usize {
    let table = |name| std::fs::read_to_string(proc.join(name)).unwrap_or_default();
    let count = |table: &str| sockets(table, ESTABLISHED).filter(|(port, _)| *port == number).count();
    count(&table("net/tcp")) + count(&table("net/tcp6"))
}

/// Local port and inode of each socket in a state.
fn sockets<'a>(table: &'a str, state: &'a str) -> impl Iterator<Item = (u16, u64)> + 'a {
    table.lines().skip(1).filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if *fields.get(3)? != state {
            return None;
        }
        let (_, port) = fields.get(1)?.rsplit_once(':')?;
        Some((u16::from_str_radix(port, 16).ok()?, fields.get(9)?.parse().ok()?))
    })
}

fn holder(proc: &Path, inode: u64) -> PortUse {
    let Some(pid) = pid_of(proc, inode) else {
        return PortUse::Taken("a process that only root can see".to_owned());
    };
    let read = |name: &str| {
        std::fs::read_to_string(proc.join(&pid).join(name))
            .unwrap_or_default()
            .trim()
            .to_owned()
    };
    let name = read("comm");
    let unit = read("cgroup").rsplit('/').next().unwrap_or_default().to_owned();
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
        let ports = |state| sockets(table, state).collect::<Vec<_>>();
        assert_eq!(ports(LISTENING), [(2379, 4711)]);
        assert_eq!(ports(ESTABLISHED), [(2380, 4712)]);
    }

    #[test]
    fn established_connection_is_counted_once_on_the_server_port() {
        let counted = || {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
            let address = listener.local_addr().expect("address");
            let proc = Path::new("/proc");
            let before = established(proc, address.port());
            let _client = std::net::TcpStream::connect(address).expect("connect");
            let _accepted = listener.accept().expect("accept");
            (before, established(proc, address.port()))
        };
        // Another test may still connect to a port that has become free and distort the count, so try several times.
        assert!((0..5).any(|_| counted() == (0, 1)));
    }
}
