//! Shows on the console, and after login, why the host is not a member yet.

use schemars::JsonSchema;
use serde::Serialize;

use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::output::{Output, sanitize};
use crate::setup::first_boot_state::write;
use crate::{checks, paths};

const SEED_MOTD_FILE: &str = "/run/motd.d/51-holdfast-seed";

/// Shows a failure on the console and after login.
pub(super) fn announce_failure(source: &str, error: &CommandError) -> Result<(), HostError> {
    // The unit's RestartPreventExitStatus lists the same exit codes, so systemd does not retry after them.
    let next = match error.exit() {
        Exit::BadConfiguration => {
            "If this comes from a seed, correct the seed, give it a new instance-id, and reboot. Otherwise log in with SSH, correct the file, and run: systemctl restart provision-first-boot"
        }
        Exit::ChangesPending | Exit::RefusedForSafety => "Then: systemctl restart provision-first-boot",
        _ => "It retries by itself.",
    };
    announce(&format!(
        "This host is not a member yet (configured by {source}): {error}\n{next}"
    ))
}

/// Shows the checks that have just failed, each with its remedy.
pub(super) fn announce_failed_checks() -> Result<(), HostError> {
    let report = checks::newest_report(paths::PREFLIGHT_DIR.as_ref()).ok().flatten();
    let mut lines = vec!["The server does not start, because this host has failed a check.".to_owned()];
    for finding in report.iter().flat_map(|report| &report.findings) {
        if finding.status == "fail" {
            lines.push(format!("{}: {}; {}", finding.check, finding.value, finding.fix));
        }
    }
    lines.push("The checks are repeated every 30 seconds. For details, run: provision check".to_owned());
    announce(&lines.join("\n"))
}

/// The host has no configuration yet, so no member was started.
#[derive(Serialize, JsonSchema)]
pub(crate) struct UnconfiguredHost {
    /// Always false.
    configured: bool,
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
    output.result(UnconfiguredHost { configured: false });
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
    show(&text, SEED_MOTD_FILE)
}

/// Shows `text` on the console above the login prompt, and after login.
pub(super) fn announce(text: &str) -> Result<(), HostError> {
    show(text, paths::MOTD_FILE)
}

/// `provision greet --console` copies these files to the screen.
fn show(text: &str, motd_file: &str) -> Result<(), HostError> {
    write(motd_file, &format!("{}\n", sanitize(text)), 0o644)
}
