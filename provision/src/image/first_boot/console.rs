//! Shows on the console, and after login, why the host is not a member yet.

use serde_json::json;

use super::identity::Identity;
use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::output::{Output, sanitize};
use crate::paths;
use crate::setup::first_boot_state::write;

const SEED_ISSUE_FILE: &str = "/run/issue.d/51-holdfast-seed.issue";
const SEED_MOTD_FILE: &str = "/run/motd.d/51-holdfast-seed";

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

/// Names the parts of the seed that were not applied. The message stays until the next boot.
pub(super) fn announce_seed_problems(problems: &[String], output: &Output) -> Result<(), HostError> {
    if problems.is_empty() {
        return Ok(());
    }
    for problem in problems {
        output.progress(&format!("Not applied from the seed: {problem}"));
    }
    let text = format!("Not applied from the seed:\n  {}", problems.join("\n  "));
    show(&text, SEED_ISSUE_FILE, SEED_MOTD_FILE)
}

/// Shows `text` on the console above the login prompt, and after login.
pub(super) fn announce(text: &str) -> Result<(), HostError> {
    show(text, paths::ISSUE_FILE, paths::MOTD_FILE)
}

fn show(text: &str, issue_file: &str, motd_file: &str) -> Result<(), HostError> {
    let text = sanitize(text);
    // agetty interprets backslashes as escapes, so replace them.
    let issue = text.replace('\\', "/");
    write(issue_file, &format!("{issue}\n\n"), 0o644)?;
    write(motd_file, &format!("{text}\n"), 0o644)
}
