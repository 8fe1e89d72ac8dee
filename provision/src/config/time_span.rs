//! Durations with units: `1h`, `90s`, `1h30m`, `100ms`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo};
use provision_base::text::from_text;
use serde::{Deserialize, Deserializer};

use super::load::Validator;
use super::raw::{span_of, spanned_or};
use super::spanned::Spanned;

/// A duration in whole milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimeSpan {
    millis: u64,
}

/// The units, largest first.
const UNITS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
    ("ms", 1),
];

impl TimeSpan {
    pub(crate) const fn from_millis(millis: u64) -> TimeSpan {
        TimeSpan { millis }
    }

    pub(crate) const fn from_secs(seconds: u64) -> TimeSpan {
        TimeSpan {
            millis: seconds * 1_000,
        }
    }

    pub(crate) const fn from_hours(hours: u64) -> TimeSpan {
        TimeSpan {
            millis: hours * 3_600_000,
        }
    }

    pub(crate) const fn as_millis(self) -> u64 {
        self.millis
    }

    pub(crate) const fn as_duration(self) -> Duration {
        Duration::from_millis(self.millis)
    }

    /// The sum, saturating.
    pub(crate) const fn plus(self, other: TimeSpan) -> TimeSpan {
        TimeSpan {
            millis: self.millis.saturating_add(other.millis),
        }
    }

    /// The difference, saturating.
    pub(crate) const fn minus(self, other: TimeSpan) -> TimeSpan {
        TimeSpan {
            millis: self.millis.saturating_sub(other.millis),
        }
    }

    /// Formats the duration for Go's `time.ParseDuration`, which has no unit for days.
    pub(crate) fn go_duration(self) -> String {
        format_with_units(self.millis, &UNITS[1..])
    }

    /// Formats the duration for systemd, where `m` also means minutes and `ms` milliseconds.
    pub(crate) fn systemd(self) -> String {
        format_with_units(self.millis, &UNITS)
    }
}

fn format_with_units(count: u64, units: &[(&str, u64)]) -> String {
    if count == 0 {
        return "0s".to_owned();
    }
    let mut rest = count;
    let mut text = String::new();
    for (name, unit) in units {
        if rest >= *unit {
            text.push_str(&format!("{}{name}", rest / unit));
            rest %= unit;
        }
    }
    text
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format_with_units(self.millis, &UNITS))
    }
}

/// Parses a duration from the command line, where a number without a unit means seconds.
impl FromStr for TimeSpan {
    type Err = String;

    fn from_str(text: &str) -> Result<TimeSpan, String> {
        match text.parse::<u32>() {
            Ok(seconds) => Ok(TimeSpan::from_secs(seconds.into())),
            Err(_) => TimeSpan::try_from(text.to_owned()),
        }
    }
}

/// Parses a duration as a whole number of `unit`. A day has 24 hours.
fn count_of(unit: Duration, text: &str) -> Option<u64> {
    let span: Span = text.parse().ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    let nanoseconds = u128::try_from(duration.as_nanos()).ok()?;
    let count = u64::try_from(nanoseconds / unit.as_nanos()).ok()?;
    nanoseconds.is_multiple_of(unit.as_nanos()).then_some(count)
}

provision_base::string_schema!(TimeSpan, "A duration with its unit, such as \"90s\".");

impl serde::Serialize for TimeSpan {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for TimeSpan {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<TimeSpan, D::Error> {
        from_text(deserializer, "a duration with its unit, such as \"90s\"")
    }
}

/// Parses a duration from the configuration file, where a unit is mandatory.
impl TryFrom<String> for TimeSpan {
    type Error = String;

    fn try_from(text: String) -> Result<TimeSpan, String> {
        let millis = count_of(Duration::from_millis(1), &text);
        millis.map(TimeSpan::from_millis).ok_or_else(|| {
            format!("{text:?} is not a duration; write whole numbers with units, such as \"90s\" or \"1h30m\" (units: d, h, m, s, ms)")
        })
    }
}

/// A limit for the latency of a disk, in whole microseconds. No other setting can use a part of a millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Latency {
    micros: u64,
}

const LATENCY_UNITS: [(&str, u64); 6] = [
    ("d", 86_400_000_000),
    ("h", 3_600_000_000),
    ("m", 60_000_000),
    ("s", 1_000_000),
    ("ms", 1_000),
    ("us", 1),
];

impl Latency {
    pub(super) const fn from_millis(millis: u64) -> Latency {
        Latency { micros: millis * 1_000 }
    }

    pub(crate) const fn as_duration(self) -> Duration {
        Duration::from_micros(self.micros)
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format_with_units(self.micros, &LATENCY_UNITS))
    }
}

impl TryFrom<String> for Latency {
    type Error = String;

    fn try_from(text: String) -> Result<Latency, String> {
        let micros = count_of(Duration::from_micros(1), &text);
        micros.map(|micros| Latency { micros }).ok_or_else(|| {
            format!("{text:?} is not a duration; write whole numbers with units, such as \"10ms\" or \"500us\" (units: s, ms, us)")
        })
    }
}

provision_base::string_schema!(Latency, "A duration with its unit, such as \"500us\" or \"10ms\".");

impl<'de> Deserialize<'de> for Latency {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Latency, D::Error> {
        from_text(deserializer, "a duration with its unit, such as \"10ms\"")
    }
}

pub(super) fn at_least_a_second(
    key: &str,
    given: Option<&Spanned<TimeSpan>>,
    default_seconds: u64,
    validator: &mut Validator<'_>,
) -> TimeSpan {
    let span = spanned_or(given, TimeSpan::from_secs(default_seconds));
    if span < TimeSpan::from_secs(1) {
        validator.reject(span_of(given), format!("{key} = \"{span}\" must be at least 1s"));
    }
    span
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_require_units_in_descending_order() {
        assert_eq!("1h30m".parse(), Ok(TimeSpan::from_secs(5400)));
        assert_eq!("100ms".parse(), Ok(TimeSpan::from_millis(100)));
        assert_eq!("7d".parse(), Ok(TimeSpan::from_hours(168)));
        assert_eq!("1.5h".parse(), Ok(TimeSpan::from_secs(5400)));
        assert_eq!("1d36h".parse(), Ok(TimeSpan::from_hours(60)));
        for bad in [
            "",
            "1",
            "h",
            "30m1h",
            "1h1h",
            "-1s",
            "1h ago",
            "1M",
            "1mo",
            "1y",
            "0.5ms",
            "999999999999999999d",
        ] {
            assert!(TimeSpan::try_from(bad.to_owned()).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn bare_number_means_seconds_on_command_line() {
        assert_eq!("600".parse(), Ok(TimeSpan::from_secs(600)));
        assert_eq!("10m".parse(), Ok(TimeSpan::from_secs(600)));
        for bad in ["", "-1", "1.5", "99999999999"] {
            assert!(bad.parse::<TimeSpan>().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn go_duration_has_no_day_unit() {
        assert_eq!(TimeSpan::from_hours(48).go_duration(), "48h");
        assert_eq!(TimeSpan::from_millis(90_500).go_duration(), "1m30s500ms");
        assert_eq!(TimeSpan::from_millis(0).go_duration(), "0s");
    }

    #[test]
    fn only_a_latency_has_microseconds() {
        let parse = |text: &str| Latency::try_from(text.to_owned()).map(Latency::as_duration);
        assert_eq!(parse("500us"), Ok(Duration::from_micros(500)));
        assert_eq!(parse("1ms500µs"), Ok(Duration::from_micros(1500)));
        assert!(parse("0.5us").is_err_and(|why| why.contains("\"500us\"")));
        assert!("500us".parse::<TimeSpan>().is_err());
    }

    proptest! {
        #[test]
        fn duration_round_trips(millis in 0..10_000 * 365 * 86_400_000_u64) {
            let span = TimeSpan::from_millis(millis);
            prop_assert_eq!(span.to_string().parse(), Ok(span));
        }
    }
}
