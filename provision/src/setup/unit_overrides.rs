//! Reports where `systemctl disable` or a drop-in overrides a setting, and names the key to use instead. The variables of
//! the server are in [`super::drop_ins`].

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::host::facts::unit_name;
use crate::host::prepare::PreparedTarget;
use crate::host::render::desired::{
    ARCHIVE_UNIT, BACKUP_TIMER, CHECK_TIMER, DEFRAG_TIMER, DRILL_TIMER, METRICS_TIMER, OS_UPDATE_TIMER, REPAIR_TIMER,
};
use crate::host::unit_drop_ins;
use crate::output::{Output, StepStatus};
use crate::paths::SERVER_UNIT;
use crate::setup::plan::disabled_by_operator;

/// Each unit with the setting that turns it off.
const SWITCHES: [(&str, &str); 8] = [
    (DEFRAG_TIMER, "defrag.enabled"),
    (BACKUP_TIMER, "backup.enabled"),
    (ARCHIVE_UNIT, "backup.archive"),
    (DRILL_TIMER, "drill.enabled"),
    (CHECK_TIMER, "preflight.enabled"),
    (METRICS_TIMER, "alerts.textfile_dir"),
    (REPAIR_TIMER, "storage.auto_repair"),
    (OS_UPDATE_TIMER, "os_updates.enabled"),
];

/// A unit, one of its directives, and the setting that gives its value.
const DIRECTIVES: [(&str, &str, &str); 15] = [
    (SERVER_UNIT, "LimitNOFILE", "resources.nofile"),
    (SERVER_UNIT, "MemoryLow", "resources.memory_low"),
    (SERVER_UNIT, "Nice", "resources.nice"),
    (SERVER_UNIT, "OOMScoreAdjust", "resources.oom_score_adjust"),
    (DEFRAG_TIMER, "OnCalendar", "defrag.on_calendar"),
    (DEFRAG_TIMER, "RandomizedDelaySec", "defrag.jitter"),
    ("holdfast-defrag.service", "TimeoutStartSec", "defrag.timeout"),
    (BACKUP_TIMER, "OnCalendar", "backup.on_calendar"),
    (BACKUP_TIMER, "RandomizedDelaySec", "backup.jitter"),
    ("holdfast-backup.service", "TimeoutStartSec", "backup.timeout"),
    (DRILL_TIMER, "OnCalendar", "drill.on_calendar"),
    (DRILL_TIMER, "RandomizedDelaySec", "drill.jitter"),
    ("holdfast-backup-drill.service", "TimeoutStartSec", "drill.timeout"),
    (CHECK_TIMER, "OnCalendar", "preflight.on_calendar"),
    (OS_UPDATE_TIMER, "OnCalendar", "os_updates.on_calendar"),
];

/// `provision deploy` passes on the events of these phases.
pub(crate) const DISABLED_PHASE: &str = "disabled";
pub(crate) const DROP_IN_PHASE: &str = "drop-in";

/// Something outside the configuration that changes a setting, or seems to. It has no values, which may be secrets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Override {
    pub(crate) phase: String,
    pub(crate) text: String,
    pub(crate) facts: Value,
}

impl Override {
    pub(super) fn new(phase: &str, text: &str, facts: Value) -> Override {
        Override {
            phase: phase.to_owned(),
            text: text.to_owned(),
            facts,
        }
    }
}

pub(crate) fn warn(prepared: &PreparedTarget, output: &Output) {
    for Override { phase, text, facts } in find(prepared) {
        output.log(StepStatus::Warning, &phase, &text, facts);
    }
}

pub(crate) fn find(prepared: &PreparedTarget) -> Vec<Override> {
    let mut overrides = super::drop_ins::ineffective(prepared);

    // The events have no key `unit`, which `deploy` takes for a step.
    for unit in disabled_by_operator(&prepared.desired, &prepared.facts) {
        let setting = SWITCHES.iter().find(|(name, _)| *name == unit).map(|(_, key)| *key);
        let record = setting.map(|key| format!("To confirm that, turn off {key} in the configuration. "));
        let text = format!(
            "{unit} was disabled with systemctl, and stays so. {}To undo it: systemctl enable --now {unit}",
            record.unwrap_or_default()
        );
        overrides.push(Override::new(
            DISABLED_PHASE,
            &text,
            json!({ "disabled": unit, "setting": setting }),
        ));
    }

    let is_installed = |unit| {
        prepared
            .desired
            .files
            .iter()
            .any(|file| unit_name(&file.path) == Some(unit))
    };
    for (unit, directive, setting) in DIRECTIVES {
        let drop_ins = unit_drop_ins(&prepared.facts.target, unit);
        if is_installed(unit)
            && let Some(found) = drop_ins.iter().rfind(|found| found.key == directive)
        {
            let file = &found.file;
            let text = format!(
                "{directive} in {file} overrides the configuration; remove it there, and set {setting} instead"
            );
            overrides.push(Override::new(
                DROP_IN_PHASE,
                &text,
                json!({ "path": file, "setting": setting }),
            ));
        }
    }
    overrides
}
