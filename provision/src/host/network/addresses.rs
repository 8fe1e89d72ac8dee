//! The IP addresses of this host.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};

pub(crate) use dialer::primary_address;
use nix::sys::socket::{AddressFamily, SockaddrLike};

use crate::config::{Host, HttpUrl};
use crate::host::{HostError, file_error};

/// The addresses of this host's interfaces.
pub(crate) fn own_addresses() -> Result<BTreeSet<IpAddr>, HostError> {
    let interfaces =
        nix::ifaddrs::getifaddrs().map_err(|errno| file_error("list", "the host's addresses")(errno.into()))?;
    let address = |interface: nix::ifaddrs::InterfaceAddress| {
        let address = interface.address?;
        match address.family()? {
            AddressFamily::Inet => Some(IpAddr::V4(address.as_sockaddr_in()?.ip())),
            AddressFamily::Inet6 => Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())),
            _ => None,
        }
    };
    Ok(interfaces.filter_map(address).collect())
}

/// Those that other hosts can use.
pub(crate) fn network_addresses() -> Result<Vec<IpAddr>, HostError> {
    let is_local = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.is_loopback(),
        IpAddr::V6(address) => address.is_loopback() || address.is_unicast_link_local(),
    };
    let all = own_addresses()?.into_iter();
    Ok(all.filter(|address| !is_local(address)).collect())
}

/// Those that other hosts can use, and that do not move between hosts.
pub(crate) fn fixed_addresses() -> Result<Vec<IpAddr>, HostError> {
    dialer::fixed_addresses().map_err(file_error("list", "the host's addresses"))
}

/// Binding a socket also works in the sandbox of a unit, which may not list the interfaces.
pub(crate) fn missing_address(url: &HttpUrl) -> Option<IpAddr> {
    let Host::Ip(address) = *url.host() else {
        return None;
    };
    let error = UdpSocket::bind((address, 0)).err()?;
    (error.kind() == ErrorKind::AddrNotAvailable).then_some(address)
}
