//! Finds the schedules that never fire again, such as a date in the past. systemd accepts them, and their timers look
//! healthy. Loading a configuration does not check this, because an applied one must stay valid as time passes.

use crate::clock;
use crate::config::Calendar;
use crate::host::Entry;
use crate::host::os_update::window::next_start;
use crate::host::prepare::PreparedTarget;
use crate::host::render::jobs::jobs;
use crate::setup::plan::{Conflict, ConflictKind};

/// Refuses only new schedules: one that has expired on the host must not block a repair or a recovery.
pub(super) fn conflicts(prepared: &PreparedTarget) -> Vec<Conflict> {
    let (spec, desired) = (&prepared.configuration.spec, &prepared.desired);
    let schedules = jobs(spec).into_iter().filter_map(|job| Some((job.unit, job.schedule?)));

    let mut conflicts = Vec::new();
    for (timer, (section, schedule)) in schedules {
        let path = format!("/etc/systemd/system/{timer}");
        let is_enabled = desired.units.iter().any(|unit| unit.name == timer && unit.enabled);
        let is_applied = matches!(prepared.facts.entries.get(&path), Some(Entry::File { content, .. })
            if String::from_utf8_lossy(content).contains(&format!("\nOnCalendar={schedule}\n")));
        if is_enabled && !is_applied && has_ended(schedule) {
            let schedule = schedule.to_string();
            let kind = ConflictKind::NeverFires { section, schedule };
            conflicts.push(Conflict { path, kind });
        }
    }
    conflicts
}

/// False if that is unknown: a machine that only renders a tree may lack `systemd-analyze`.
fn has_ended(schedule: &Calendar) -> bool {
    matches!(next_start(schedule, clock::unix_seconds()), Ok(None))
}
