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
    /// Whether the log is archived, so that any second can be restored. By default it is, if the backups are in a bucket
    /// or on another file system than the data.
    enabled: Option<bool>,
    /// How often new entries are written to the archive.
    interval: Option<Spanned<TimeSpan>>,
    /// How far back the archive reaches.
    keep: Option<Spanned<TimeSpan>>,
}

/// The log archive, beside the backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Archive {
    /// Whether the host has an archiver. `host::disk::backup_place::is_archived` says whether that writes an archive.
    pub(crate) enabled: bool,
    /// Whether the operator has left `enabled` unset. Such an archive takes only the space that nothing else needs.
    pub(crate) is_default: bool,
    /// How long changes are buffered before they are stored.
    pub(crate) interval: TimeSpan,
    /// How long archived changes are kept.
    pub(crate) keep: TimeSpan,
}

impl Archive {
    /// Whether the operator has asked for the archive. It then keeps its length, and space is planned for it.
    pub(crate) fn is_required(&self) -> bool {
        self.enabled && !self.is_default
    }
}

pub(super) fn check_archive(raw: &RawArchive, has_backups: bool, validator: &mut Validator<'_>) -> Archive {
    Archive {
        enabled: raw.enabled.unwrap_or(has_backups),
        is_default: raw.enabled.is_none(),
        interval: at_least_a_second(
            "backup.archive.interval",
            raw.interval.as_ref(),
            INTERVAL_SECONDS,
            validator,
        ),
        keep: at_least_a_second("backup.archive.keep", raw.keep.as_ref(), KEEP_SECONDS, validator),
    }
}
