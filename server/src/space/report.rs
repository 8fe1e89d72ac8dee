//! Names the prefixes that the quota guard refuses, or will refuse, for logs, alerts and `status`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use proto::holdfastpb::FillingPrefix;

use super::directories::Directory;
use super::rule::{FACTOR, Growth, Quota};

/// Each prefix becomes a line of `status`, and a series of two metrics.
const PREFIXES_MAX: usize = 10;
const SECONDS_PER_HOUR: u64 = 3600;

/// What a member with `used` bytes in use reports at the Unix time `second`. The empty prefix stands for all keys.
pub(super) fn report(quota: Quota, used: u64, growth: Option<&Growth>, second: u64) -> Vec<FillingPrefix> {
    if used < quota.0 {
        return Vec::new();
    }

    let mut filling = growth.map(|growth| prefixes(quota, growth, second)).unwrap_or_default();

    // Once all growth has ended, a prefix matters only if it has caused that, or loses its updates too.
    if quota.left(used) == 0 {
        filling.retain(|prefix| prefix.is_refused && prefix.bytes >= quota.percent(1));
        filling.insert(
            0,
            FillingPrefix {
                bytes: used,
                is_refused: true,
                ..FillingPrefix::default()
            },
        );
    }
    filling
}

fn prefixes(quota: Quota, growth: &Growth, second: u64) -> Vec<FillingPrefix> {
    // Between two scans, steady clients seem to grow. So only the scan itself gives a reason for a warning.
    let Some(scanned) = Growth::new(&growth.record) else {
        return Vec::new();
    };
    let refused = refused_directories(quota, growth);
    let growing = growing_directories(quota, &scanned, &refused);

    let seconds = second.saturating_sub(growth.baseline.second).max(1);
    let describe = |directory: &Directory<'_>| describe(quota, growth, *directory, seconds);
    let mut filling: Vec<FillingPrefix> = refused.iter().chain(&growing).map(describe).collect();

    // A directory and the keys directly in it have the same name.
    filling.sort_by_key(|prefix| Reverse((prefix.is_refused, prefix.is_history, prefix.bytes)));
    let mut names = BTreeSet::new();
    filling.retain(|prefix| names.insert(prefix.prefix.clone()));
    filling.truncate(PREFIXES_MAX);

    // If the store grows although no directory stands out, the warning is about all keys.
    let grown = scanned.used().saturating_sub(scanned.baseline.used);
    if filling.is_empty() && grown > quota.percent(4) {
        filling.push(FillingPrefix {
            bytes: growth.used(),
            bytes_per_hour: grown.saturating_mul(SECONDS_PER_HOUR) / seconds,
            seconds_left: (quota.left(growth.used()).saturating_mul(seconds) / grown).cast_signed(),
            ..FillingPrefix::default()
        });
    }
    filling
}

/// The directories in which more is refused than in their parent.
fn refused_directories(quota: Quota, growth: &Growth) -> BTreeSet<Directory<'_>> {
    let allowed = growth.allowance(quota);
    let is_refused = |directory: &Directory<'_>| {
        let (above, own) = (growth.sum(directory.parents()), growth.sum(directory.path()));
        let crosses_total = (above.total..own.total).contains(&allowed.total);
        let crosses_history = (above.history..own.history).contains(&allowed.history);
        crosses_total || crosses_history
    };

    growth
        .sizes
        .iter()
        .map(|(directory, _)| directory)
        .filter(is_refused)
        .collect()
}

/// The deepest directories that have grown noticeably, unless a refusal above or below them says more.
fn growing_directories<'g>(quota: Quota, scanned: &'g Growth, refused: &BTreeSet<Directory<'g>>) -> Vec<Directory<'g>> {
    let has_grown = |directory: &Directory<'_>| {
        scanned
            .along(directory.path())
            .all(|growth| growth.total > quota.percent(2))
    };
    let mut growing: Vec<_> = scanned
        .sizes
        .iter()
        .map(|(directory, _)| directory)
        .filter(has_grown)
        .collect();

    let parents: BTreeSet<_> = growing
        .iter()
        .chain(refused)
        .flat_map(|directory| directory.parents())
        .collect();
    growing.retain(|directory| {
        let is_deepest = !parents.contains(directory);
        let is_refused = directory.path().any(|above| refused.contains(&above));
        is_deepest && !is_refused
    });
    growing
}

/// `seconds` is the age of the baseline.
fn describe(quota: Quota, growth: &Growth, directory: Directory<'_>, seconds: u64) -> FillingPrefix {
    let own = growth.along(directory.path()).last().unwrap_or_default();
    let (sum, allowed) = (growth.sum(directory.path()), growth.allowance(quota));
    let refuses_updates = sum.history > allowed.history;
    let is_refused = refuses_updates || sum.total > allowed.total;

    // The gap closes from both sides, because all growth also lowers the allowance.
    let gap = if is_refused {
        0
    } else {
        (FACTOR * quota.left(growth.used())).saturating_sub(sum.total)
    };
    let closed = sum.total + FACTOR * growth.used().saturating_sub(growth.baseline.used);

    FillingPrefix {
        prefix: directory.name().into(),
        is_history: refuses_updates || own.history > own.total / 2,
        bytes: growth.sizes.get(directory).total,
        bytes_per_hour: own.total.saturating_mul(SECONDS_PER_HOUR) / seconds,
        is_refused,
        seconds_left: (gap.saturating_mul(seconds) / closed.max(1)).cast_signed(),
    }
}
