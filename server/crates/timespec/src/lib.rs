//! Parses human-written times: `10m`, `18:43:21`, the output of `date`. docs/reference/tools.md lists the formats.

mod calendar;
pub mod go_duration;
pub mod timeline;

use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};

use calendar::CalendarTime;

const EXPECTED: &str = "expected a time such as \"10 minutes ago\", \"14:03:10 UTC\", \"yesterday 14:03 +01:00\", \
                        \"2026-12-20 14:03:10 Europe/Berlin\", or the output of `date`";

/// Parses a time in the past to Unix seconds; `now` is the current Unix time. Fractions of a second are dropped. A time
/// without a zone is accepted only if it means the same in UTC and in the zone of this host.
///
/// # Errors
/// A message for the user if the input is invalid, ambiguous or in the future.
pub fn parse(text: &str, now: u64) -> Result<u64, String> {
    parse_in(text, now, local_zone)
}

/// The zone of this host; `None` if `TZ` names an unknown one.
fn local_zone() -> Option<TimeZone> {
    // A host without /etc/localtime uses UTC.
    let default = || std::env::var_os("TZ").is_none().then_some(TimeZone::UTC);
    TimeZone::try_system().ok().or_else(default)
}

fn parse_in(text: &str, now: u64, local: impl Fn() -> Option<TimeZone>) -> Result<u64, String> {
    let clock = i64::try_from(now)
        .map(Timestamp::from_second)
        .ok()
        .and_then(Result::ok)
        .unwrap_or(Timestamp::MAX);
    let time = resolve(text.trim(), clock, local)?;
    match u64::try_from(time.as_second()) {
        Ok(second) if second > now => Err(format!(
            "{} is in the future; it is now {}",
            format_utc(second),
            format_utc(now)
        )),
        Ok(second) => Ok(second),
        Err(_) => Err("this is before 1970".to_owned()),
    }
}

fn resolve(text: &str, now: Timestamp, local: impl Fn() -> Option<TimeZone>) -> Result<Timestamp, String> {
    // `Timestamp` would ignore a zone in brackets, so its result is not used for such input.
    if let Ok(time) = text.parse()
        && !text.contains('[')
    {
        return Ok(time);
    }
    if let Some(time) = unix_time(text) {
        return Ok(time);
    }
    if let Some(span) = time_ago(text)? {
        let then = now.to_zoned_datetime(TimeZone::UTC).checked_sub(span);
        return Ok(then.map_err(|_| EXPECTED)?.timestamp());
    }
    let time = CalendarTime::parse(text).ok_or(EXPECTED)?;
    time.resolve(now, local)
}

/// Parses a Unix time: `@N` as in `date --date`, or a bare number of nine or ten digits. Shorter numbers could be dates
/// or durations, and longer ones milliseconds.
fn unix_time(text: &str) -> Option<Timestamp> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let seconds = match whole.strip_prefix('@') {
        Some(seconds) => seconds,
        None if is_number(whole) && (9..=10).contains(&whole.len()) => whole,
        None => return None,
    };
    Timestamp::from_second(seconds.parse().ok()?)
        .ok()
        .filter(|_| is_number(fraction))
}

/// Parses a relative time into the span before now; `None` if the input is not a relative time.
fn time_ago(text: &str) -> Result<Option<Span>, String> {
    let lower = text.to_ascii_lowercase();
    let words = lower.split_whitespace().map(|word| match word {
        "a" | "an" => "1",
        word => word,
    });
    let span = match words.collect::<Vec<_>>().join(" ").as_str() {
        "now" => Some(Span::new()),
        "yesterday" => Some(Span::new().hours(24)),
        // Without a unit, jiff would read the time of day 18:43:21 as a duration.
        words if words.starts_with('+') || !words.contains(char::is_alphabetic) => None,
        words => words.parse().ok(),
    };
    let mut units = text.split(|letter: char| !letter.is_alphabetic());
    if span.is_some() && !lower.starts_with('p') && units.any(|unit| unit == "M") {
        return Err("M is ambiguous; write \"minutes\" or \"months\"".to_owned());
    }
    Ok(span.map(Span::abs))
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Formats Unix seconds as RFC 3339 in UTC.
#[must_use]
pub fn format_utc(second: u64) -> String {
    let time = i64::try_from(second).map(Timestamp::from_second);
    match time {
        Ok(Ok(time)) => time.to_string(),
        _ => format!("@{second}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Monday, 2025-12-22T12:00:00Z.
    const NOW: u64 = 1_766_404_800;

    fn parsed(text: &str, host: &str) -> Result<String, String> {
        parse_in(text, NOW, || calendar::named_zone(host)).map(format_utc)
    }

    #[track_caller]
    fn check(host: &str, texts: &[&str], expected: &str) {
        for text in texts {
            assert_eq!(parsed(text, host).as_deref(), Ok(expected), "{text}");
        }
    }

    #[track_caller]
    fn check_rejected(host: &str, text: &str, parts: &[&str]) {
        let error = parsed(text, host).expect_err(text);
        for part in parts {
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn times_with_explicit_zone_and_relative_times_ignore_host_zone() {
        for host in ["UTC", "Asia/Tokyo", "unknown"] {
            let texts = [
                "1h",
                "-60m",
                "PT60M",
                "An Hour Ago",
                " 60 Minutes ago\n",
                "@1766401200",
                "1766401200",
                "1766401200.999999",
                "20251222T110000Z",
                "2025-12-22t11:00:00.999z",
                "2025-12-22T12:00:00+0100",
                "2025-12-22 12:00:00 +01:00",
                "2025-12-22 12:00:00.5 +0100 CET",
                "2025-12-22T06:00:00[America/New_York]",
                "2025-12-22T06:00:00-05:00[America/New_York]",
                "2025-12-22T11:00:00Z[America/New_York]",
                "2025-12-22 06:00 america/new_york",
                "2025-12-22T06:00:00[Etc/GMT+5]",
                "Mon Dec 22 11:00:00 UTC 2025",
                "Mon Dec 22 02:00:00 PM +03 2025",
                "Mon 22 Dec 2025 12:00:00 AM -11",
                "Mon, 22 Dec 2025 16:30:00 +0530",
                "Mon, 22 Dec 2025 11:00:00 GMT",
                "Mon 2025-12-22 11:00:00 UTC",
                "11:00Z",
                "today at 11:00 utc",
                // In this zone the current date is already the 23rd.
                "1:00 Pacific/Kiritimati",
                "yesterday 23:00 -12:00",
            ];
            check(host, &texts, "2025-12-22T11:00:00Z");
            check(host, &["now"], "2025-12-22T12:00:00Z");
            check(host, &["Yesterday", "1 day ago"], "2025-12-21T12:00:00Z");
        }
    }

    #[test]
    fn times_without_zone_require_utc_host() {
        let texts = [
            "11:00",
            "11:00:00",
            "11am",
            "2025-12-22T11:00",
            "20251222T110000",
            "2025-12-22 11:00:00,123",
            "2025/12/22 11:00:00",
            "Dec 22 11:00:00",
            "Dec 22 11:00:00.123456",
            "E1222 11:00:00.123456",
        ];
        check("UTC", &texts, "2025-12-22T11:00:00Z");
        check("Europe/London", &texts, "2025-12-22T11:00:00Z");
        for text in texts {
            let readings = ["2025-12-22T11:00:00Z", "2025-12-22T11:00:00+01:00"];
            check_rejected("Europe/Berlin", text, &readings);
            check_rejected("unknown", text, &["add a zone"]);
        }
        check("UTC", &["2025-12-20", "20251220"], "2025-12-20T00:00:00Z");
        check("UTC", &["yesterday 18:43"], "2025-12-21T18:43:00Z");
    }

    #[test]
    fn zone_abbreviation_must_match_host_zone() {
        let date = "Mon Dec 22 05:00:00 CST 2025";
        check("America/Chicago", &[date], "2025-12-22T11:00:00Z");
        check_rejected("UTC", date, &["CST", "offset"]);
        check_rejected("Europe/Berlin", "2025-12-22 11:00 CEST", &["CEST"]);
    }

    #[test]
    fn dst_transition_times_require_an_offset() {
        let both = ["02:30:00+02:00", "02:30:00+01:00"];
        check_rejected("UTC", "2025-10-26 02:30 Europe/Berlin", &both);
        check_rejected("UTC", "2025-03-30 02:30 Europe/Berlin", &both);
        check_rejected("Europe/London", "2025-10-26 01:30", &["twice"]);
        let host = "Europe/Berlin";
        check(host, &["2025-10-26 02:30 CEST"], "2025-10-26T00:30:00Z");
        check(host, &["2025-10-26 02:30 CET"], "2025-10-26T01:30:00Z");
    }

    #[test]
    fn future_times_are_rejected() {
        check_rejected("UTC", "18:43:21", &["in the future", "yesterday"]);
        check_rejected("UTC", "Dec 22 13:00:00", &["in the future"]);
        check_rejected("UTC", "2100-01-01", &["in the future"]);
        // A log line from just before the new year.
        let january = NOW + 11 * 24 * 3600;
        let time = parse_in("Dec 31 23:00:00", january, || Some(TimeZone::UTC));
        assert_eq!(time.map(format_utc).as_deref(), Ok("2025-12-31T23:00:00Z"));
    }

    #[test]
    fn ambiguous_or_invalid_times_are_rejected() {
        for text in [
            "",
            "10",
            "+10m",
            "today",
            "monday 11:00",
            "1766401200000",
            "01/02/2025 11:00",
            "11:00 10:00",
            "13:00 am",
            "11:00 UTC+1",
            "11:00 +01:00 UTC",
            "Dec 2025",
            "yesterday 2025-12-20 11:00",
            "2025-12-2ä 11:00",
        ] {
            check_rejected("UTC", text, &["expected a time such as"]);
        }
        check_rejected("UTC", "10M", &["months"]);
        check_rejected("UTC", "11:00 Mars/Olympus", &["unknown time zone"]);
        check_rejected("UTC", "Sun 2025-12-22 11:00", &["Monday"]);
        check_rejected("UTC", "2025-02-30 11:00", &["does not exist"]);
        check_rejected("UTC", "2025-12-22T11:00+03:00[Europe/Berlin]", &["offset"]);
    }

    #[test]
    fn compact_utc_time_needs_no_clock_or_zone() {
        let time = parse_in("20251222T120000Z", u64::MAX, || unreachable!());
        assert_eq!(time, Ok(NOW));
    }
}
