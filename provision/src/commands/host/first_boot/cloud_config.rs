//! Parses the cloud-init formats on a seed disk, as Proxmox, virt-install and others write them: host name, SSH keys,
//! network addresses, and the files of a cluster's seed. All other cloud-init directives are ignored.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use serde_json::Value;

/// First line of user data in this format.
const HEADER: &str = "#cloud-config";

/// The supported fields of cloud-init user data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserData {
    /// The host name, without its domain.
    pub(crate) host_name: Option<String>,
    /// The SSH keys of all users, merged because the images have only the root user.
    pub(crate) ssh_keys: Vec<String>,
    /// The contents of `write_files`, by path.
    pub(crate) files: BTreeMap<String, String>,
}

impl UserData {
    /// Parses user data; `None` if it has another format.
    ///
    /// # Errors
    /// When the text is not valid YAML.
    pub(crate) fn parse(text: &str) -> Result<Option<UserData>, String> {
        if text
            .lines()
            .next()
            .is_none_or(|line| line.trim_end() != HEADER)
        {
            return Ok(None);
        }
        let document = yaml(text)?;
        let name = ["hostname", "fqdn"]
            .iter()
            .find_map(|key| document[key].as_str());
        let host = name.and_then(|name| name.split('.').next());
        let users = std::iter::once(&document).chain(items(&document["users"]));
        let names = ["ssh_authorized_keys", "ssh-authorized-keys"];
        let keys = users.flat_map(|user| names.map(|name| &user[name]));
        let mut ssh_keys: Vec<String> = keys
            .flat_map(strings)
            .filter(|key| is_single_line(key))
            .collect();
        ssh_keys.dedup();
        let files = items(&document["write_files"]).filter_map(|file| {
            let (path, content) = (file["path"].as_str()?, file["content"].as_str()?);
            Some((path.to_owned(), content.to_owned()))
        });
        Ok(Some(UserData {
            files: files.collect(),
            host_name: host.filter(|host| !host.is_empty()).map(str::to_owned),
            ssh_keys,
        }))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Interface {
    /// The line for the `[Match]` section: `Name=...` or `MACAddress=...`.
    matches: String,
    dhcp: bool,
    addresses: Vec<String>,
    gateways: Vec<String>,
    dns_servers: Vec<String>,
    domains: Vec<String>,
}

/// Converts network-config, version 1 or 2, to files of systemd-networkd.
///
/// # Errors
/// When the text is not valid YAML, or has a version other than 1 or 2.
pub(crate) fn networks(text: &str) -> Result<Vec<String>, String> {
    let document = yaml(text)?;
    let document = match &document["network"] {
        Value::Null => &document,
        inner => inner,
    };
    let interfaces = match document["version"].as_u64() {
        Some(1) => parse_v1(document),
        Some(2) => parse_v2(document),
        _ => return Err("network-config has neither version 1 nor 2".to_owned()),
    };
    Ok(interfaces.iter().map(Interface::render).collect())
}

fn parse_v1(document: &Value) -> Vec<Interface> {
    let parts = || items(&document["config"]);
    let is = |part: &&Value, kind: &str| part["type"] == kind;
    let common = |key: &str| {
        let servers = parts().filter(|part| is(part, "nameserver"));
        servers
            .flat_map(|part| strings(&part[key]))
            .collect::<Vec<_>>()
    };
    let interface = |part: &Value| {
        let mut interface = Interface {
            matches: match_line(&part["mac_address"], &part["name"]),
            dns_servers: common("address"),
            domains: common("search"),
            ..Interface::default()
        };
        for subnet in items(&part["subnets"]) {
            let kind = subnet["type"].as_str().unwrap_or_default();
            interface.dhcp |= kind.starts_with("dhcp") || kind.starts_with("ipv6_slaac");
            if let Some(address) = subnet["address"].as_str() {
                let address = with_prefix(address, subnet["netmask"].as_str());
                interface.addresses.push(address);
            }
            interface.gateways.extend(strings(&subnet["gateway"]));
            interface
                .dns_servers
                .extend(strings(&subnet["dns_nameservers"]));
            interface.domains.extend(strings(&subnet["dns_search"]));
        }
        interface
    };
    parts()
        .filter(|part| is(part, "physical"))
        .map(interface)
        .collect()
}

fn parse_v2(document: &Value) -> Vec<Interface> {
    let interface = |(id, part): (&String, &Value)| {
        let name = match &part["match"]["name"] {
            Value::Null => Value::from(id.as_str()),
            name => name.clone(),
        };
        let routes = items(&part["routes"]);
        let is_default = |route: &&Value| {
            let to = route["to"].as_str().unwrap_or_default();
            matches!(to, "default" | "0.0.0.0/0" | "::/0")
        };
        let gateways = routes
            .filter(is_default)
            .flat_map(|route| strings(&route["via"]));
        Interface {
            matches: match_line(&part["match"]["macaddress"], &name),
            dhcp: part["dhcp4"] == true || part["dhcp6"] == true,
            addresses: strings(&part["addresses"]),
            gateways: strings(&part["gateway4"])
                .into_iter()
                .chain(strings(&part["gateway6"]))
                .chain(gateways)
                .collect(),
            dns_servers: strings(&part["nameservers"]["addresses"]),
            domains: strings(&part["nameservers"]["search"]),
        }
    };
    let interfaces = document["ethernets"].as_object().into_iter().flatten();
    interfaces.map(interface).collect()
}

impl Interface {
    fn render(&self) -> String {
        let mut text = format!(
            "# From the seed disk's network-config.\n[Match]\n{}\n\n[Network]\nDHCP={}\n",
            self.matches,
            if self.dhcp { "yes" } else { "no" }
        );
        for (key, values) in [
            ("Address", &self.addresses),
            ("Gateway", &self.gateways),
            ("DNS", &self.dns_servers),
            ("Domains", &self.domains),
        ] {
            for value in values.iter().filter(|value| is_safe_value(value)) {
                // Writing to a String cannot fail.
                let _ = writeln!(text, "{key}={value}");
            }
        }
        text
    }
}

/// The `[Match]` line. Prefers the MAC address, because the interface name may change with the kernel.
fn match_line(address: &Value, name: &Value) -> String {
    let word = |value: &Value| {
        value
            .as_str()
            .filter(|text| is_safe_value(text))
            .map(str::to_owned)
    };
    match (word(address), word(name)) {
        (Some(address), _) => format!("MACAddress={address}"),
        (None, Some(name)) => format!("Name={name}"),
        (None, None) => "Type=ether".to_owned(),
    }
}

/// Returns the address in CIDR notation, such as `10.0.0.5/24`, converting a separate netmask if necessary.
fn with_prefix(address: &str, mask: Option<&str>) -> String {
    let bits = mask.and_then(|mask| match mask.parse().ok()? {
        IpAddr::V4(mask) => Some(u32::from(mask).count_ones()),
        IpAddr::V6(mask) => Some(u128::from(mask).count_ones()),
    });
    match bits {
        Some(bits) if !address.contains('/') => format!("{address}/{bits}"),
        _ => address.to_owned(),
    }
}

fn yaml(text: &str) -> Result<Value, String> {
    serde_saphyr::from_str(text).map_err(|error| error.to_string())
}

/// The items of a list; none if the value is not a list.
fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The strings in a value that is either a single string or a list of strings.
fn strings(value: &Value) -> Vec<String> {
    let values = std::iter::once(value).chain(items(value));
    values
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

/// Whether the text is safe to write unquoted into a systemd unit file.
fn is_safe_value(text: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || ".:/-_*".contains(c);
    !text.is_empty() && text.chars().all(fits)
}

fn is_single_line(text: &str) -> bool {
    !text.trim().is_empty() && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proxmox_and_virt_install_user_data() {
        let proxmox = "#cloud-config\nhostname: db-1\nmanage_etc_hosts: true\nfqdn: db-1.example.net\nuser: admin\nssh_authorized_keys:\n  - ssh-ed25519 AAAA a@b\nchpasswd:\n  expire: False\nusers:\n  - default\npackage_upgrade: true\n";
        let virt_install = "#cloud-config\nusers:\n  - default\n  - name: root\n    ssh-authorized-keys:\n      - ssh-ed25519 AAAA a@b\nfqdn: db-1.example.net\n";
        for text in [proxmox, virt_install] {
            let document = UserData::parse(text).expect("YAML").expect("the format");
            assert_eq!(document.host_name.as_deref(), Some("db-1"), "{text}");
            assert_eq!(document.ssh_keys, ["ssh-ed25519 AAAA a@b"], "{text}");
        }
        assert_eq!(UserData::parse("#provision\n[node]\n"), Ok(None));
        assert_eq!(UserData::parse(""), Ok(None));
        let empty = UserData::parse("#cloud-config\n").expect("an empty document");
        assert_eq!(empty, Some(UserData::default()));
        assert!(UserData::parse("#cloud-config\n[").is_err());
    }

    #[test]
    fn network_config_v1_and_v2_convert_to_networkd() {
        let first = "version: 1\nconfig:\n  - type: physical\n    name: eth0\n    mac_address: 'bc:24:11:00:00:01'\n    subnets:\n    - type: static\n      address: '10.0.0.5'\n      netmask: '255.255.255.0'\n      gateway: '10.0.0.1'\n  - type: nameserver\n    address:\n    - '10.0.0.1'\n    search:\n    - 'example.net'\n";
        let second = "network:\n  version: 2\n  ethernets:\n    id0:\n      match: {macaddress: 'bc:24:11:00:00:01'}\n      addresses: [10.0.0.5/24]\n      routes: [{to: default, via: 10.0.0.1}]\n      nameservers: {addresses: [10.0.0.1], search: [example.net]}\n";
        let expected = "# From the seed disk's network-config.\n[Match]\nMACAddress=bc:24:11:00:00:01\n\n[Network]\nDHCP=no\nAddress=10.0.0.5/24\nGateway=10.0.0.1\nDNS=10.0.0.1\nDomains=example.net\n";
        for text in [first, second] {
            assert_eq!(networks(text), Ok(vec![expected.to_owned()]), "{text}");
        }
        let dynamic =
            "version: 2\nethernets:\n  ens3:\n    dhcp4: true\n    addresses: [\"1\\n[Match]\"]\n";
        let found = networks(dynamic).expect("one");
        assert!(
            found[0].ends_with("Name=ens3\n\n[Network]\nDHCP=yes\n"),
            "{found:?}"
        );
        assert!(networks("version: 3").is_err());
    }
}
