//! Numbers and durations in the notations of Go, which etcd's flags have.

use crate::config::TimeSpan;

/// Nanoseconds by unit.
const UNITS: [(&str, f64); 8] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("µs", 1e3),
    ("μs", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3600e9),
];

/// An integer, which may be hexadecimal, octal or binary.
pub(super) fn integer(text: &str) -> Option<i128> {
    let digits = text.trim_start_matches(['+', '-']).to_lowercase().replace('_', "");
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x', ..] => (16, &digits[2..]),
        [b'0', b'o', ..] => (8, &digits[2..]),
        [b'0', b'b', ..] => (2, &digits[2..]),
        [b'0', ..] => (8, &digits[..]),
        _ => (10, &digits[..]),
    };
    let number = i128::from_str_radix(digits, radix).ok()?;
    Some(if text.starts_with('-') { -number } else { number })
}

/// A duration such as `1.5h` or `1h30m`.
fn nanoseconds(text: &str) -> Option<u64> {
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let (mut rest, mut total) = (text.trim_start_matches('+'), 0.0);
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|character: char| !is_numeric(character))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        total += number.parse::<f64>().ok()? * UNITS.iter().find(|(name, _)| *name == unit)?.1;
        rest = after;
    }
    Some(total.round() as u64)
}

/// The value of `storage.compaction` for etcd's mode and retention.
pub(super) fn compaction(mode: &str, retention: &str) -> Option<String> {
    let whole = retention.parse::<u64>().ok();
    // In the mode `revision`, etcd takes the nanoseconds of a duration for a number of revisions.
    Some(match (mode, whole.or_else(|| nanoseconds(retention))?) {
        (_, 0) => "{ mode = \"off\" }".to_owned(),
        ("revision", revisions) => format!("{{ mode = \"revision\", revisions = {revisions} }}"),
        (_, hours) if whole.is_some() => format!("{{ mode = \"periodic\", retention = \"{hours}h\" }}"),
        (_, nanoseconds) => {
            let retention = TimeSpan::from_millis(nanoseconds.div_ceil(1_000_000));
            format!("{{ mode = \"periodic\", retention = \"{retention}\" }}")
        }
    })
}
