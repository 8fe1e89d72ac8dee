//! `backup.archive`: the log archive.

use schemars::JsonSchema;
use serde::Deserialize;

use super::TimeSpan;
use super::load::Validator;
use super::spanned::Spanned;
use super::time_span::at_least_a_second;

const INTERVAL_SECONDS: u64 = 10;
const KEEP_SECONDS: u64 = 7 * 24 * 3600;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { enabled = true, interval = \"10s\", keep = \"7d\" }"
)]
pub(crate) struct RawArchive {
    /// Whether the log is archived, so that any second can be restored. By default it is, if backups are enabled.
    enabled: Option<bool>,
    /// How often new entries are written to the archive.
    interval: Option<Spanned<TimeSpan>>,
    /// How far back the archive reaches.
    keep: Option<Spanned<TimeSpan>>,
}

/// The log archive, beside the backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Archive {
    pub(crate) enabled: bool,
    /// How long changes are buffered before they are stored.
    pub(crate) interval: TimeSpan,
    /// How long archived changes are kept.
    pub(crate) keep: TimeSpan,
}

pub(super) fn check_archive(raw: &RawArchive, has_backups: bool, validator: &mut Validator<'_>) -> Archive {
    Archive {
        enabled: raw.enabled.unwrap_or(has_backups),
        interval: at_least_a_second(
            "backup.archive.interval",
            raw.interval.as_ref(),
            INTERVAL_SECONDS,
            validator,
        ),
        keep: at_least_a_second("backup.archive.keep", raw.keep.as_ref(), KEEP_SECONDS, validator),
    }
}
