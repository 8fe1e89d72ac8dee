//! Whether the kernel lets another host open a connection to the server. A probe from this host cannot show that, because it
//! arrives on the loopback interface.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use provision_base::subprocess::{Subprocess, SubprocessError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::addresses::network_addresses;
use super::ruleset::{self, Hook, Packet, Possible};
use crate::host::systemd::{self, property};
use crate::paths::SERVER_UNIT;

/// Listing sets with very many addresses takes longer.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// What a person must do to let `hosts` connect.
    pub(crate) fn action(self, hosts: impl Display) -> String {
        match self {
            Filter::Ruleset => format!("change the firewall (see nft list ruleset) to admit {hosts}"),
            Filter::Unit => format!("set IPAddressAllow and run systemctl daemon-reload, to admit {hosts}"),
        }
    }
}

/// The filters of this host. A part that cannot be read is not certain to block anything.
pub(crate) struct Filters {
    addresses: Vec<IpAddr>,
    interfaces: BTreeSet<String>,
    /// `None` without nft.
    ruleset: Result<Option<Ruleset>, ListingError>,
    address_lists: Option<String>,
}

/// The array `nftables` of the listing, for each direction.
struct Ruleset {
    /// Only has the rules that can apply to a new connection.
    input: Vec<Value>,
    output: Vec<Value>,
}

#[derive(Debug, thiserror::Error)]
enum ListingError {
    #[error("the firewall cannot be read: {0}")]
    Command(#[from] SubprocessError),
    #[error("the firewall cannot be read: the output of nft is invalid: {0}")]
    Output(#[from] serde_json::Error),
}

impl Filters {
    pub(crate) fn read() -> Filters {
        Filters {
            addresses: network_addresses().unwrap_or_default(),
            interfaces: interfaces(),
            ruleset: list_ruleset(),
            address_lists: address_lists(),
        }
    }

    pub(crate) fn lacks_nft(&self) -> bool {
        matches!(self.ruleset, Ok(None))
    }

    /// Why the firewall cannot be read.
    pub(crate) fn ruleset_error(&self) -> Option<String> {
        self.ruleset.as_ref().err().map(ListingError::to_string)
    }

    /// What certainly keeps `client` from connecting to each of `ports`. Without a client, it must keep out all other hosts.
    pub(crate) fn blocking_all(&self, ports: &[u16], client: Option<IpAddr>) -> Option<Filter> {
        let families = match client {
            Some(client) => BTreeSet::from([client.is_ipv6()]),
            None => self.addresses.iter().map(IpAddr::is_ipv6).collect(),
        };
        let ways = ports
            .iter()
            .flat_map(|port| families.iter().map(move |is_ipv6| (*port, *is_ipv6)));
        let filters: Vec<Filter> = ways
            .map(|(port, is_ipv6)| self.blocking(port, is_ipv6, client))
            .collect::<Option<_>>()?;
        filters.first().copied()
    }

    fn blocking(&self, port: u16, is_ipv6: bool, client: Option<IpAddr>) -> Option<Filter> {
        let is_dropped = |hook, objects: &[Value]| {
            let drops = |interface: &String| {
                let packet = Packet {
                    hook,
                    interface,
                    is_ipv6,
                    port,
                    client,
                };
                ruleset::accepts(objects, &packet) == Possible::No
            };
            !self.interfaces.is_empty() && self.interfaces.iter().all(drops)
        };
        let is_denied = |lists: &String| unit_denies(lists, is_ipv6, client);

        if self.address_lists.as_ref().is_some_and(is_denied) {
            Some(Filter::Unit)
        } else if let Ok(Some(Ruleset { input, output })) = &self.ruleset
            && (is_dropped(Hook::Input, input) || is_dropped(Hook::Output, output))
        {
            Some(Filter::Ruleset)
        } else {
            None
        }
    }
}

/// Those on which a packet of another host can arrive. Empty if they cannot be listed.
fn interfaces() -> BTreeSet<String> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    all.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP))
        .filter(|interface| !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK))
        .map(|interface| interface.interface_name)
        .collect()
}

fn list_ruleset() -> Result<Option<Ruleset>, ListingError> {
    #[derive(Deserialize)]
    struct Listing {
        nftables: Vec<Value>,
    }

    let list = |option| {
        let nft = Subprocess::new("nft").args([option, "list", "ruleset"]);
        nft.timeout(LISTING_TIMEOUT).run().map(|output| output.stdout_text())
    };
    let json = match list("--json") {
        Err(SubprocessError::Missing { .. }) => return Ok(None),
        listed => listed?,
    };
    let listing: Listing = serde_json::from_str(&json)?;
    let (mut input, output) = (listing.nftables.clone(), listing.nftables);
    if json.contains("\"xt\"") {
        ruleset::add_parameters_of_iptables(&mut input, &list("--handle")?);
    }
    Ok(Some(Ruleset { input, output }))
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
fn unit_denies(shown: &str, is_ipv6: bool, client: Option<IpAddr>) -> bool {
    let networks = |key: &'static str| {
        let values = shown.lines().map(move |line| property(line, key));
        let networks = values.flat_map(str::split_whitespace).flat_map(str::parse::<IpNet>);
        networks.filter(move |network| network.addr().is_ipv6() == is_ipv6)
    };
    let is_local = |network: &IpNet| network.addr().is_loopback() && network.broadcast().is_loopback();
    let has_all = |network: IpNet| client.map_or(network.prefix_len() == 0, |client| network.contains(&client));
    let has_some = |network: IpNet| client.map_or(!is_local(&network), |client| network.contains(&client));

    // Another slice may allow further addresses.
    let has_known_slice = property(shown, "Slice") == "system.slice";
    has_known_slice && networks("IPAddressDeny").any(has_all) && !networks("IPAddressAllow").any(has_some)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: &str = "::/0 0.0.0.0/0";
    const LOCALHOST: &str = "127.0.0.0/8 ::1/128";

    fn lists(slice: &str, deny: &str, allow: &str, of_slice: &str) -> String {
        format!(
            "Slice={slice}.slice\nIPAddressAllow={allow}\nIPAddressDeny={deny}\n\nSlice=-.slice\nIPAddressAllow={of_slice}\n"
        )
    }

    #[test]
    fn unit_admits_nobody_only_if_it_denies_all_and_allows_no_other_host() {
        for (slice, deny, allow, of_slice, is_denied) in [
            ("system", ANY, "", "", true),
            ("system", ANY, LOCALHOST, "fd00::/8", true),
            ("other", ANY, LOCALHOST, "", false),
            ("system", "", "", "", false),
            ("system", "10.0.0.0/8 ::/0", "", "", false),
            ("system", ANY, "10.0.0.7/32", "", false),
            ("system", ANY, LOCALHOST, "10.0.0.0/8", false),
        ] {
            let shown = lists(slice, deny, allow, of_slice);
            assert_eq!(unit_denies(&shown, false, None), is_denied, "{shown}");
        }
    }

    #[test]
    fn unit_denies_a_client_that_it_does_not_also_allow() {
        for (deny, allow, is_denied) in [
            (ANY, "10.0.0.70/32", true),
            ("10.0.0.0/8", "", true),
            (ANY, "10.0.0.0/24", false),
            ("10.1.0.0/16", "", false),
        ] {
            let shown = lists("system", deny, allow, "");
            let client = Some([10, 0, 0, 7].into());
            assert_eq!(unit_denies(&shown, false, client), is_denied, "{shown}");
        }
    }
}
