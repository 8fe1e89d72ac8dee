//! Times in the arguments and the output of tools.

use holdfast_server::for_tools::clock;

use super::CommandError;
use super::output_format::pluralize;

/// Example times, appended to the help text of the tools that take a time.
pub(super) const EXAMPLES: &str = "Examples of TIME: 10m, \"an hour ago\", \"14:03:10 UTC\", \"yesterday 14:03 +01:00\", \
    \"2026-12-20 14:03:10 Europe/Berlin\", 1797775390, or a time as date and journalctl print it. The zone may be left \
    out on a host in UTC.";

/// Parses a time in the past, as seconds since 1970.
pub(super) fn parse(flag: &str, text: &str) -> Result<i64, CommandError> {
    let second = timespec::parse(text, clock::since_unix_epoch().as_secs())
        .map_err(|what| CommandError::usage(format!("--{flag}={text}: {what}")))?;
    Ok(second.cast_signed())
}

/// A human-readable time in UTC.
pub(super) fn format_utc(second: i64) -> String {
    timespec::format_utc(second.cast_unsigned())
}

/// Formats a time in UTC together with its age, so that the user notices a wrong time zone: "2026-12-20T14:03:10Z (2
/// minutes ago)".
pub(super) fn format_with_age(second: i64) -> String {
    let now = clock::since_unix_epoch().as_secs();
    let age = usize::try_from(now.saturating_sub(second.cast_unsigned())).unwrap_or(usize::MAX);
    let unit = [(86_400, "day"), (3_600, "hour"), (60, "minute")]
        .into_iter()
        .find(|(seconds, _)| age >= 2 * seconds);
    let (seconds, name) = unit.unwrap_or((1, "second"));
    format!("{} ({} ago)", format_utc(second), pluralize(age / seconds, name))
}
