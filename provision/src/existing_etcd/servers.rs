//! Finds the etcd servers of this host by their open files. The name of a process says nothing: a gateway is called
//! `etcd` too, and a server may be called anything.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::config::Spec;
use crate::host::network::tcp_sockets::{self, TcpState};
use crate::host::{HostError, file_error};

/// The database, relative to the data directory.
pub(super) const DATABASE: &str = "member/snap/db";
/// The units in which `provision` runs a server: the member, that of a drill, and that for the last backup of a
/// teardown.
const OWN_UNITS: [&str; 3] = [
    "holdfast.service",
    "holdfast-backup-drill.service",
    "holdfast-fenced.service",
];

/// A process that has a member's database, its log and a socket open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EtcdServer {
    pub(crate) pid: u32,
    /// The path that the process sees. In a container, it may be another directory than on the host.
    pub(crate) data_dir: PathBuf,
    /// The device and the inode of the database.
    database: (u64, u64),
    /// The inodes of its sockets.
    sockets: Vec<u64>,
}

impl EtcdServer {
    /// All servers outside Holdfast's own units. Only root sees those of other users.
    pub(crate) fn all() -> Result<Vec<EtcdServer>, HostError> {
        let entries = std::fs::read_dir("/proc").map_err(file_error("read", "/proc"))?;
        let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        Ok(pids
            .filter(|pid| !is_in_own_unit(*pid))
            .filter_map(EtcdServer::read)
            .collect())
    }

    /// The server that runs on this directory of the host.
    pub(crate) fn on(data_dir: &Path) -> Result<Option<EtcdServer>, HostError> {
        Ok(EtcdServer::all()?.into_iter().find(|server| server.runs_on(data_dir)))
    }

    fn read(pid: u32) -> Option<EtcdServer> {
        let (mut database, mut has_log, mut sockets) = (None, false, Vec::new());
        for entry in std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten() {
            let Ok(target) = std::fs::read_link(entry.path()) else {
                continue;
            };
            if target.ends_with(DATABASE) {
                let data_dir = target.ancestors().nth(3).map(Path::to_owned);
                database = database.or(data_dir.zip(inode(&entry.path())));
            } else if let Some(socket) = target.to_string_lossy().strip_prefix("socket:[") {
                sockets.extend(socket.trim_end_matches(']').parse::<u64>().ok());
            }
            has_log |= target.extension() == Some("wal".as_ref());
        }

        let (data_dir, database) = database?;
        (has_log && !sockets.is_empty()).then_some(EtcdServer {
            pid,
            data_dir,
            database,
            sockets,
        })
    }

    /// Whether its data is in this directory of the host, whatever links and mounts lead there.
    pub(crate) fn runs_on(&self, data_dir: &Path) -> bool {
        inode(&data_dir.join(DATABASE)) == Some(self.database)
    }

    /// Whether its data is in or below a directory of the member of `spec`, and would get a new owner with it.
    pub(crate) fn shares_directory_with(&self, spec: &Spec) -> bool {
        let is_host_path = self.runs_on(&self.data_dir);
        std::iter::once(&spec.data_dir).chain(&spec.wal_dir).any(|dir| {
            let is_below = dir
                .as_path()
                .canonicalize()
                .is_ok_and(|dir| self.data_dir.starts_with(dir));
            self.runs_on(dir.as_path()) || (is_host_path && is_below)
        })
    }

    /// The addresses at which it listens in the host's network.
    pub(crate) fn listeners(&self) -> Vec<SocketAddr> {
        let sockets = tcp_sockets::read(Path::new("/proc"), &TcpState::Listen).unwrap_or_default();
        sockets
            .iter()
            .filter(|socket| self.sockets.contains(&socket.inode))
            .map(|socket| socket.local_address)
            .collect()
    }

    /// Whether it occupies a client or peer address of the member of `spec`.
    pub(crate) fn has_port_of(&self, spec: &Spec) -> bool {
        let listeners = self.listeners();
        spec.listen.client.iter().chain(&spec.listen.peer).any(|url| {
            let overlaps = |ip: IpAddr| url.is_wildcard() || ip.is_unspecified() || url.host().bare().parse() == Ok(ip);
            listeners
                .iter()
                .any(|listener| listener.port() == url.port() && overlaps(listener.ip()))
        })
    }
}

impl std::fmt::Display for EtcdServer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} (process {})", self.data_dir.display(), self.pid)
    }
}

fn is_in_own_unit(pid: u32) -> bool {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    groups.lines().any(is_own_cgroup)
}

fn is_own_cgroup(group: &str) -> bool {
    group
        .rsplit_once('/')
        .is_some_and(|(_, unit)| OWN_UNITS.contains(&unit))
}

fn inode(path: &Path) -> Option<(u64, u64)> {
    std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

#[cfg(test)]
mod tests {
    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;

    use super::*;
    use crate::client::test_server::spec_of;

    #[test]
    fn server_of_any_name_is_identified_by_its_data_and_its_ports() {
        let fixture = PRODUCTION.single_member("only the member's own process matters");
        let member = block_on(fixture.start(Product::Holdfast));
        let database = member.dir().database();
        let other = tempfile::tempdir().expect("temporary directory");
        let link = other.path().join("link");
        std::os::unix::fs::symlink(database.ancestors().nth(3).expect("the data directory"), &link).expect("a link");

        let server = EtcdServer::on(&link).expect("processes").expect("the member");
        assert!(!server.runs_on(other.path()));

        let mut spec = spec_of(&member);
        spec.listen.peer.clear();
        assert!(server.has_port_of(&spec));
        spec.listen.client[0] = spec.listen.client[0].with_wildcard_host();
        assert!(server.has_port_of(&spec));
        spec.listen.client[0] = spec.listen.client[0].with_port(1);
        assert!(!server.has_port_of(&spec));
    }

    #[test]
    fn fenced_member_of_a_teardown_is_not_taken_for_etcd() {
        let script = include_str!("../remote/scripts/fenced-member.sh");
        let unit = script
            .lines()
            .find_map(|line| line.strip_prefix("unit="))
            .expect("a unit");
        assert!(is_own_cgroup(&format!("0::/system.slice/{unit}")));
        assert!(!is_own_cgroup("0::/system.slice/etcd.service"));
    }
}
