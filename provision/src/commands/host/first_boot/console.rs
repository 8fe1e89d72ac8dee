//! Shows on the console, and after login, why the host is not a member yet.

use serde_json::json;

use super::identity::Identity;
use crate::commands::CommandError;
use crate::commands::shared::first_boot::write;
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::output::{Output, sanitize};
use crate::paths;

/// Shows a failure on the console and after login.
pub(super) fn announce_failure(identity: &Identity, error: &CommandError) -> Result<(), HostError> {
    // The unit's RestartPreventExitStatus lists the same exit codes, so systemd does not retry after them.
    let next = match error.exit() {
        Exit::BadConfiguration | Exit::ChangesPending | Exit::RefusedForSafety => {
            "Then: systemctl restart provision-first-boot"
        }
        _ => "It retries by itself.",
    };
    announce(&format!(
        "This host is not a member yet (configured by {}): {error}\n{next}",
        identity.source
    ))
}

/// Handles a host without a configuration. The host stays up and shows what it needs, and the next boot checks again.
pub(super) fn unconfigured(why: &str, output: &Output) -> Result<Exit, CommandError> {
    let id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let text = format!(
        "This host has no configuration yet ({why}).\n\
         Machine id {}. Provide one with the credentials provision.config and provision.name,\n\
         with a disk labelled cidata, with {}, or here:\n\
         \x20   provision init-config | less            # all settings\n\
         \x20   editor {}/50-site.toml    # set node.name and [cluster]\n\
         \x20   systemctl restart provision-first-boot",
        id.trim(),
        paths::USER_DATA_LAYER,
        paths::CONFIG_LAYERS,
    );
    announce(&text)?;
    output.result(json!({ "configured": false }));
    output.line(&text);
    Ok(Exit::Done)
}

/// Shows `text` on the console above the login prompt, and after login.
pub(super) fn announce(text: &str) -> Result<(), HostError> {
    let text = sanitize(text);
    // agetty interprets backslashes as escapes, so replace them.
    let issue = text.replace('\\', "/");
    write(paths::ISSUE_FILE, &format!("{issue}\n\n"), 0o644)?;
    write(paths::MOTD_FILE, &format!("{text}\n"), 0o644)
}
