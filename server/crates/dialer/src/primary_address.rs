//! Chooses the address at which other hosts reach this host. The server advertises it, the certificate must have it,
//! and the files of applications name it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

/// Addresses that are reserved for documentation, so that only a default route leads there. Labs do assign these subnets
/// to their hosts, so each family has one address from each such range. IPv4 is first, as in etcd.
const REMOTE_ADDRESSES: [&[IpAddr]; 2] = [
    &[
        IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)),
        IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    ],
    &[
        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
        IpAddr::V6(Ipv6Addr::new(0x3fff, 0xfff, 0xffff, 0, 0, 0, 0, 1)),
    ],
];

/// Unlike `/proc/net`, this path also exists in a unit with `ProcSubset=pid`.
const IPV6_TABLE: &str = "/proc/thread-self/net/if_inet6";
/// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED` and `IFA_F_DEPRECATED`. keepalived marks its floating addresses as deprecated.
const TRANSIENT_FLAGS: u32 = 0x01 | 0x08 | 0x20;

/// The beginnings of the names of bridges that only the host's own containers and guests reach.
const LOCAL_BRIDGES: [&str; 7] = ["docker", "podman", "cni", "virbr", "lxcbr", "lxdbr", "incusbr"];

/// An address of an interface.
#[derive(Debug)]
struct Assigned {
    ip: IpAddr,
    prefix_length: u32,
    interface: String,
    has_link: bool,
    is_transient: bool,
}

/// How an address relates to the kernel's source address for a default route. The closest relation is first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Relation {
    Same,
    SameSubnet,
    SameInterface,
}

/// The kernel's source address for the default route, unless that address may move or expire, or other hosts cannot
/// reach it. In that case, and without a default route, it is the closest address that has no such defect.
///
/// Returns `None` if there is none, or if the process may not list the interfaces, which needs `AF_NETLINK`.
pub fn primary_address() -> Option<IpAddr> {
    let assigned = assigned_addresses().ok()?;
    choose(&assigned, &source_addresses(&assigned))
}

/// The [`primary_address`], and the further addresses that others can use, except those that may move or expire.
pub fn fixed_addresses() -> io::Result<Vec<IpAddr>> {
    let assigned = assigned_addresses()?;
    Ok(fixed(&assigned, choose(&assigned, &source_addresses(&assigned))))
}

fn fixed(assigned: &[Assigned], primary: Option<IpAddr>) -> Vec<IpAddr> {
    let is_fixed = |&(position, address): &(usize, &Assigned)| {
        let is_neighbour = |other: &Assigned| {
            let is_same_link = other.interface == address.interface && other.ip.is_ipv4() == address.ip.is_ipv4();
            !other.has_full_prefix() && !other.needs_zone() && (is_same_link || other.subnet_contains(address.ip))
        };

        // keepalived and kube-vip add a single address beside the host's own, or on the loopback interface.
        let is_added = address.has_full_prefix() && assigned.iter().any(is_neighbour);
        // Pacemaker adds one with the subnet's prefix, which the kernel lists after the primary one.
        let has_subnet = |other: &Assigned| other.interface == address.interface && other.subnet_contains(address.ip);
        let is_secondary = address.ip.is_ipv4() && assigned[..position].iter().any(has_subnet);
        let is_local = address.interface == "lo" || address.needs_zone();
        Some(address.ip) == primary || !(is_local || address.is_transient || is_added || is_secondary)
    };
    let fixed = assigned.iter().enumerate().filter(is_fixed);
    fixed.map(|(_, address)| address.ip).collect()
}

/// Whether the host has a default route, for IPv4 or IPv6.
pub fn has_default_route() -> bool {
    // Without the list of interfaces, the first remote address of each family is taken to be outside the host's subnets.
    !source_addresses(&assigned_addresses().unwrap_or_default()).is_empty()
}

fn assigned_addresses() -> io::Result<Vec<Assigned>> {
    // A host without IPv6 has no such table.
    let transient = transient_addresses(&std::fs::read_to_string(IPV6_TABLE).unwrap_or_default());
    let interfaces = getifaddrs()?;
    let assigned = interfaces.filter_map(|found| Assigned::parse(&found, &transient));
    Ok(assigned.collect())
}

/// For each family, an address outside the host's subnets. The route to a subnet would take precedence over the default route.
fn remote_addresses(assigned: &[Assigned]) -> impl Iterator<Item = IpAddr> {
    let is_remote = |ip: &IpAddr| !assigned.iter().any(|address| address.subnet_contains(*ip));
    REMOTE_ADDRESSES
        .into_iter()
        .filter_map(move |family| family.iter().copied().find(is_remote))
}

fn source_addresses(assigned: &[Assigned]) -> Vec<IpAddr> {
    let source_for = |remote: IpAddr| {
        let any = match remote {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        };

        // Connecting a UDP socket only selects a route, and sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((remote, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    remote_addresses(assigned).filter_map(source_for).collect()
}

/// Among equals, the first wins: the kernel lists a primary IPv4 address before the secondary ones of its subnet.
fn choose(assigned: &[Assigned], sources: &[IpAddr]) -> Option<IpAddr> {
    let sources: Vec<&Assigned> = sources
        .iter()
        .filter_map(|source| assigned.iter().find(|address| address.ip == *source))
        .collect();
    let route_of = |address: &Assigned| {
        let mut numbered = sources.iter().enumerate();
        numbered.find_map(|(index, source)| Some((index, address.relation_to(source)?)))
    };
    let usable: Vec<&Assigned> = assigned
        .iter()
        .filter(|address| address.is_usable() && (address.has_link || route_of(address).is_some()))
        .collect();

    // The defects of an address, the worst first.
    let defects = |address: &&&Assigned| {
        // It is all that a network without DHCP has.
        let is_link_local = matches!(address.ip, IpAddr::V4(ip) if ip.is_link_local());
        // Some clouds give a host its own address as a /32, but then the host has no other one in that subnet.
        let is_in_subnet = |other: &&Assigned| !other.has_full_prefix() && other.subnet_contains(address.ip);
        let is_floating = address.has_full_prefix() && usable.iter().any(is_in_subnet);
        let route = route_of(address);
        (
            is_link_local,
            is_floating,
            route.is_none(),
            route,
            address.has_full_prefix(),
            address.ip.is_ipv6(),
        )
    };
    usable.iter().min_by_key(defects).map(|address| address.ip)
}

impl Assigned {
    fn parse(found: &InterfaceAddress, transient: &[IpAddr]) -> Option<Assigned> {
        let ip_of = |address: &SockaddrStorage| {
            let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
            ipv4.or_else(|| Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())))
        };
        let ip = ip_of(found.address.as_ref()?)?;
        Some(Assigned {
            ip,
            prefix_length: bits(ip_of(found.netmask.as_ref()?)?).leading_ones(),
            // An IPv4 address may have a label, as in `eth0:1`.
            interface: found.interface_name.split(':').next()?.to_owned(),
            has_link: found.flags.contains(InterfaceFlags::IFF_RUNNING),
            is_transient: transient.contains(&ip),
        })
    }

    fn is_usable(&self) -> bool {
        // Docker names the bridge of a further network after that network's ID.
        let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_on_local_bridge = LOCAL_BRIDGES.iter().any(|name| self.interface.starts_with(name))
            || self.interface.strip_prefix("br-").is_some_and(is_network_id);
        !(self.ip.is_loopback() || self.is_transient || is_on_local_bridge || self.needs_zone())
    }

    fn needs_zone(&self) -> bool {
        matches!(self.ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
    }

    fn has_full_prefix(&self) -> bool {
        self.prefix_length
            == if self.ip.is_ipv4() {
                Ipv4Addr::BITS
            } else {
                Ipv6Addr::BITS
            }
    }

    fn subnet_contains(&self, ip: IpAddr) -> bool {
        self.ip.is_ipv4() == ip.is_ipv4() && (bits(self.ip) ^ bits(ip)).leading_zeros() >= self.prefix_length
    }

    fn relation_to(&self, source: &Assigned) -> Option<Relation> {
        if self.ip == source.ip {
            Some(Relation::Same)
        } else if self.subnet_contains(source.ip) {
            Some(Relation::SameSubnet)
        } else if self.interface == source.interface && self.ip.is_ipv4() == source.ip.is_ipv4() {
            Some(Relation::SameInterface)
        } else {
            None
        }
    }
}

/// An IPv4 address takes the highest bits.
fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()) << (Ipv6Addr::BITS - Ipv4Addr::BITS),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// The columns of the table are the address, the interface's index, the prefix length, the scope, the flags and the
/// interface's name. Numbers are hexadecimal.
fn transient_addresses(table: &str) -> Vec<IpAddr> {
    let if_transient = |line: &str| {
        let mut columns = line.split_whitespace();
        let ip = Ipv6Addr::from_bits(u128::from_str_radix(columns.next()?, 16).ok()?);
        let flags = u32::from_str_radix(columns.nth(3)?, 16).ok()?;
        (flags & TRANSIENT_FLAGS != 0).then_some(IpAddr::V6(ip))
    };
    table.lines().filter_map(if_transient).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `addresses` is a list of `INTERFACE ADDRESS/LENGTH [down|transient]`.
    fn parse_assigned(addresses: &str) -> Vec<Assigned> {
        let parse = |text: &str| {
            let words: Vec<&str> = text.split([' ', '/']).collect();
            Assigned {
                interface: words[0].to_owned(),
                ip: words[1].parse().unwrap(),
                prefix_length: words[2].parse().unwrap(),
                has_link: !words.contains(&"down"),
                is_transient: words.contains(&"transient"),
            }
        };
        ["lo 127.0.0.1/8"]
            .into_iter()
            .chain(addresses.split(", "))
            .map(parse)
            .collect()
    }

    #[track_caller]
    fn check(addresses: &str, sources: &str, expected: Option<&str>) {
        let assigned = parse_assigned(addresses);
        let sources: Vec<IpAddr> = sources.split_whitespace().map(|ip| ip.parse().unwrap()).collect();
        assert_eq!(choose(&assigned, &sources), expected.map(|ip| ip.parse().unwrap()));
    }

    #[test]
    fn default_route_is_probed_outside_the_subnets_of_the_host() {
        let probed = |addresses: &str| -> Vec<String> {
            let assigned = parse_assigned(addresses);
            remote_addresses(&assigned).map(|ip| ip.to_string()).collect()
        };
        assert_eq!(probed("e0 10.0.0.1/24"), ["192.0.2.1", "2001:db8:ffff::1"]);
        assert_eq!(
            probed("e0 192.0.2.10/24, e1 198.51.100.7/24, e1 2001:db8::1/32"),
            ["203.0.113.1", "3fff:fff:ffff::1"]
        );
    }

    #[test]
    fn addresses_that_move_between_hosts_are_not_fixed() {
        let is_fixed = |further: &str| {
            let assigned = parse_assigned(&format!("e0 10.0.0.1/24, e0 fe80::1/64, {further}"));
            let fixed = fixed(&assigned, choose(&assigned, &[]));
            assert_eq!(fixed[0].to_string(), "10.0.0.1");
            fixed.len() == 2
        };
        for own in [
            "e1 10.1.0.1/24",
            "e0 10.1.0.1/24",
            "wg0 10.9.0.1/32",
            "e0 fd00::1/64",
            "e0 fd00::1/128",
        ] {
            assert!(is_fixed(own), "{own}");
        }
        let floating = [
            "e0 10.0.0.9/32",
            "e0 10.0.0.9/24",
            "e0 10.7.0.9/32",
            "vrrp 10.0.0.9/32",
            "lo 10.7.0.9/32",
        ];
        for floating in floating.into_iter().chain(["e0 fd00::9/64 transient"]) {
            assert!(!is_fixed(floating), "{floating}");
        }
    }

    #[test]
    fn source_address_is_chosen() {
        check("e0 10.0.0.1/24, e1 10.1.0.1/24", "10.1.0.1", Some("10.1.0.1"));
        check("e0 fd00::1/64, e0 10.0.0.1/24", "10.0.0.1 fd00::1", Some("10.0.0.1"));
        check("e0 10.0.0.1/24, e1 fd00::1/64", "fd00::1", Some("fd00::1"));
        check("e0 10.0.0.1/24, e1 10.1.0.1/32", "10.1.0.1", Some("10.1.0.1"));
        check("lo 10.0.0.1/32, e0 169.254.0.2/30", "10.0.0.1", Some("10.0.0.1"));
        check("e0 10.0.0.1/24, br-lan 10.1.0.1/24", "10.1.0.1", Some("10.1.0.1"));
        check("e0 10.0.0.1/24, e1 10.1.0.1/24 down", "10.1.0.1", Some("10.1.0.1"));
    }

    #[test]
    fn unfit_source_address_gives_way_to_the_closest_one() {
        let temporary = "e0 fd01::1/64, e0 fd00::7/64 transient, e0 fd00::1/64";
        check(temporary, "fd00::7", Some("fd00::1"));
        check("e0 fd00::9/128, e0 fd00::1/64", "fd00::9", Some("fd00::1"));
        check("e0 10.0.0.9/32, e0 10.0.0.1/24", "10.0.0.9", Some("10.0.0.1"));
        let link_local = "e0 10.1.0.1/24, e1 169.254.0.2/16, e1 10.0.0.1/24";
        check(link_local, "169.254.0.2", Some("10.0.0.1"));
        check(
            "e0 169.254.0.2/16, e0 fd00::1/64",
            "169.254.0.2 fd00::1",
            Some("fd00::1"),
        );
        check("docker0 172.17.0.1/16, e0 fd00::1/64", "172.17.0.1", Some("fd00::1"));
    }

    #[test]
    fn host_without_default_route_gets_its_own_address() {
        check("e0 10.0.0.5/24, e0 10.0.0.2/24", "", Some("10.0.0.5"));
        check("e0 10.9.0.2/32, e0 10.0.0.5/24", "", Some("10.0.0.5"));
        check("e0 10.0.0.1/24 down, e1 10.1.0.1/24", "", Some("10.1.0.1"));
        check("e0 fd00::1/64, e1 10.0.0.1/24", "", Some("10.0.0.1"));
        check("br-0123456789ab 172.18.0.1/16, e0 fd00::1/64", "", Some("fd00::1"));
        check("e0 169.254.0.2/16, docker0 172.17.0.1/16", "", Some("169.254.0.2"));
        check("e0 fe80::1/64, docker0 172.17.0.1/16", "", None);
    }
}
