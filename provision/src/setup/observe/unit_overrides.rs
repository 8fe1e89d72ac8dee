//! Reports where `systemctl disable` or a drop-in overrides a setting, and names the key to use instead. The variables of
//! the server are in [`super::drop_ins`].

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::config::Spec;
use crate::desired::jobs::{Job, jobs};
use crate::host::facts::unit_name;
use crate::host::{unit_drop_ins, unreadable_drop_ins};
use crate::invocation::prepare::PreparedTarget;
use crate::output::Output;
use crate::paths::SERVER_UNIT;
use crate::setup::plan::disabled_by_operator;
use crate::setup::warning::WarningTopic;

/// The directives of the server's unit, each with the setting that gives its value.
const SERVER_DIRECTIVES: [(&str, &str); 4] = [
    ("LimitNOFILE", "resources.nofile"),
    ("MemoryLow", "resources.memory_low"),
    ("Nice", "resources.nice"),
    ("OOMScoreAdjust", "resources.oom_score_adjust"),
];

/// Something outside the configuration that changes a setting, or seems to. It has no values, which may be secrets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Override {
    pub(crate) phase: WarningTopic,
    pub(crate) text: String,
    pub(crate) facts: Value,
}

impl Override {
    pub(super) fn new(phase: WarningTopic, text: &str, facts: Value) -> Override {
        Override {
            phase,
            text: text.to_owned(),
            facts,
        }
    }
}

/// Each has a unit, one of its directives, and the setting that gives its value.
pub(crate) fn directives_with_settings(spec: &Spec) -> Vec<(String, &'static str, String)> {
    let of_server = SERVER_DIRECTIVES.map(|(directive, key)| (SERVER_UNIT.to_owned(), directive, key.to_owned()));
    let jobs = jobs(spec);
    of_server
        .into_iter()
        .chain(jobs.iter().flat_map(Job::directives))
        .collect()
}

pub(crate) fn warn(prepared: &PreparedTarget, output: &Output) {
    for Override { phase, text, facts } in find(prepared) {
        phase.warn(&text, facts, output);
    }
}

pub(crate) fn find(prepared: &PreparedTarget) -> Vec<Override> {
    let jobs = jobs(&prepared.configuration.spec);
    let mut overrides = super::drop_ins::ineffective(prepared);

    for unit in disabled_by_operator(&prepared.desired, &prepared.facts) {
        let setting = jobs.iter().find(|job| job.unit == unit).and_then(|job| job.switch);
        let record = setting.map(|key| format!("To confirm that, turn off {key} in the configuration. "));
        let text = format!(
            "{unit} was disabled with systemctl, and stays so. {}To undo it: systemctl enable --now {unit}",
            record.unwrap_or_default()
        );
        overrides.push(Override::new(
            WarningTopic::Disabled,
            &text,
            json!({ "disabled": unit, "setting": setting }),
        ));
    }

    let is_installed = |unit: &str| {
        prepared
            .desired
            .files
            .iter()
            .any(|file| unit_name(&file.path) == Some(unit))
    };
    let directives = directives_with_settings(&prepared.configuration.spec);
    let units = BTreeSet::from_iter(directives.iter().map(|(unit, ..)| unit));
    for error in units
        .into_iter()
        .flat_map(|unit| unreadable_drop_ins(&prepared.facts.target, unit))
    {
        let text = format!("it is unknown whether a drop-in overrides the configuration: {error}");
        overrides.push(Override::new(WarningTopic::DropIn, &text, json!({})));
    }
    for (unit, directive, setting) in directives {
        let drop_ins = unit_drop_ins(&prepared.facts.target, &unit);
        if is_installed(&unit)
            && let Some(found) = drop_ins.iter().rfind(|found| found.key == directive)
        {
            let file = &found.file;
            let text = format!(
                "{directive} in {file} overrides the configuration; remove it there, and set {setting} instead"
            );
            overrides.push(Override::new(
                WarningTopic::DropIn,
                &text,
                json!({ "path": file, "setting": setting }),
            ));
        }
    }
    overrides
}
