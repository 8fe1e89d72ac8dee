//! What a host would lose with its edited settings.

use crate::applications::single_host;
use crate::command::guard::Loss;
use crate::command::{CommandError, Hint};
use crate::config::{ConfigSource, protection};
use crate::desired::PKI_UNIT;
use crate::host::facts::Facts;
use crate::host::records::state::Sha256Hex;
use crate::invocation::prepare::{Configuration, PreparedTarget};
use crate::paths::{APPLIED_CONFIG, CONFIG_FILE, PKI_DIR, UNIT_DIR};
use crate::setup::observe::store;

/// `deploy` makes the same comparison for all hosts, before it changes one.
pub(crate) fn of_settings(prepared: &PreparedTarget) -> Vec<Loss> {
    let wanted = &prepared.configuration;
    if !store::exists(prepared) || wanted.is_from_deploy {
        return Vec::new();
    }
    let losses = match &prepared.applied {
        Some(applied) => protection::losses(&applied.spec, &wanted.spec),
        None => protection::turned_off(&recorded_protections(&prepared.facts), &wanted.spec),
    };
    let mut losses: Vec<Loss> = losses.iter().map(|loss| loss.on("this host")).collect();

    // After a purge, no member runs that could list its users, and the defaults would shut the applications out.
    let is_purged = prepared.facts.is_live() && prepared.applied.is_none() && prepared.facts.state.files.is_empty();
    if is_purged {
        losses.extend(single_host::unlisted_applications(&wanted.spec));
    }
    losses
}

/// The protections that the store had, on a host that has lost its applied settings.
fn recorded_protections(facts: &Facts) -> Vec<String> {
    let state = &facts.state;
    if let Some(protections) = &state.protections {
        return protections.clone();
    }

    // Releases up to 0.4.0 recorded no protections, but they did record the signer's unit.
    let had_signer = state.manages(&format!("{UNIT_DIR}/{PKI_UNIT}"));
    // A purge of the package removes all records, and keeps the data and the certificates.
    let is_purged_with_certificate = state.files.is_empty() && facts.target.path(PKI_DIR).join("server.crt").exists();
    if had_signer || is_purged_with_certificate {
        vec![protection::TLS.to_owned()]
    } else {
        Vec::new()
    }
}

/// A full disk or a failed template can leave the file empty.
pub(crate) fn refuse_lost_file(prepared: &PreparedTarget) -> Result<(), CommandError> {
    let Configuration { text, source, spec, .. } = &prepared.configuration;
    let has_content = !text.trim_start_matches('\u{feff}').trim().is_empty() && *source != ConfigSource::Defaults;
    let is_unchanged = prepared.facts.state.wrote(CONFIG_FILE, &Sha256Hex::of(text.as_bytes()))
        || prepared.applied.as_ref().is_some_and(|applied| applied.spec == *spec);
    let is_configured = !prepared.facts.state.files.is_empty() && store::has_existed(prepared);
    if has_content || is_unchanged || !is_configured {
        return Ok(());
    }

    let cause = format!("{CONFIG_FILE} is empty or missing, so settings would return to their defaults");
    let applied = Hint::text(format!(
        "put the file back; the settings in force are in {APPLIED_CONFIG}"
    ));
    Err(CommandError::refused(cause)
        .with_hints(prepared.applied.is_some().then_some(applied))
        .hint(Hint::text(
            "if you want the defaults, write the line \"schema = 1\" into the file",
        )))
}
