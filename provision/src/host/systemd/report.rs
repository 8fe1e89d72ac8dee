//! Everything that systemd knows about the state of our units, from one request.

use provision_base::subprocess::Subprocess;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    STATE_PROPERTIES, ServerState, UNIT_PROPERTIES, describe_failure, parse_state, parse_unit, property, systemctl,
};
use crate::host::{HostError, Target};

const FURTHER_PROPERTIES: &str = "--property=SubState,LoadState,FragmentPath,FreezerState,StatusErrno,DropInPaths,ExecMainStartTimestampMonotonic,NextElapseUSecRealtime,ConditionResult,ConditionTimestampMonotonic,AssertResult,AssertTimestampMonotonic";
/// From this exit code on, systemd itself has failed to start the program. See systemd.exec(5).
const SYSTEMD_EXIT_CODES: i32 = 200;
const EXIT_EXEC: i32 = 203;
const EXIT_NAMESPACE: i32 = 226;
const PRIORITY_ERR: u64 = 3;
/// How many entries are searched for the error. A failing program logs little after it.
const FINAL_ENTRIES: &str = "30";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct UnitReport {
    pub(crate) name: String,
    /// Whether the unit has no file.
    pub(crate) is_missing: bool,
    /// Whether a link to `/dev/null` is in place of its file.
    pub(crate) is_masked: bool,
    /// Also true while the unit starts.
    pub(crate) is_active: bool,
    pub(crate) is_enabled: bool,
    /// Whether it runs a binary that has been replaced.
    pub(crate) is_outdated: bool,
    /// systemd's `SubState`, or `frozen` after `systemctl freeze`.
    pub(crate) sub_state: String,
    pub(crate) process: Option<u32>,
    pub(crate) status_text: String,
    /// How and why the unit has failed.
    pub(crate) failure: Option<String>,
    /// Whether a condition or an assertion has prevented its last start. systemd counts neither as a failure.
    pub(crate) was_skipped: bool,
    /// Whether a signal has ended its last run.
    pub(crate) was_killed: bool,
    /// The error of the operating system that the program has reported.
    pub(crate) errno: Option<i32>,
    /// The damage that has stopped the server.
    pub(crate) damage: Option<String>,
    /// Whether the server has stopped because it has lost entries that it had acknowledged.
    pub(crate) is_rolled_back: bool,
    pub(crate) drop_ins: Vec<String>,
    /// When a timer elapses next, as systemd prints it.
    pub(crate) next: Option<String>,
}

/// A report for each name, in the same order. A path stands for its mount unit.
pub(crate) fn unit_reports(names: &[String]) -> Result<Vec<UnitReport>, HostError> {
    let request = systemctl(&Target::Live).args(["show", UNIT_PROPERTIES, STATE_PROPERTIES, FURTHER_PROPERTIES]);
    let shown = request.args(names).run()?.stdout_text();

    let units = names.iter().zip(super::split_units(&shown, names)?);
    Ok(units.map(|(name, properties)| report(name, properties)).collect())
}

fn report(name: &str, properties: &str) -> UnitReport {
    let value = |key| property(properties, key);
    let (facts, state) = (parse_unit(properties), parse_state(properties));
    let failure = match value("LoadState") {
        load_state @ ("bad-setting" | "error") => Some(format!("systemd cannot load the unit ({load_state})")),
        _ => failure(
            name,
            &state,
            value("ExecMainStartTimestampMonotonic").parse().unwrap_or(0),
        ),
    };

    let is_frozen = value("FreezerState") == "frozen";
    let is_unmet = |result, time| value(result) == "no" && value(time).parse::<u64>().is_ok_and(|time| time > 0);
    UnitReport {
        name: name.to_owned(),
        was_skipped: is_unmet("ConditionResult", "ConditionTimestampMonotonic")
            || is_unmet("AssertResult", "AssertTimestampMonotonic")
            || state.result == "exec-condition",
        is_missing: value("FragmentPath").is_empty(),
        // systemd also calls an empty file a mask.
        is_masked: value("LoadState") == "masked" && !facts.has_lost_file,
        is_active: facts.active,
        is_enabled: facts.enabled,
        is_outdated: facts.is_outdated,
        sub_state: if is_frozen { "frozen" } else { value("SubState") }.to_owned(),
        process: value("MainPID").parse().ok().filter(|process| *process != 0),
        errno: value("StatusErrno").parse().ok().filter(|errno| *errno != 0),
        damage: state.stopped_by("damaged: "),
        is_rolled_back: state.stopped_by("rolled back: ").is_some(),
        was_killed: matches!(&*state.result, "signal" | "core-dump" | "oom-kill" | "watchdog"),
        drop_ins: value("DropInPaths").split_whitespace().map(str::to_owned).collect(),
        next: Some(value("NextElapseUSecRealtime").to_owned()).filter(|next| !next.is_empty()),
        status_text: state.status_text,
        failure,
    }
}

/// The last run began at `start_micros` of the monotonic clock.
fn failure(name: &str, state: &ServerState, start_micros: u64) -> Option<String> {
    let how = describe_failure(state)?;
    if let Some(reason) = state.status_text.strip_prefix("failed: ") {
        return Some(format!("{reason}; {how}"));
    }

    // The last line of a program that was killed, or has not run at all, would mislead.
    let has_exited = matches!(&*state.result, "exit-code" | "start-limit-hit");
    if state.result == "resources" || (has_exited && state.exit_code >= Some(SYSTEMD_EXIT_CODES)) {
        let reason = match state.exit_code {
            Some(EXIT_EXEC) => "its program is missing or not executable",
            Some(EXIT_NAMESPACE) => "one of its directories is missing, or its sandbox cannot be set up",
            _ => "systemd cannot start the program with the unit's settings",
        };
        return Some(format!("{reason}; {how}"));
    }
    if has_exited && let Some(line) = final_line(&journal_entries(name), start_micros) {
        return Some(format!("{line}; {how}"));
    }
    Some(how)
}

/// The program's last entries of this boot, one JSON object in each line. Empty without a journal.
fn journal_entries(name: &str) -> String {
    let child = Subprocess::new("journalctl")
        .args(["--no-pager", "-q", "-b", "--all", "-o", "json", "-n", FINAL_ENTRIES])
        .args(["--output-fields=MESSAGE,PRIORITY", &format!("_SYSTEMD_UNIT={name}")]);
    child.run().map(|finished| finished.stdout_text()).unwrap_or_default()
}

/// The last error of the run that began at `start_micros`. Another program, such as the loader or a shell, gives its lines
/// no priority, so its last line stands for the error.
fn final_line(entries: &str, start_micros: u64) -> Option<String> {
    let number = |entry: &Value, field: &str| entry[field].as_str()?.parse::<u64>().ok();
    let entries = entries.lines().filter_map(|line| serde_json::from_str(line).ok());
    let of_run = Vec::from_iter(entries.filter(|entry| number(entry, "__MONOTONIC_TIMESTAMP") >= Some(start_micros)));

    let is_error = |entry: &&Value| number(entry, "PRIORITY").is_some_and(|priority| priority <= PRIORITY_ERR);
    let text = of_run.iter().rfind(is_error).or(of_run.last())?["MESSAGE"].as_str()?;
    Some(message(text.strip_prefix("error: ").unwrap_or(text)))
}

/// The last log lines of the program itself, without systemd's own messages about the unit. Empty without a journal.
pub(crate) fn last_lines(name: &str, count: usize) -> Vec<String> {
    let child = Subprocess::new("journalctl")
        .args(["--no-pager", "-q", "-o", "cat", "-n", &count.to_string()])
        .arg(format!("_SYSTEMD_UNIT={name}"));
    let output = child.run().map(|finished| finished.stdout_text()).unwrap_or_default();
    output.trim().lines().map(message).collect()
}

/// Extracts the message from a JSON log line.
fn message(line: &str) -> String {
    let parsed = serde_json::from_str::<Value>(line).unwrap_or_default();
    let words: Vec<&str> = ["msg", "message", "error"]
        .map(|key| parsed[key].as_str())
        .into_iter()
        .flatten()
        .collect();
    if words.is_empty() {
        line.to_owned()
    } else {
        words.join(": ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn final_line_is_the_error_of_the_last_run() {
        let entries = [
            (1, 3, "error: old"),
            (5, 3, "error: new"),
            (6, 6, "bye"),
            (9, 6, "loader"),
        ];
        let entries = entries.map(|(time, priority, text)| {
            format!(r#"{{"__MONOTONIC_TIMESTAMP":"{time}","PRIORITY":"{priority}","MESSAGE":"{text}"}}"#)
        });
        for (start, expected) in [(0, Some("new")), (5, Some("new")), (8, Some("loader")), (10, None)] {
            assert_eq!(final_line(&entries.join("\n"), start).as_deref(), expected);
        }
    }

    #[test]
    fn message_of_a_json_line_includes_its_error() {
        let line = r#"{"level":"error","msg":"cannot listen","error":"address in use"}"#;
        assert_eq!(message(line), "cannot listen: address in use");
        assert_eq!(message("holdfast: no"), "holdfast: no");
    }
}
