//! The host's own name.

use std::net::ToSocketAddrs;

use crate::config::is_certificate_name;
use crate::host::{HostError, Ownership, file_error, replace_file};
use crate::paths;
use crate::setup::first_boot_state;

const FILE: &str = "/etc/hostname";
const HOSTS_FILE: &str = "/etc/hosts";
/// The host name in our images, before a host gets its own.
pub(super) const IMAGE_HOST_NAME: &str = "holdfast";

/// Sets the host name to `name`, if the host still has the image's default name and `name` is a valid host name. A name
/// that the operator has set is kept.
///
/// # Errors
/// When the name cannot be set.
pub(crate) fn set_host_name(name: &str) -> Result<(), HostError> {
    let current = std::fs::read_to_string(FILE).unwrap_or_default();
    if current.trim() != IMAGE_HOST_NAME || !is_certificate_name(name) {
        return Ok(());
    }
    nix::unistd::sethostname(name).map_err(|error| file_error("set the host's name to", name)(error.into()))?;
    write_host_name(name)
}

/// Keeps the seed's full name of the host for its certificates.
pub(super) fn record_fqdn(name: Option<&str>) -> Result<(), HostError> {
    name.map_or(Ok(()), |name| first_boot_state::write(paths::SEED_FQDN, name, 0o644))
}

/// Gives a guest that becomes an image the default name, from its next boot on.
pub(crate) fn reset_host_name() -> Result<(), HostError> {
    // A base without a fixed name gets one from DHCP or from the agent of its cloud.
    let name = std::fs::read_to_string(FILE).unwrap_or_default();
    if ["", "localhost", IMAGE_HOST_NAME].contains(&name.trim()) {
        return Ok(());
    }

    add_hosts_entry(IMAGE_HOST_NAME)?;
    write_host_name(IMAGE_HOST_NAME)
}

/// Lets the host resolve its own name, unless DNS or systemd already does.
pub(super) fn make_name_resolvable() -> Result<(), HostError> {
    let name = crate::pki::host_name();
    if (name.as_str(), 0).to_socket_addrs().is_ok() {
        Ok(())
    } else {
        add_hosts_entry(&name)
    }
}

/// Only if the base follows Debian's convention for a host's own name. The former name stays, because `sudo` may still use it.
fn add_hosts_entry(name: &str) -> Result<(), HostError> {
    let hosts = std::fs::read_to_string(HOSTS_FILE).unwrap_or_default();
    if !hosts.lines().any(|line| line.starts_with("127.0.1.1")) {
        return Ok(());
    }
    let text = format!("{}\n127.0.1.1 {name}\n", hosts.trim_end());
    replace_file(HOSTS_FILE.as_ref(), text.as_bytes(), Ownership::current_user(0o644))
}

fn write_host_name(name: &str) -> Result<(), HostError> {
    let ownership = Ownership::current_user(0o644);
    replace_file(FILE.as_ref(), format!("{name}\n").as_bytes(), ownership)
}
