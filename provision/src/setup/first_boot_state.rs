//! Files that record the state of the first boot, which `provision bootstrap` and `provision join` can also complete.

use std::path::Path;

use serde_json::json;

use crate::command::CommandError;
use crate::host::facts::{recorded_state, write_state};
use crate::host::records::state::Sha256Hex;
use crate::host::systemd;
use crate::host::{HostError, Ownership, RealHost, file_error, remove_if_present, replace_file};
use crate::paths;

/// The server does not start while this file exists.
const BAKED_MARKER: &str = "/var/lib/provision/baked";

/// Says why the first boot has not applied the seed. It outlasts a reboot, like the seed itself.
const SEED_REFUSAL: &str = "/var/lib/provision/seed.refused";
/// Has the [`SeedOutcome`] of the latest attempt, in words.
const SEED_OUTCOME: &str = "/var/lib/provision/seed.outcome";
const UNIT: &str = "provision-first-boot.service";

/// In an image: marks its settings as not being those of a host. The marker is recorded like a file that is no longer
/// needed, so the first plan on the host removes it, and a rollback brings it back.
pub(crate) fn mark_baked() -> Result<(), CommandError> {
    let text = "The server does not start until the first boot has configured this host.\n";
    write(BAKED_MARKER, text, 0o644)?;
    remove_if_present(Path::new(paths::APPLIED_CONFIG))?;

    let mut host = RealHost::open(None)?;
    let mut state = recorded_state(&host)?;
    state
        .files
        .insert(BAKED_MARKER.to_owned(), Sha256Hex::of(text.as_bytes()));
    // They would count as those of a store that a data disk brings.
    state.protections = Some(Vec::new());
    Ok(write_state(&mut host, &state)?)
}

/// Lets the server start with the baked settings, on a host where no plan can be executed.
pub(crate) fn accept_baked_settings() -> Result<(), HostError> {
    remove_if_present(Path::new(BAKED_MARKER)).map(drop)
}

/// Whether this host is from an image, and not a member yet.
pub(crate) fn is_pending() -> bool {
    Path::new(paths::FIRST_BOOT_UNIT).exists() && !Path::new(paths::FIRST_BOOT_DONE).exists()
}

/// Whether the first boot is at work now. If systemd does not say, it is not known to be.
pub(crate) fn is_running() -> bool {
    is_pending() && systemd::unit_state(UNIT).as_deref() == Some("active")
}

/// What the first boot has done with the host's seed.
#[derive(Clone, Copy)]
pub(crate) enum SeedOutcome {
    NotFound,
    WithoutSettings,
    Applied,
    Refused,
}

pub(crate) fn record_seed_outcome(outcome: SeedOutcome) -> Result<(), HostError> {
    let text = match outcome {
        SeedOutcome::NotFound => "none was found",
        SeedOutcome::WithoutSettings => "applied; it has no settings for Holdfast",
        SeedOutcome::Applied => "applied, with its settings for Holdfast",
        SeedOutcome::Refused => "not applied",
    };
    write(SEED_OUTCOME, text, 0o644)
}

/// For the console. `None` until the first boot has looked for a seed.
pub(crate) fn seed_outcome() -> Option<String> {
    match std::fs::read_to_string(SEED_OUTCOME) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        read => Some(read.unwrap_or_else(|error| format!("unknown: {error}"))),
    }
}

pub(crate) fn record_seed_refusal(reason: &str) -> Result<(), HostError> {
    write(SEED_REFUSAL, reason, 0o600)
}

pub(crate) fn clear_seed_refusal() -> Result<(), HostError> {
    remove_if_present(Path::new(SEED_REFUSAL)).map(drop)
}

/// Why the seed was not applied, while the first boot is pending.
pub(crate) fn seed_refusal() -> Option<String> {
    match std::fs::read_to_string(SEED_REFUSAL) {
        _ if !is_pending() => None,
        Ok(reason) => Some(reason),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => Some(format!("the reason in {SEED_REFUSAL} cannot be read: {error}")),
    }
}

/// Marks the first boot as done, however the host became a member. Does nothing on hosts that are not from an image.
pub(crate) fn mark_done(source: &str) -> Result<(), HostError> {
    if !is_pending() {
        return Ok(());
    }
    let done = json!({ "source": source }).to_string();
    write(paths::FIRST_BOOT_DONE, &format!("{done}\n"), 0o644)?;
    clear_announcement();
    clear_seed_refusal()?;
    // The unit may have given up earlier. If this fails, systemd only lists it as failed until the next boot.
    let _ = systemd::control().args(["reset-failed", UNIT]).run();
    Ok(())
}

/// Removes the first boot's message from the console and the login.
pub(crate) fn clear_announcement() {
    // The file usually does not exist, so an error is ignored.
    let _ = std::fs::remove_file(paths::MOTD_FILE);
}

pub(crate) fn write(path: &str, text: &str, mode: u32) -> Result<(), HostError> {
    let path = Path::new(path);
    let dir = path.parent().unwrap_or(Path::new("/"));
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    replace_file(path, text.as_bytes(), Ownership { ids: None, mode })
}
