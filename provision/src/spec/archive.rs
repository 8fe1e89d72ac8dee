//! `backup.archive`: the log archive.

use serde::Deserialize;
use toml::Spanned;

use super::TimeSpan;
use super::checked::at_least_a_second;
use super::load::Checking;

const INTERVAL_SECONDS: u64 = 10;
const KEEP_SECONDS: u64 = 7 * 24 * 3600;

#[derive(Debug, Default, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { enabled = true, interval = \"10s\", keep = \"7d\" }"
)]
pub(crate) struct TypedArchive {
    enabled: Option<bool>,
    interval: Option<Spanned<TimeSpan>>,
    keep: Option<Spanned<TimeSpan>>,
}

/// The log archive, beside the backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Archive {
    pub(crate) enabled: bool,
    /// How long changes are buffered before they are stored.
    pub(crate) interval: TimeSpan,
    /// How long they are kept.
    pub(crate) keep: TimeSpan,
}

pub(super) fn check_archive(typed: &TypedArchive, checking: &mut Checking<'_>) -> Archive {
    Archive {
        enabled: typed.enabled.unwrap_or(false),
        interval: at_least_a_second(
            "backup.archive.interval",
            typed.interval.as_ref(),
            INTERVAL_SECONDS,
            checking,
        ),
        keep: at_least_a_second(
            "backup.archive.keep",
            typed.keep.as_ref(),
            KEEP_SECONDS,
            checking,
        ),
    }
}
