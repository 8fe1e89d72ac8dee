//! Finds the schedules that do not mean what they say.
//!
//! One kind never fires again, such as a date in the past. systemd accepts it, and its timer looks healthy. Loading a
//! configuration does not check this, because an applied one must stay valid as time passes.

use serde_json::json;

use crate::clock;
use crate::config::{Calendar, Cluster};
use crate::desired::jobs::jobs;
use crate::host::Entry;
use crate::host::os_update::window::next_start;
use crate::invocation::prepare::PreparedTarget;
use crate::output::Output;
use crate::paths;
use crate::setup::plan::{Conflict, ConflictKind};
use crate::setup::warning::WarningTopic;

/// Warns if another setting skips scheduled runs.
pub(crate) fn warn(prepared: &PreparedTarget, output: &Output) {
    if let Some(text) = prepared.configuration.spec.defrag.schedule_conflict() {
        WarningTopic::Schedule.warn(&text, json!({ "setting": "defrag.min_interval" }), output);
    }
}

/// Refuses only new schedules: one that has expired on the host must not block a repair or a recovery.
pub(super) fn conflicts(prepared: &PreparedTarget) -> Vec<Conflict> {
    let (spec, desired) = (&prepared.configuration.spec, &prepared.desired);
    let schedules = jobs(spec)
        .into_iter()
        .filter_map(|job| Some((job.unit, job.is_enabled, job.schedule?)));

    let mut conflicts = Vec::new();
    for (timer, is_wanted, (section, schedule)) in schedules {
        let path = format!("/etc/systemd/system/{timer}");
        // The timers of a cluster image are enabled only on its hosts.
        let is_enabled = desired.units.iter().any(|unit| unit.name == timer && unit.enabled)
            || (is_wanted && spec.cluster == Cluster::Unset);
        let is_applied = matches!(prepared.facts.entries.get(&path), Some(Entry::File { content, .. })
            if String::from_utf8_lossy(content).contains(&format!("\nOnCalendar={schedule}\n")));
        if is_enabled && !is_applied {
            conflicts.extend(never_fires(section, schedule).map(|conflict| Conflict { path, ..conflict }));
        }
    }
    conflicts
}

/// The conflict, if `on_calendar` in `section` has no time in the future.
pub(crate) fn never_fires(section: &'static str, schedule: &Calendar) -> Option<Conflict> {
    let now = clock::unix_seconds();
    // A machine that only renders files may lack `systemd-analyze`.
    let has_ended = next_start(schedule, now).map_or_else(|_| !schedule.has_day_from(now), |start| start.is_none());
    has_ended.then(|| Conflict {
        path: paths::CONFIG_FILE.to_owned(),
        kind: ConflictKind::NeverFires {
            section,
            schedule: schedule.to_string(),
        },
    })
}
