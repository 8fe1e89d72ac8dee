//! Configures the static address in a seed of `provision seeds`. It is part of the user data, so that a seed is one
//! text, and cloud-init accepts no network configuration there.

use provision_base::subprocess::Subprocess;
use serde_json::Value;

use crate::host::HostError;
use crate::paths;
use crate::setup::first_boot_state::write;

/// Sorts before netplan's files, which have cloud-init's default.
pub(super) const FILE_NAME: &str = "05-seed.network";

/// `network` is [`crate::appliance::seed::SeedDocument::network_config`].
pub(super) fn apply(network: &Value) -> Result<(), HostError> {
    let (path, text) = (format!("{}/{FILE_NAME}", paths::NETWORK_DIR), render(network));
    if std::fs::read_to_string(&path).ok().as_ref() != Some(&text) {
        write(&path, &text, 0o644)?;
    }
    // Also after an attempt that ended between the two steps.
    let reload = Subprocess::new("networkctl").arg("reload");
    Ok(reload.run().map(drop)?)
}

/// A file for systemd-networkd.
fn render(network: &Value) -> String {
    let interface = &network["ethernets"]["cluster"];
    let lines = |key: &str, value: &Value| -> String {
        std::iter::once(value)
            .chain(value.as_array().into_iter().flatten())
            .filter_map(Value::as_str)
            .filter(|text| !text.contains(char::is_whitespace))
            .map(|text| format!("{key}={text}\n"))
            .collect()
    };
    [
        "# From the seed of this host.\n[Match]\n".to_owned(),
        lines("MACAddress", &interface["match"]["macaddress"]),
        lines("Name", &interface["match"]["name"]),
        "\n[Network]\nDHCP=no\n".to_owned(),
        lines("Address", &interface["addresses"]),
        lines("Gateway", &interface["routes"][0]["via"]),
        lines("DNS", &interface["nameservers"]["addresses"]),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn address_gateway_and_name_servers_are_rendered() {
        let network = json!({ "version": 2, "ethernets": { "cluster": {
            "match": { "macaddress": "bc:24:11:00:00:01" },
            "addresses": ["10.0.0.5/24"],
            "nameservers": { "addresses": ["10.0.0.2", "1\n[Match]"] },
            "routes": [{ "to": "default", "via": "10.0.0.1" }],
        } } });
        let expected = "[Match]\nMACAddress=bc:24:11:00:00:01\n\n[Network]\nDHCP=no\nAddress=10.0.0.5/24\nGateway=10.0.0.1\nDNS=10.0.0.2\n";
        assert!(render(&network).ends_with(expected), "{}", render(&network));
    }
}
