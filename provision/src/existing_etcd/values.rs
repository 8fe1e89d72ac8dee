//! Numbers and durations in the notations of Go, which etcd's flags have.

use timespec::go_duration;

use crate::config::TimeSpan;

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

/// The value of `storage.compaction` for etcd's mode and retention.
pub(super) fn compaction(mode: &str, retention: &str) -> Option<String> {
    let whole = retention.parse::<u64>().ok();
    let nanoseconds = || u64::try_from(go_duration::parse(retention).ok()?.as_nanos()).ok();
    // In the mode `revision`, etcd takes the nanoseconds of a duration for a number of revisions.
    Some(match (mode, whole.or_else(nanoseconds)?) {
        (_, 0) => "{ mode = \"off\" }".to_owned(),
        ("revision", revisions) => format!("{{ mode = \"revision\", revisions = {revisions} }}"),
        (_, hours) if whole.is_some() => format!("{{ mode = \"periodic\", retention = \"{hours}h\" }}"),
        (_, nanoseconds) => {
            let retention = TimeSpan::from_millis(nanoseconds.div_ceil(1_000_000));
            format!("{{ mode = \"periodic\", retention = \"{retention}\" }}")
        }
    })
}
