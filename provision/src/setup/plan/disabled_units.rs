//! Finds the units that the operator has disabled with `systemctl`. A plan leaves them alone.

use crate::desired::state::PENDING_PATH;
use crate::desired::{ARCHIVE_UNIT, DesiredState};
use crate::host::Entry;
use crate::host::facts::Facts;
use crate::host::files::read_only_usr::relocated;
use crate::host::records::state::Sha256Hex;
use crate::paths::PRESET_FILE;

/// The timers and the archiver, if an earlier run has enabled them, the configuration still wants them, and they are
/// disabled.
pub(crate) fn disabled_by_operator(desired: &DesiredState, facts: &Facts) -> Vec<&'static str> {
    let is_disabled = |name: &str| !facts.unit(name).enabled && !facts.unit(name).has_lost_file;

    // A teardown and a removal of the package disable every unit. The next setup must bring all of them back.
    if is_disabled(PENDING_PATH) {
        return Vec::new();
    }

    let enabled_earlier = units_enabled_by_last_run(facts);
    desired
        .units
        .iter()
        .filter(|unit| unit.enabled && (unit.name.ends_with(".timer") || unit.name == ARCHIVE_UNIT))
        .map(|unit| unit.name)
        .filter(|name| is_disabled(name) && enabled_earlier.iter().any(|earlier| earlier == name))
        .collect()
}

fn units_enabled_by_last_run(facts: &Facts) -> Vec<String> {
    if let Some(units) = &facts.state.enabled_units {
        return units.clone();
    }

    // Earlier releases have listed them only in the preset.
    let path = relocated(PRESET_FILE).filter(|moved| facts.state.manages(moved));
    let path = path.as_deref().unwrap_or(PRESET_FILE);
    match facts.entries.get(path) {
        Some(Entry::File { content, .. }) if facts.state.files.get(path) == Some(&Sha256Hex::of(content)) => {
            let preset = String::from_utf8_lossy(content);
            preset
                .lines()
                .filter_map(|line| line.strip_prefix("enable "))
                .map(str::to_owned)
                .collect()
        }
        _ => Vec::new(),
    }
}
