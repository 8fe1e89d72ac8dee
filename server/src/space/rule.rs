//! The rule of the quota guard. Does no I/O.
//!
//! 1. From 70 % of the quota, the leader compacts early if that frees more than is left before the last reserve.
//! 2. At 87 %, it records the size of each prefix.
//! 3. A prefix that then grows by a third of the way to the last reserve is refused.
//! 4. It stays refused until it is back at about its recorded size, or the store is below 70 %.
//! 5. From 96 %, the last reserve, all growth is refused.
//!
//! Only its own growth can get a prefix refused, so nothing is guessed about the past. Sizes leave out the history that
//! an early compaction would remove, so a steady rate of writes gives a steady size, whenever the compactions run.

use std::collections::BTreeMap;

use proto::holdfastpb::{FillingPrefix, GrowingPrefix, QuotaRecord, RecordedSize};

use super::prefix_sizes::{PrefixSizes, parents};

const LOW_SPACE_PERCENT: u64 = 70;
const RECORD_PERCENT: u64 = 87;
const RESERVE_PERCENT: u64 = 96;

/// The quota in bytes, and the amounts that follow from it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Quota(pub(super) u64);

impl Quota {
    fn percent(self, percent: u64) -> u64 {
        self.0.saturating_mul(percent) / 100
    }

    /// Below this, the store has ample room and the guard does nothing.
    pub(crate) fn low_space(self) -> u64 {
        self.percent(LOW_SPACE_PERCENT)
    }

    fn record_level(self) -> u64 {
        self.percent(RECORD_PERCENT)
    }

    pub(super) fn reserve(self) -> u64 {
        self.percent(RESERVE_PERCENT)
    }

    /// How much a prefix may grow. Three runaways fit before the last reserve.
    pub(crate) fn allowance(self) -> u64 {
        (self.reserve() - self.record_level()) / 3
    }

    /// Less growth than this is neither reported nor worth a scan.
    fn resolution(self) -> u64 {
        (self.allowance() / 3).max(1)
    }

    /// A smaller prefix is recorded only as part of its parent. That limits the record to 400 prefixes of each depth.
    fn recorded_size_min(self) -> u64 {
        (self.0 / 400).max(1)
    }
}

/// The store at one moment.
pub(crate) struct Measurement {
    pub(crate) sizes: PrefixSizes,
    pub(crate) used: u64,
    /// The Unix time.
    pub(crate) second: u64,
}

pub(crate) struct Decision {
    pub(crate) record: QuotaRecord,
    pub(crate) compacts: bool,
    /// The next scan is due when this many more bytes are in use.
    pub(crate) headroom: u64,
}

/// Computes the next record. It depends only on the stored one and the data, so any member can continue as the leader.
pub(crate) fn decide(quota: Quota, before: &QuotaRecord, now: &Measurement) -> Decision {
    let obsolete = now.sizes.total().obsolete;
    let level = now.used.saturating_sub(obsolete);
    let record = if level < quota.low_space() {
        QuotaRecord::default()
    } else {
        let mut record = before.clone();
        // History shrinks while its writers pause. They need their recorded sizes when they resume.
        let is_any_refused = record.growing.iter().any(|it| it.refused_at != 0);
        let has_crossed = (record.allowance > 0) != (level >= quota.record_level());
        if record.sizes.is_empty() || has_crossed && !is_any_refused {
            record = record_sizes(quota, level, now);
        }
        record.growing = growing_prefixes(quota, &record, now);
        record
    };
    // Then the obsolete history is as large as the space that is left before the last reserve.
    let useful = (quota.reserve().saturating_sub(level) / 2)
        .max(quota.resolution() / 2)
        .max(1);
    let compacts = obsolete >= useful;
    let until_compaction = if compacts { useful } else { useful - obsolete };
    Decision {
        headroom: until_refusal(quota, before, &record, level).min(until_compaction.max(quota.resolution() / 2)),
        record,
        compacts,
    }
}

/// About how many bytes can be written before sizes must be recorded, or a prefix must be refused.
fn until_refusal(quota: Quota, before: &QuotaRecord, record: &QuotaRecord, level: u64) -> u64 {
    if record.allowance == 0 {
        // Sizes that are recorded a little late only shorten the allowance.
        let until_record = quota.record_level().saturating_sub(level);
        return until_record.min(quota.allowance()).max(2 * quota.resolution());
    }
    // A prefix that has stopped just below its allowance must not keep the scans frequent.
    let has_stopped = |now: &GrowingPrefix| {
        before
            .growing
            .iter()
            .any(|it| it.prefix == now.prefix && it.growth >= now.growth)
    };
    let growing = record
        .growing
        .iter()
        .filter(|it| it.refused_at == 0 && !it.prefix.is_empty() && !has_stopped(it));
    let growth = growing.map(|it| it.growth).max().unwrap_or(quota.resolution());
    record.allowance.saturating_sub(growth).max(quota.resolution() / 4)
}

/// Starts to measure growth from the current sizes.
fn record_sizes(quota: Quota, level: u64, now: &Measurement) -> QuotaRecord {
    let sizes = now.sizes.0.iter();
    let large =
        sizes.filter(|(prefix, size)| prefix.is_empty() || size.live + size.history >= quota.recorded_size_min());
    let sizes = large.map(|(prefix, size)| RecordedSize {
        prefix: prefix.clone().into(),
        live: size.live,
        history: size.history,
    });
    QuotaRecord {
        sizes: sizes.collect(),
        recorded_at: now.second,
        allowance: if level >= quota.record_level() {
            (quota.reserve().saturating_sub(level) / 3).max(quota.resolution())
        } else {
            0
        },
        growing: Vec::new(),
    }
}

/// The change of a prefix's size since it was recorded.
#[derive(Clone, Copy, Default)]
struct Growth {
    live: i64,
    history: i64,
}

/// The prefixes that are growing or refused.
///
/// Growth counts for the longest prefix that has a noticeable share of it. So a runaway in one namespace is refused
/// there, and one that writes to thirty namespaces is refused in their parent. The recorded prefixes of the first two
/// levels never count for their parent: `/registry/` is not at fault when many kinds of objects grow a little.
fn growing_prefixes(quota: Quota, record: &QuotaRecord, now: &Measurement) -> Vec<GrowingPrefix> {
    let recorded: BTreeMap<&[u8], &RecordedSize> = record.sizes.iter().map(|it| (&it.prefix[..], it)).collect();
    let allowance = if record.allowance > 0 {
        record.allowance
    } else {
        quota.allowance()
    };
    let mut of_children: BTreeMap<&[u8], Growth> = BTreeMap::new();
    let mut growing = Vec::new();
    // In this order, a prefix comes before its parents.
    for (prefix, size) in now.sizes.0.iter().rev() {
        let before = recorded.get(&prefix[..]);
        let explained = of_children.remove(&prefix[..]).unwrap_or_default();
        let own = Growth {
            live: size.live.cast_signed() - before.map_or(0, |it| it.live).cast_signed() - explained.live,
            history: size.history.cast_signed() - before.map_or(0, |it| it.history).cast_signed() - explained.history,
        };
        let growth = u64::try_from(own.live + own.history).unwrap_or(0);
        let refused = record
            .growing
            .iter()
            .find(|it| it.prefix == prefix && it.refused_at != 0 && growth >= quota.resolution() / 2);
        let is_growing = growth >= quota.resolution() || refused.is_some();
        if is_growing || before.is_some() && parents(prefix).count() <= 2 {
            // The empty prefix keeps all growth that is not reported under another one.
            for parent in parents(prefix).skip(usize::from(!is_growing)) {
                let explained = of_children.entry(parent).or_default();
                explained.live += own.live;
                explained.history += own.history;
            }
        }
        if !is_growing {
            continue;
        }
        // Deleting keys turns them into history. That must not make the refusal stricter.
        let key_growth = u64::try_from(own.live)
            .unwrap_or(0)
            .max(refused.map_or(0, |it| it.key_growth));
        let exceeds = record.allowance > 0 && growth >= allowance && !prefix.is_empty();
        growing.push(GrowingPrefix {
            prefix: prefix.clone().into(),
            size: size.live + size.history,
            growth,
            key_growth,
            is_history: growth.saturating_sub(key_growth) >= growth.min(allowance) / 2,
            refused_at: refused.map_or(if exceeds { now.second } else { 0 }, |it| it.refused_at),
        });
    }
    growing.reverse();
    growing
}

/// What a member with `used` bytes in use reports at the Unix time `second`. The empty prefix stands for all keys.
pub(crate) fn report(quota: Quota, record: &QuotaRecord, used: u64, second: u64) -> Vec<FillingPrefix> {
    if used < quota.low_space() {
        return Vec::new();
    }
    let describe = |it: &GrowingPrefix| {
        let is_refused = it.refused_at != 0;
        let until = if is_refused { it.refused_at } else { second };
        let seconds = until.saturating_sub(record.recorded_at).max(1);
        let bytes_left = match record.allowance {
            _ if is_refused => 0,
            _ if it.prefix.is_empty() => quota.reserve().saturating_sub(used),
            0 => quota.record_level().saturating_sub(used) + quota.allowance(),
            allowance => allowance.saturating_sub(it.growth),
        };
        FillingPrefix {
            prefix: it.prefix.clone(),
            is_history: it.is_history && !it.prefix.is_empty(),
            bytes: it.size,
            bytes_per_hour: it.growth.saturating_mul(3600) / seconds,
            is_refused,
            seconds_left: (bytes_left.saturating_mul(seconds) / it.growth.max(1)).cast_signed(),
        }
    };
    let mut filling: Vec<FillingPrefix> = record.growing.iter().map(describe).collect();
    if used >= quota.reserve() {
        // A forecast would be wrong, because all growth is refused already.
        filling.retain(|it| it.is_refused);
        let all = FillingPrefix {
            bytes: used,
            is_refused: true,
            ..FillingPrefix::default()
        };
        filling.insert(0, all);
    }
    filling
}
