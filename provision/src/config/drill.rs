//! `[drill]`: the schedule of restore drills.

use schemars::JsonSchema;
use serde::Deserialize;

use super::load::Validator;
use super::spanned::Spanned;
use super::time_span::at_least_a_second;
use super::{Calendar, TimeSpan};

/// The time limit for a drill. It is enough to restore, check and read a database of the largest recommended size on a
/// slow disk.
const TIMEOUT_SECONDS: u64 = 2 * 3600;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawDrill {
    enabled: Option<bool>,
    on_calendar: Option<Calendar>,
    jitter: Option<TimeSpan>,
    timeout: Option<Spanned<TimeSpan>>,
}

/// The schedule of restore drills.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Drill {
    pub(crate) enabled: bool,
    pub(crate) on_calendar: Calendar,
    pub(crate) jitter: TimeSpan,
    pub(crate) timeout: TimeSpan,
}

/// Validates `[drill]`. Restore drills are disabled if backups are disabled.
pub(super) fn check_drill(raw: &RawDrill, backups_enabled: bool, validator: &mut Validator<'_>) -> Drill {
    Drill {
        enabled: raw.enabled.unwrap_or(true) && backups_enabled,
        on_calendar: Calendar::or_default(raw.on_calendar.as_ref(), "Sat 05:00 UTC"),
        jitter: raw.jitter.unwrap_or(TimeSpan::from_hours(1)),
        timeout: at_least_a_second("drill.timeout", raw.timeout.as_ref(), TIMEOUT_SECONDS, validator),
    }
}
