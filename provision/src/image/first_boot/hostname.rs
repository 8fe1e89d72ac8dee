//! The host's own name.

use crate::config::is_certificate_name;
use crate::host::{HostError, Ownership, file_error, replace_file};

const FILE: &str = "/etc/hostname";
/// The host name in our images, before a host gets its own.
const IMAGE_HOST_NAME: &str = "holdfast";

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

/// Gives a guest that becomes an image the default name, from its next boot on.
pub(crate) fn reset_host_name() -> Result<(), HostError> {
    write_host_name(IMAGE_HOST_NAME)
}

fn write_host_name(name: &str) -> Result<(), HostError> {
    let ownership = Ownership::current_user(0o644);
    replace_file(FILE.as_ref(), format!("{name}\n").as_bytes(), ownership)
}
