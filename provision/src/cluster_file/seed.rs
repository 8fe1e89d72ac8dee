//! The `[seed]` keys of a cluster file.

use std::io::{ErrorKind, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::HostEntry;
use crate::command::{CommandError, Hint};
use crate::config::{Host, SshPublicKey, TimeSpan, is_certificate_name};

const LIFETIME_DEFAULT: TimeSpan = TimeSpan::from_hours(24);
/// No host boots faster.
const LIFETIME_MIN: TimeSpan = TimeSpan::from_secs(60);
/// As for other tokens.
const LIFETIME_MAX: TimeSpan = TimeSpan::from_hours(24 * 30);
/// The size limit of a file of keys, which has less than 1 KiB for each.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;
/// The starts of the key types of OpenSSH.
const KEY_TYPES: [&str; 3] = ["ssh-", "ecdsa-", "sk-"];
/// Matches the kernel's and systemd's names of Ethernet interfaces.
const ANY_INTERFACE: &str = "e*";
/// The kernel's limit.
const INTERFACE_BYTES_MAX: usize = 15;

/// What provision seeds writes for the first boot.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawSettings {
    /// The public keys of root, or files of them.
    #[serde(default)]
    ssh_keys: Vec<String>,
    /// The time until all hosts must have joined, up to 30 days. By default 24 hours.
    lifetime: Option<TimeSpan>,
    /// Makes the host's address static. By default it comes from DHCP.
    prefix_length: Option<u8>,
    /// The gateway, with a static address.
    gateway: Option<IpAddr>,
    /// The name servers, with a static address.
    #[serde(default)]
    dns: Vec<IpAddr>,
    /// The name of the interface for the static address.
    interface: Option<String>,
    /// The MAC address of the interface for the static address.
    mac: Option<String>,
}

/// The checked settings of one host.
#[derive(Debug)]
pub(crate) struct SeedSettings {
    /// Lines for root's `authorized_keys`.
    pub(crate) ssh_keys: Vec<String>,
    /// The files of keys that this machine lacks. A file beside the cluster's file must exist, and is never listed.
    pub(crate) missing_files: Vec<PathBuf>,
    pub(crate) lifetime: TimeSpan,
    /// cloud-init's network-config, version 2; absent for DHCP.
    pub(crate) network_config: Option<Value>,
}

impl SeedSettings {
    /// Checks the settings of `host`. Paths are relative to `base`.
    pub(crate) fn of(host: &HostEntry, base: &Path) -> Result<Self, CommandError> {
        let name = host.name.as_str();
        let context = format!("the seed of {name}");
        if !is_certificate_name(name) || name.starts_with('*') {
            let why = "the name becomes the host name, so use only letters, digits, dashes and dots";
            let error = CommandError::bad_configuration(why).context(context);
            return Err(host.origins.locate_at(&["name"], error));
        }
        Self::parse(&host.seed, &host.address, base)
            .map_err(|error| host.origins.locate(&["seed"], error.context(context)))
    }

    fn parse(table: &toml::Table, address: &Host, base: &Path) -> Result<Self, CommandError> {
        let raw: RawSettings = table.clone().try_into().map_err(|error: toml::de::Error| {
            let text = error.to_string();
            if text.contains("PRIVATE KEY") {
                return private_key_error("a value");
            }
            CommandError::bad_configuration(text.trim().replace('\n', " "))
        })?;
        let lifetime = raw.lifetime.unwrap_or(LIFETIME_DEFAULT);
        if !(LIFETIME_MIN..=LIFETIME_MAX).contains(&lifetime) {
            return Err(CommandError::bad_configuration(format!(
                "lifetime must be between {LIFETIME_MIN} and {LIFETIME_MAX}"
            )));
        }
        let (mut ssh_keys, mut missing_files) = (Vec::new(), Vec::new());
        for (index, entry) in raw.ssh_keys.iter().enumerate() {
            let path = key_file(entry, base);
            let is_of_machine = !is_key_text(entry) && entry.starts_with(['~', '/']);
            if is_of_machine && path.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                missing_files.push(path);
            } else {
                ssh_keys.extend(public_keys(entry, index + 1, base)?);
            }
        }
        Ok(SeedSettings {
            ssh_keys,
            missing_files,
            lifetime,
            network_config: network_config(&raw, address)?,
        })
    }
}

fn private_key_error(what: &str) -> CommandError {
    CommandError::bad_configuration(format!("{what} is a private key, which must not be in a seed"))
        .hint(Hint::text("use the public key, whose file name ends in .pub"))
}

/// Whether an entry of `ssh_keys` is a key itself, and not the path of a file.
pub(super) fn is_key_text(entry: &str) -> bool {
    entry.contains('\n')
        || entry.contains("PRIVATE KEY")
        || (entry.contains(' ') && KEY_TYPES.iter().any(|start| entry.starts_with(start)))
}

fn key_file(entry: &str, base: &Path) -> PathBuf {
    match (entry.strip_prefix("~/"), std::env::home_dir()) {
        (Some(rest), Some(home)) => home.join(rest),
        _ => base.join(entry),
    }
}

/// The keys in entry `number` of `ssh_keys`: a key, or a file of keys. Errors never quote a key.
fn public_keys(entry: &str, number: usize, base: &Path) -> Result<Vec<String>, CommandError> {
    let (what, text) = if is_key_text(entry) {
        (format!("entry {number} of ssh_keys"), entry.to_owned())
    } else {
        let path = key_file(entry, base);
        let mut text = String::new();
        std::fs::File::open(&path)
            .and_then(|file| file.take(KEY_FILE_BYTES_MAX + 1).read_to_string(&mut text))
            .map_err(|error| {
                CommandError::bad_configuration(format!("ssh_keys: cannot read {}: {error}", path.display()))
            })?;
        if text.len() as u64 > KEY_FILE_BYTES_MAX {
            return Err(CommandError::bad_configuration(format!(
                "ssh_keys: {} is too long for a file of public keys",
                path.display()
            )));
        }
        (format!("{} in ssh_keys", path.display()), text)
    };
    if text.contains("PRIVATE KEY") || text.starts_with("PuTTY-User-Key-File") {
        return Err(private_key_error(&what));
    }
    let keys: Vec<String> = text
        .lines()
        .map(|line| line.trim().replace('\t', " "))
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .collect();
    if keys.is_empty() || !keys.iter().all(|key| SshPublicKey::try_from(key.clone()).is_ok()) {
        return Err(CommandError::bad_configuration(format!(
            "{what} is not an OpenSSH public key; each line must look like: ssh-ed25519 AAAA... comment"
        )));
    }
    Ok(keys)
}

fn network_config(raw: &RawSettings, address: &Host) -> Result<Option<Value>, CommandError> {
    let Some(prefix_length) = raw.prefix_length else {
        let static_keys = [
            ("gateway", raw.gateway.is_some()),
            ("dns", !raw.dns.is_empty()),
            ("interface", raw.interface.is_some()),
            ("mac", raw.mac.is_some()),
        ];
        return match static_keys.iter().find(|(_, is_set)| *is_set) {
            Some((key, _)) => Err(
                CommandError::bad_configuration(format!("{key} belongs to a static address"))
                    .hint(Hint::text("set prefix_length too, or remove it to use DHCP")),
            ),
            None => Ok(None),
        };
    };
    let Host::Ip(ip) = *address else {
        return Err(CommandError::bad_configuration(format!(
            "prefix_length needs an IP address, but the host's address is {address}"
        ))
        .hint(Hint::text("write the IP address, or use DHCP")));
    };
    let bits = if ip.is_ipv4() { 32 } else { 128 };
    if !(1..=bits).contains(&prefix_length) {
        return Err(CommandError::bad_configuration(format!(
            "prefix_length must be between 1 and {bits} for {ip}"
        )));
    }
    let matches = match (&raw.interface, &raw.mac) {
        (Some(_), Some(_)) => return Err(CommandError::bad_configuration("set either interface or mac, not both")),
        (Some(name), None) if is_interface_name(name) => json!({ "name": name }),
        (Some(name), None) => {
            return Err(CommandError::bad_configuration(format!(
                "interface {name:?} is not a name such as ens3"
            )));
        }
        (None, Some(mac)) if is_mac_address(mac) => json!({ "macaddress": mac.to_lowercase() }),
        (None, Some(mac)) => {
            return Err(CommandError::bad_configuration(format!(
                "mac {mac:?} is not an address such as 52:54:00:12:34:56"
            )));
        }
        (None, None) => json!({ "name": ANY_INTERFACE }),
    };
    let mut interface = json!({
        "match": matches,
        "addresses": [format!("{ip}/{prefix_length}")],
        "nameservers": { "addresses": raw.dns },
    });
    if let Some(gateway) = raw.gateway {
        if !is_reachable(gateway, ip, prefix_length) {
            return Err(CommandError::bad_configuration(format!(
                "gateway {gateway} is not another address in the network of {ip}/{prefix_length}"
            )));
        }
        interface["routes"] = json!([{ "to": "default", "via": gateway }]);
    }
    Ok(Some(json!({ "version": 2, "ethernets": { "cluster": interface } })))
}

/// Whether `gateway` is on the link of the address `ip` with this prefix length, which is at least 1.
fn is_reachable(gateway: IpAddr, ip: IpAddr, prefix_length: u8) -> bool {
    let common_bits = match (gateway, ip) {
        _ if gateway == ip => return false,
        (IpAddr::V6(gateway), IpAddr::V6(_)) if gateway.is_unicast_link_local() => return true,
        (IpAddr::V4(gateway), IpAddr::V4(ip)) => (gateway.to_bits() ^ ip.to_bits()).leading_zeros(),
        (IpAddr::V6(gateway), IpAddr::V6(ip)) => (gateway.to_bits() ^ ip.to_bits()).leading_zeros(),
        _ => 0,
    };
    common_bits >= u32::from(prefix_length)
}

fn is_interface_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_*".contains(&byte);
    (1..=INTERFACE_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn is_mac_address(text: &str) -> bool {
    let is_octet = |part: &str| part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    text.split(':').count() == 6 && text.split(':').all(is_octet)
}
