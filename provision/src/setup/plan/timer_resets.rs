//! Finds the timers that must forget their last run.
//!
//! systemd computes a timer's next run from its last one. After a change from `Fri 02:00` to `Sat 02:00` on a Monday, it
//! would find that Saturday's run was missed, and start it at once. A running timer does so at `daemon-reload`, and a
//! stopped one at its next start, from its stamp file. So the reset precedes the new file.

use crate::desired::jobs::PERSISTENT_TIMERS;
use crate::desired::{DesiredFile, DesiredState};
use crate::host::facts::{Facts, unit_name};
use crate::host::{Entry, systemd};

/// Other timers keep their last run, so that they still make up for one that was missed while the host was off.
pub(super) fn timers_to_reset<'a>(desired: &'a DesiredState, facts: &Facts) -> Vec<&'a str> {
    let mut timers = Vec::new();
    for file in &desired.files {
        let Some(timer) = unit_name(&file.path).filter(|name| PERSISTENT_TIMERS.contains(name)) else {
            continue;
        };
        // systemd creates the stamp when it first starts the timer.
        let has_stamp = matches!(facts.entries.get(&systemd::stamp_path(timer)), Some(Entry::File { .. }));
        if has_stamp && (changes_schedule(timer, file, facts) || is_turned_on(timer, desired, facts)) {
            timers.push(timer);
        }
    }
    timers
}

fn changes_schedule(timer: &str, file: &DesiredFile, facts: &Facts) -> bool {
    let Some(Entry::File { content, .. }) = facts.entries.get(&file.path) else {
        return true;
    };

    // An interrupted run has written the file, and systemd may have run the previous schedule since.
    let unfinished = facts.state.unfinished.as_ref();
    let is_not_loaded =
        facts.unit(timer).needs_reload && unfinished.is_some_and(|run| run.files.contains_key(&file.path));
    is_not_loaded || schedule(&String::from_utf8_lossy(content)) != schedule(&file.content)
}

fn schedule(unit_file: &str) -> Vec<&str> {
    let lines = unit_file.lines();
    lines.filter(|line| line.starts_with("OnCalendar=")).collect()
}

/// A job that the configuration had turned off has missed no run.
fn is_turned_on(timer: &str, desired: &DesiredState, facts: &Facts) -> bool {
    let were_enabled = facts.state.enabled_units.as_ref();
    let was_off = were_enabled.is_some_and(|units| !units.iter().any(|unit| unit == timer));
    was_off && desired.units.iter().any(|unit| unit.name == timer && unit.enabled)
}
