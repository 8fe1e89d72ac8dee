//! Networks for a single test, which can cut their links. Each host is a network namespace; a switch in one more
//! namespace connects them, and the test's clients run there too.
//!
//! Creating them needs root.

use std::fs::File;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use nix::sched::{CloneFlags, setns};
use prerequisites::{Need, has};

use crate::file_system::kernel_supports;

/// A MAC address that no network interface has, so packets sent to it are lost.
const BLACKHOLE_MAC: &str = "02:de:ad:be:ef:00";
/// The switch is the last host of the network.
const SWITCH_HOST: usize = 254;
/// The fixture's certificates list the address of each.
const HOSTS_MAX: usize = 7;

/// Connected hosts. Dropping the value deletes the network.
#[derive(Debug)]
pub struct Network {
    name: String,
    hosts: usize,
}

impl Network {
    /// Creates `hosts` hosts. If the machine does not allow that, reports a skip and returns `None`.
    pub fn new(hosts: usize) -> Option<Network> {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        assert!(hosts <= HOSTS_MAX);
        (has(Need::Root) && has("ip")).then_some(())?;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let network = Network {
            name: format!("holdfast-{}-{number}", std::process::id()),
            hosts,
        };
        kernel_supports("virtual networks", network.create()).then_some(network)
    }

    fn create(&self) -> Result<(), String> {
        let switch = self.switch();
        ip(&["netns", "add", &switch])?;
        let address = format!("{}/24", address(SWITCH_HOST));
        ip(&["-n", &switch, "link", "add", "sw", "type", "bridge"])?;
        ip(&["-n", &switch, "addr", "add", &address, "dev", "sw"])?;
        ip(&["-n", &switch, "link", "set", "sw", "up"])?;
        ip(&["-n", &switch, "link", "set", "lo", "up"])?;
        (0..self.hosts).try_for_each(|host| self.add(host))
    }

    fn add(&self, host: usize) -> Result<(), String> {
        let (switch, name) = (self.switch(), self.namespace(host));
        let port = format!("p{host}");
        let address = format!("{}/24", address(host));
        ip(&["netns", "add", &name])?;
        ip(&[
            "-n", &switch, "link", "add", &port, "type", "veth", "peer", "name", "e0", "netns", &name,
        ])?;
        ip(&["-n", &switch, "link", "set", &port, "master", "sw"])?;
        ip(&["-n", &switch, "link", "set", &port, "up"])?;
        ip(&["-n", &name, "addr", "add", &address, "dev", "e0"])?;
        ip(&["-n", &name, "link", "set", "e0", "up"])?;
        ip(&["-n", &name, "link", "set", "lo", "up"])
    }

    /// The network namespace of a host, for `ip netns exec`.
    pub fn namespace(&self, host: usize) -> String {
        format!("{}-{host}", self.name)
    }

    /// The address of a host.
    pub fn address(&self, host: usize) -> String {
        address(host)
    }

    /// The addresses of all hosts.
    pub fn addresses(&self) -> impl Iterator<Item = String> {
        (0..self.hosts).map(address)
    }

    /// The address of the switch, where the test runs.
    pub fn switch_address(&self) -> String {
        address(SWITCH_HOST)
    }

    /// Moves this thread into the switch's network namespace, so that the thread's new connections originate there.
    ///
    /// # Panics
    /// If the namespace cannot be entered.
    pub fn enter(&self) {
        let path = format!("/run/netns/{}", self.switch());
        let namespace = File::open(path).expect("the namespace is there");
        setns(namespace, CloneFlags::CLONE_NEWNET).expect("root may enter a namespace");
    }

    /// Drops all packets from `from` to `to`.
    ///
    /// # Panics
    /// If the link cannot be cut.
    pub fn cut(&self, from: usize, to: usize) {
        let (name, to) = (self.namespace(from), address(to));
        ip(&[
            "-n",
            &name,
            "neigh",
            "replace",
            &to,
            "lladdr",
            BLACKHOLE_MAC,
            "dev",
            "e0",
            "nud",
            "permanent",
        ])
        .expect("a neighbour can be set");
    }

    /// Restores all links.
    pub fn heal(&self) {
        for from in 0..self.hosts {
            for to in (0..self.hosts).filter(|to| *to != from) {
                // This fails for links that were not cut, and for neighbours that the kernel has resolved by itself.
                let _ = ip(&["-n", &self.namespace(from), "neigh", "del", &address(to), "dev", "e0"]);
            }
        }
    }

    fn switch(&self) -> String {
        format!("{}-switch", self.name)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in (0..self.hosts).map(|host| self.namespace(host)).chain([self.switch()]) {
            // The namespace may never have been created, so the error is ignored.
            let _ = ip(&["netns", "del", &name]);
        }
    }
}

/// The addresses that any network can have.
pub(crate) fn all_addresses() -> impl Iterator<Item = String> {
    (0..HOSTS_MAX).chain([SWITCH_HOST]).map(address)
}

fn address(host: usize) -> String {
    match host {
        SWITCH_HOST => format!("10.77.0.{SWITCH_HOST}"),
        _ => format!("10.77.0.{}", host + 1),
    }
}

fn ip(arguments: &[&str]) -> Result<(), String> {
    let output = Command::new("ip")
        .args(arguments)
        .output()
        .map_err(|error| format!("cannot run ip: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!(
            "ip {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        ))
    }
}
