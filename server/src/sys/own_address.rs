//! Finds the address at which other hosts reach this host: the address of the interface with the default route.

use std::fs;
use std::net::IpAddr;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;

/// The address, if there is a default route. IPv4 is preferred, as in etcd.
pub(crate) fn own_address() -> Option<IpAddr> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    default_ipv4_interface(&read("/proc/net/route"))
        .and_then(|name| address(&name, true))
        .or_else(|| {
            let name = default_ipv6_interface(&read("/proc/net/ipv6_route"))?;
            address(&name, false)
        })
}

/// Like [`own_address`], but in a network without a router, the address of the first connected interface.
pub(crate) fn reachable_address() -> Option<IpAddr> {
    own_address().or_else(|| {
        getifaddrs()
            .ok()?
            .filter(|found| found.flags.contains(InterfaceFlags::IFF_RUNNING))
            .filter(|found| !found.flags.contains(InterfaceFlags::IFF_LOOPBACK))
            .find_map(|found| address(&found.interface_name, true).or_else(|| address(&found.interface_name, false)))
    })
}

fn address(interface: &str, is_ipv4: bool) -> Option<IpAddr> {
    let addresses = getifaddrs()
        .ok()?
        .filter(|found| found.interface_name == interface)
        .filter_map(|found| found.address);
    if is_ipv4 {
        // A link-local address is a fallback, which stays when DHCP responds late.
        addresses
            .filter_map(|found| Some(found.as_sockaddr_in()?.ip()))
            .min_by_key(std::net::Ipv4Addr::is_link_local)
            .map(IpAddr::from)
    } else {
        addresses
            .filter_map(|found| Some(found.as_sockaddr_in6()?.ip()))
            .find(|ip| !ip.is_unicast_link_local())
            .map(IpAddr::from)
    }
}

/// The interface of the default route with the lowest metric. Columns: interface, destination, gateway, flags,
/// references, uses, metric, mask.
fn default_ipv4_interface(routes: &str) -> Option<String> {
    let routes = routes.lines().skip(1).filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let is_default = columns.get(1) == Some(&"00000000") && columns.get(7) == Some(&"00000000");
        let metric: u32 = columns.get(6)?.parse().ok()?;
        is_default.then(|| (metric, columns[0].to_owned()))
    });
    routes.min().map(|(_, interface)| interface)
}

/// The interface of the IPv6 default route with the lowest metric. Columns: destination and its prefix length, source
/// and its prefix length, next hop, metric, references, uses, flags, interface; numbers are hexadecimal. The kernel's
/// final reject route, on `lo`, is ignored.
fn default_ipv6_interface(routes: &str) -> Option<String> {
    let routes = routes.lines().filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let (prefix, interface) = (columns.get(1)?, columns.get(9)?);
        let metric = u32::from_str_radix(columns[5], 16).ok()?;
        (*prefix == "00" && *interface != "lo").then(|| (metric, (*interface).to_owned()))
    });
    routes.min().map(|(_, interface)| interface)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_route_with_lowest_metric_wins() {
        let head = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n";
        let local = "eth1\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        let wireless = "wlan0\t00000000\t010200C0\t0003\t0\t0\t600\t00000000\t0\t0\t0\n";
        let wired = "eth0\t00000000\t010200C0\t0003\t0\t0\t100\t00000000\t0\t0\t0\n";
        let check = |routes: &str, expected: Option<&str>| {
            let found = default_ipv4_interface(&format!("{head}{routes}"));
            assert_eq!(found.as_deref(), expected);
        };
        check(&format!("{wireless}{local}{wired}"), Some("eth0"));
        check(local, None);

        let none = "0".repeat(32);
        let hop = "fd000000000000000000000000000001";
        let route = |prefix: &str, interface: &str| {
            format!("{none} {prefix} {none} 00 {hop} 00000400 00000002 00000000 00000003 {interface}\n")
        };
        let check = |routes: &str, expected: Option<&str>| {
            assert_eq!(default_ipv6_interface(routes).as_deref(), expected);
        };
        let routes = [route("40", "eth1"), route("00", "eth0"), route("00", "lo")];
        check(&routes.concat(), Some("eth0"));
        check(&route("00", "lo"), None);
    }
}
