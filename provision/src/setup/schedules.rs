//! Finds the schedules that never fire again, such as a date in the past. systemd accepts them, and their timers look
//! healthy. Loading a configuration does not check this, because an applied one must stay valid as time passes.

use super::plan::{Conflict, ConflictKind};
use crate::clock;
use crate::config::Calendar;
use crate::host::Entry;
use crate::host::os_update::window::next_start;
use crate::host::prepare::PreparedTarget;
use crate::host::render::desired::{BACKUP_TIMER, CHECK_TIMER, DEFRAG_TIMER, DRILL_TIMER, OS_UPDATE_TIMER};

/// Refuses only new schedules: one that has expired on the host must not block a repair or a recovery.
pub(super) fn conflicts(prepared: &PreparedTarget) -> Vec<Conflict> {
    let (spec, desired) = (&prepared.configuration.spec, &prepared.desired);
    let schedules = [
        (BACKUP_TIMER, "backup", &spec.backup.on_calendar),
        (DRILL_TIMER, "drill", &spec.drill.on_calendar),
        (DEFRAG_TIMER, "defrag", &spec.defrag.on_calendar),
        (CHECK_TIMER, "preflight", &spec.checks.on_calendar),
        (OS_UPDATE_TIMER, "os_updates", &spec.os_updates.on_calendar),
    ];

    let mut conflicts = Vec::new();
    for (timer, section, schedule) in schedules {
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
