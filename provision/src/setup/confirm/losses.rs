//! What a host would lose with its edited settings.

use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, Hint};
use crate::config::{ConfigSource, protection};
use crate::host::prepare::{Configuration, PreparedTarget};
use crate::host::render::PKI_UNIT;
use crate::host::state::Sha256Hex;
use crate::paths::{APPLIED_CONFIG, CONFIG_FILE, UNIT_DIR};
use crate::setup::observe::store;

/// `deploy` makes the same comparison for all hosts, before it changes one.
pub(crate) fn of_settings(prepared: &PreparedTarget) -> Vec<Loss> {
    let wanted = &prepared.configuration;
    match &prepared.applied {
        Some(applied) if store::exists(prepared) && !wanted.is_from_deploy() => {
            protection::losses(&applied.spec, &wanted.spec)
                .iter()
                .map(|loss| loss.on("this host"))
                .collect()
        }
        None if store::exists(prepared) && !wanted.is_from_deploy() => Vec::from_iter(loss_of_tls(prepared)),
        _ => Vec::new(),
    }
}

/// The applied settings were deleted, but the record of the signer's unit shows that the host had TLS.
fn loss_of_tls(prepared: &PreparedTarget) -> Option<Loss> {
    let had_tls = prepared.facts.state.manages(&format!("{UNIT_DIR}/{PKI_UNIT}"));
    (had_tls && !prepared.configuration.spec.tls.is_on()).then(|| Loss {
        consent: Consent::Disable("tls.mode".to_owned()),
        text: "the file turns TLS off on this host, whose earlier settings are lost; check tls.mode".to_owned(),
    })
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
