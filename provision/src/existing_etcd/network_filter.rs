//! The directives of etcd's unit that restrict who reaches it. They may be the store's only protection, so
//! holdfast.service inherits them.
//!
//! Like the drop-in of the dependencies, this one is written once, and then belongs to the operator.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::unit_files;
use crate::host::network::tcp_sockets::{self, TcpState};
use crate::host::systemd::{self, property};
use crate::host::{Directive, HostError, Target, file_error};
use crate::paths::SERVER_UNIT;

pub(super) const FILTER_FILE: &str = "/etc/systemd/system/holdfast.service.d/10-inherited-filter.conf";
const ALLOW: &str = "IPAddressAllow";
const DENY: &str = "IPAddressDeny";
/// See systemd.resource-control(5). `NFTSet=` puts the unit into a set that the rules of a firewall refer to.
const KEYS: [&str; 7] = [
    ALLOW,
    DENY,
    "IPIngressFilterPath",
    "IPEgressFilterPath",
    "RestrictNetworkInterfaces",
    "BPFProgram",
    "NFTSet",
];
/// The names for groups of addresses.
const NAMED_NETWORKS: [(&str, &str); 4] = [
    ("any", "0.0.0.0/0 ::/0"),
    ("localhost", "127.0.0.0/8 ::1/128"),
    ("link-local", "169.254.0.0/16 fe80::/64"),
    ("multicast", "224.0.0.0/4 ff00::/8"),
];

pub(super) fn is_filter(key: &str) -> bool {
    KEYS.contains(&key)
}

/// Assignments of [`KEYS`], in their order.
#[derive(Debug, Default)]
pub(super) struct NetworkFilter(Vec<(String, String)>);

impl NetworkFilter {
    /// `directives` are those of a unit that are in effect.
    pub(super) fn of_unit(directives: &[Directive]) -> NetworkFilter {
        let filters = directives
            .iter()
            .filter(|directive| directive.section == "Service" && is_filter(&directive.key));
        NetworkFilter(
            filters
                .map(|directive| (directive.key.clone(), directive.value.clone()))
                .collect(),
        )
    }

    /// Adds the address lists of the slices that contain `unit` but not the member. systemd merges them with the unit's own.
    pub(super) fn add_slices(&mut self, unit: &str, directives: &[Directive]) -> Result<(), HostError> {
        for slice in own_slices(unit, directives) {
            let query = systemd::control().args(["show", &format!("--property={ALLOW},{DENY}"), "--", &slice]);
            let shown = query.run()?.stdout_text();
            for key in [ALLOW, DENY] {
                let value = property(&shown, key);
                if !value.is_empty() {
                    self.0.push((key.to_owned(), value.to_owned()));
                }
            }
        }
        Ok(())
    }

    pub(super) fn lines(&self) -> Vec<String> {
        self.0.iter().map(|(key, value)| format!("{key}={value}")).collect()
    }

    /// Adapts the filter for a member that release 0.5.0 or earlier has adopted, and that runs without it. Its cluster and
    /// its clients may have changed since then, and the filter must not cut them off. Returns a warning about any change.
    pub(super) fn adapt_to_running_member(&mut self) -> Result<Option<String>, HostError> {
        if self.0.is_empty() {
            return Ok(None);
        }

        // The allowed addresses of two filters add up, so etcd's could admit hosts that the operator has shut out since.
        let own = unit_files::directives(&Target::Live, SERVER_UNIT, &[])?;
        if own.iter().any(|directive| is_filter(&directive.key)) {
            let lines = std::mem::take(self).lines().join("; ");
            return Ok(Some(format!(
                "{SERVER_UNIT} has a network filter of its own, so it does not get etcd's: {lines}"
            )));
        }

        let Some(pid) = systemd::main_pid(SERVER_UNIT)? else {
            return Ok(None);
        };
        let connections = tcp_sockets::of_process(pid, &TcpState::Established)
            .map_err(std::io::Error::other)
            .map_err(file_error("read the connections of", SERVER_UNIT))?;
        let added = self.admit(connections.iter().map(|connection| connection.remote_address.ip()));
        Ok(added.map(|addresses| {
            format!("etcd's address filter would cut off {addresses}, so {FILTER_FILE} allows them too. Remove those that should have no access")
        }))
    }

    /// Allows those of `addresses` that the filter denies, and returns them.
    fn admit(&mut self, addresses: impl Iterator<Item = IpAddr>) -> Option<String> {
        let is_denied = |address: &IpAddr| !self.lists(ALLOW, *address) && self.lists(DENY, *address);
        let denied: BTreeSet<IpAddr> = addresses.filter(is_denied).collect();
        if denied.is_empty() {
            return None;
        }
        let list = Vec::from_iter(denied.iter().map(IpAddr::to_string)).join(" ");
        self.0.push((ALLOW.to_owned(), list.clone()));
        Some(list)
    }

    fn lists(&self, key: &str, address: IpAddr) -> bool {
        let values = self.0.iter().filter(|(other, _)| other == key);
        let words = values.flat_map(|(_, value)| value.split_whitespace());
        let mut networks = words.flat_map(|word| {
            let named = NAMED_NETWORKS.iter().find(|(name, _)| *name == word);
            named.map_or(word, |(_, networks)| networks).split(' ')
        });
        networks.any(|network| match network.parse::<IpNet>() {
            Ok(network) => network.contains(&address),
            Err(_) => network.parse() == Ok(address),
        })
    }
}

/// The slices around a service, except for `system.slice` and the root. The slice `a-b.slice` is inside `a.slice`.
fn own_slices(unit: &str, directives: &[Directive]) -> Vec<String> {
    let chosen = directives.iter().rfind(|directive| directive.key == "Slice");
    let innermost = match (chosen, unit.split_once('@')) {
        (Some(slice), _) => slice.value.trim_end_matches(".slice").to_owned(),
        (None, Some((template, _))) => format!("system-{}", template.replace('-', "\\x2d")),
        (None, None) => return Vec::new(),
    };
    let parents = innermost.match_indices('-').map(|(index, _)| &innermost[..index]);
    let names = parents
        .chain([&*innermost])
        .filter(|name| !["", "-", "system"].contains(name));
    names.map(|name| format!("{name}.slice")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::existing_etcd::dropped::in_effect;
    use crate::host::parse_directives;

    fn service(lines: &[&str]) -> Vec<Directive> {
        in_effect(parse_directives(&format!("[Service]\n{}", lines.join("\n"))))
    }

    #[test]
    fn filters_in_effect_are_inherited_in_their_order() {
        let unit = [
            "IPAddressAllow=any",
            "IPAddressAllow=",
            "IPAddressDeny=any",
            "Nice=1",
            "IPAddressAllow=localhost",
            "RestrictNetworkInterfaces=lo eth1",
        ];
        assert_eq!(
            NetworkFilter::of_unit(&service(&unit)).lines(),
            [unit[2], unit[4], unit[5]]
        );
    }

    #[test]
    fn only_connected_addresses_that_would_be_cut_off_are_added() {
        let admit = |unit: &[&str]| {
            let connected = [
                "127.0.0.1",
                "::1",
                "10.0.0.5",
                "10.0.1.5",
                "10.0.1.5",
                "10.0.2.5",
                "fd00::1",
            ];
            let mut filter = NetworkFilter::of_unit(&service(unit));
            let addresses = || connected.iter().map(|address| address.parse().expect("an address"));
            let added = filter.admit(addresses());
            assert_eq!(filter.admit(addresses()), None);
            added
        };
        let unit = [
            "IPAddressDeny=any",
            "IPAddressAllow=localhost 10.0.0.0/24",
            "IPAddressAllow=10.0.2.5",
        ];
        assert_eq!(admit(&unit).as_deref(), Some("10.0.1.5 fd00::1"));
        assert_eq!(admit(&["IPAddressDeny=10.0.2.0/24"]).as_deref(), Some("10.0.2.5"));
        assert_eq!(admit(&["IPAddressAllow=localhost"]), None);
    }

    #[test]
    fn slices_that_the_member_shares_are_left_out() {
        let check = |unit, lines: &[&str], expected: &[&str]| assert_eq!(own_slices(unit, &service(lines)), expected);
        check("etcd.service", &[], &[]);
        check("etcd.service", &["Slice=system.slice"], &[]);
        check("etcd.service", &["Slice=-.slice"], &[]);
        check("etcd.service", &["Slice=db-etcd.slice"], &["db.slice", "db-etcd.slice"]);
        check("etcd-db@a.service", &[], &["system-etcd\\x2ddb.slice"]);
    }
}
