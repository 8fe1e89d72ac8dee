//! Whether the kernel lets a new connection from another host reach the server. A probe from this host cannot show that,
//! because it arrives on the loopback interface.

use std::collections::BTreeSet;
use std::time::Duration;

use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use provision_base::subprocess::Subprocess;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::addresses::network_addresses;
use super::ruleset::{self, Packet, Possible};
use crate::host::systemd::{self, property};
use crate::paths::SERVER_UNIT;

/// Listing sets with very many addresses takes longer.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// At least for some sources or interfaces.
    Yes,
    No(Filter),
    /// Also without nft, or without the permission to use it.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Filter {
    Ruleset,
    Unit,
}

impl Filter {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Filter::Ruleset => "the firewall",
            Filter::Unit => "IPAddressDeny of holdfast.service",
        }
    }

    /// What a person must do. It continues with "to" and the ports.
    pub(crate) fn action(self) -> &'static str {
        match self {
            Filter::Ruleset => "change the firewall (see nft list ruleset) to admit other hosts",
            Filter::Unit => "set IPAddressAllow and run systemctl daemon-reload, to admit other hosts",
        }
    }
}

/// The result for each of `ports`, in their order.
pub(crate) fn admission(ports: &[u16]) -> Vec<Admission> {
    if ports.is_empty() {
        return Vec::new();
    }
    let addresses = network_addresses().unwrap_or_default();
    let families = BTreeSet::from_iter(addresses.iter().map(std::net::IpAddr::is_ipv6));
    let (interfaces, listing, lists) = (interfaces(), list_ruleset(), address_lists());

    let of_unit = |is_ipv6| {
        lists
            .as_deref()
            .map_or(Possible::Unknown, |lists| unit_accepts(lists, is_ipv6))
    };
    let of_ruleset = |is_ipv6, port| {
        let objects = listing.as_ref()?;
        let accepts = |interface: &String| {
            ruleset::accepts(
                objects,
                &Packet {
                    interface,
                    is_ipv6,
                    port,
                },
            )
        };
        interfaces.iter().map(accepts).max()
    };
    let judge = |port: &u16| {
        let of_both = |is_ipv6: &bool| of_unit(*is_ipv6).min(of_ruleset(*is_ipv6, *port).unwrap_or(Possible::Unknown));
        match families.iter().map(of_both).max() {
            Some(Possible::Yes) => Admission::Yes,
            Some(Possible::No) if families.iter().any(|is_ipv6| of_unit(*is_ipv6) == Possible::No) => {
                Admission::No(Filter::Unit)
            }
            Some(Possible::No) => Admission::No(Filter::Ruleset),
            Some(Possible::Unknown) | None => Admission::Unknown,
        }
    };
    ports.iter().map(judge).collect()
}

/// Those on which a packet of another host can arrive. Empty if they cannot be listed.
fn interfaces() -> BTreeSet<String> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    all.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP))
        .filter(|interface| !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK))
        .map(|interface| interface.interface_name)
        .collect()
}

fn list_ruleset() -> Option<Vec<Value>> {
    let list = |option| {
        let nft = Subprocess::new("nft").args([option, "list", "ruleset"]);
        Some(nft.timeout(LISTING_TIMEOUT).run().ok()?.stdout_text())
    };
    let json = list("--json")?;
    let mut objects = std::mem::take(json.parse::<Value>().ok()?.get_mut("nftables")?.as_array_mut()?);
    if json.contains("\"xt\"") {
        ruleset::remove_rules_for_other_states(&mut objects, &list("--handle")?);
    }
    Some(objects)
}

/// The properties of the server's unit and of its default slices, whose lists systemd merges. Empty without systemd.
fn address_lists() -> Option<String> {
    if !systemd::is_running() {
        return Some(String::new());
    }
    let request = systemd::control().args(["show", "--property=Slice,IPAddressAllow,IPAddressDeny", "--"]);
    Some(
        request
            .args([SERVER_UNIT, "system.slice", "-.slice"])
            .run()
            .ok()?
            .stdout_text(),
    )
}

/// An allowed address takes precedence over a denied one. See systemd.resource-control(5).
fn unit_accepts(shown: &str, is_ipv6: bool) -> Possible {
    let networks = |key: &'static str| {
        let values = shown.lines().map(move |line| property(line, key));
        let networks = values.flat_map(str::split_whitespace).flat_map(str::parse::<IpNet>);
        networks.filter(move |network| network.addr().is_ipv6() == is_ipv6)
    };
    let is_local = |network: IpNet| network.addr().is_loopback() && network.broadcast().is_loopback();

    if networks("IPAddressDeny").all(|network| network.prefix_len() > 0) || !networks("IPAddressAllow").all(is_local) {
        Possible::Yes
    } else if property(shown, "Slice") == "system.slice" {
        Possible::No
    } else {
        Possible::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_admits_nobody_only_if_it_denies_all_and_allows_no_other_host() {
        let accepts = |slice: &str, deny: &str, allow: &str, of_slice: &str| {
            let shown = format!(
                "Slice={slice}.slice\nIPAddressAllow={allow}\nIPAddressDeny={deny}\n\nSlice=-.slice\nIPAddressAllow={of_slice}\n"
            );
            unit_accepts(&shown, false)
        };
        let (any, localhost) = ("::/0 0.0.0.0/0", "127.0.0.0/8 ::1/128");
        assert_eq!(accepts("system", any, "", ""), Possible::No);
        assert_eq!(accepts("system", any, localhost, "fd00::/8"), Possible::No);
        assert_eq!(accepts("other", any, localhost, ""), Possible::Unknown);
        for (deny, allow, of_slice) in [
            ("", "", ""),
            ("10.0.0.0/8 ::/0", "", ""),
            (any, "10.0.0.7/32", ""),
            (any, localhost, "10.0.0.0/8"),
        ] {
            assert_eq!(accepts("system", deny, allow, of_slice), Possible::Yes);
        }
    }
}
