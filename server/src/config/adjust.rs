//! Replaces values that etcd accepts but that are outside of Holdfast's range.

use timespec::go_duration;

use super::flag::parse_number;
use super::flags;
use super::notice::Notice;
use super::raw::RawSettings;

/// The flags that have a signed type in etcd. A negative value has no meaning of its own, and counts as 0.
const SIGNED: [&str; 15] = [
    flags::BACKEND_BATCH_INTERVAL.name,
    flags::BACKEND_BATCH_LIMIT.name,
    flags::COMPACTION_BATCH_LIMIT.name,
    flags::COMPACTION_SLEEP_INTERVAL.name,
    flags::CORRUPT_CHECK_TIME.name,
    flags::DISCOVERY_DIAL_TIMEOUT.name,
    flags::DISCOVERY_KEEPALIVE_TIME.name,
    flags::DISCOVERY_KEEPALIVE_TIMEOUT.name,
    flags::DISCOVERY_REQUEST_TIMEOUT.name,
    flags::GRPC_KEEPALIVE_INTERVAL.name,
    flags::GRPC_KEEPALIVE_TIMEOUT.name,
    flags::MAX_LEARNERS.name,
    flags::WARNING_APPLY_DURATION.name,
    flags::WARNING_UNARY_REQUEST_DURATION.name,
    flags::WATCH_PROGRESS_NOTIFY_INTERVAL.name,
];

/// The flags whose maximum etcd does not have. A larger value is lowered to the maximum.
const UNBOUNDED: [(&str, u64); 7] = [
    (flags::AUTH_TOKEN_TTL.name, flags::AUTH_TOKEN_TTL.value.max),
    (
        flags::BOOTSTRAP_DEFRAG_THRESHOLD.name,
        flags::BOOTSTRAP_DEFRAG_THRESHOLD.value.max,
    ),
    (flags::MAX_LEARNERS.name, flags::MAX_LEARNERS.value.max),
    (flags::MAX_REQUEST_BYTES.name, flags::MAX_REQUEST_BYTES.value.max),
    (flags::MAX_SNAPSHOTS.name, flags::MAX_SNAPSHOTS.value.max),
    (flags::MAX_WALS.name, flags::MAX_WALS.value.max),
    (
        flags::SELF_SIGNED_CERT_VALIDITY.name,
        flags::SELF_SIGNED_CERT_VALIDITY.value.max,
    ),
];

/// Brings the values of these flags into their range, with a notice for each.
pub(super) fn into_range(settings: &mut RawSettings) {
    for name in SIGNED {
        replace_if(settings, name, 0, |text| {
            let time = text.strip_prefix('-').and_then(|time| go_duration::parse(time).ok());
            time.is_some_and(|time| !time.is_zero()) || parse_number(text).is_some_and(|number| number < 0)
        });
    }
    for (name, max) in UNBOUNDED {
        replace_if(settings, name, max, |text| {
            parse_number(text).is_some_and(|number| number > max.into())
        });
    }
}

fn replace_if(settings: &mut RawSettings, name: &'static str, used: u64, is_outside: impl Fn(&str) -> bool) {
    if let Some(setting) = settings
        .by_name
        .get_mut(name)
        .filter(|setting| is_outside(&setting.text))
    {
        let used = used.to_string();
        let typed = std::mem::replace(&mut setting.text, used.clone());
        settings.notes.push(Notice::Adjusted { name, typed, used });
    }
}
