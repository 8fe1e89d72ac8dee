//! The quota guard and prefix budgets: they refuse some writes, so that the alarm NOSPACE need not refuse all.
//!
//! Each member decides for its own clients before it proposes. So the log has only etcd's requests, and writes that are
//! in flight can exceed a limit.

mod budgets;
pub(crate) mod growth;
pub(crate) mod usage_tree;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use mvcc::{MvccError, View};
use proto::etcdserverpb::PutRequest;
use tokio::sync::Notify;

use self::budgets::Budgets;
use crate::config::PrefixBudget;

// The stages, in percent of the quota.
/// The member begins to measure which prefixes grow.
pub(crate) const MEASURE_PERCENT: u64 = 70;
/// The leader compacts early.
pub(crate) const COMPACT_PERCENT: u64 = 80;
/// The filling prefixes may not grow. The rest of the quota is the reserve for all others.
pub(crate) const KEYS_PERCENT: u64 = 90;
/// The prefixes with much history may not be written.
const HISTORY_PERCENT: u64 = 93;
/// No prefix may grow.
const ALL_PERCENT: u64 = 96;

/// An update that adds no more than this does not count as growth. Kubernetes must add a timestamp to many objects
/// before it can delete them.
const SMALL_GROWTH_BYTES: u64 = 256;
/// Such updates may take a prefix to this percentage of its budget.
const BUDGET_OVERRUN_PERCENT: u64 = 110;
/// kube-apiserver puts this key before each compaction.
pub(crate) const KUBERNETES_COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// How a prefix fills the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// With more or larger keys.
    Keys,
    /// With past versions.
    History,
}

#[derive(Debug, Clone)]
pub(crate) struct FillingPrefix {
    pub(crate) prefix: Vec<u8>,
    pub(crate) cause: Cause,
    /// Its size, with past versions.
    pub(crate) bytes: u64,
    /// 0 if unknown.
    pub(crate) bytes_per_second: f64,
}

/// Why a write is refused.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal<'g> {
    Quota,
    Budget(&'g PrefixBudget),
}

#[derive(Default)]
pub(crate) struct SpaceGuard {
    /// `None` if the quota guard is off.
    pub(crate) quota: Option<u64>,
    pub(crate) budgets: Budgets,
    pub(crate) filling: ArcSwap<Vec<FillingPrefix>>,
    /// A write that finds this many bytes in use notifies `has_grown`, once.
    pub(crate) notify_at: AtomicU64,
    pub(crate) has_grown: Notify,
}

pub(crate) fn percent(bytes: u64, percent: u64) -> u64 {
    bytes.saturating_mul(percent) / 100
}

/// The bytes that the stages refer to. Free pages are left out, because writes reuse them.
pub(crate) fn used_bytes(view: &View) -> u64 {
    view.committed().size_in_use() + view.uncommitted_bytes()
}

impl FillingPrefix {
    fn limit(&self, quota: u64) -> u64 {
        match self.cause {
            Cause::Keys => percent(quota, KEYS_PERCENT),
            Cause::History => percent(quota, HISTORY_PERCENT),
        }
    }

    pub(crate) fn is_refused(&self, used: u64, quota: u64) -> bool {
        used >= self.limit(quota)
    }

    /// The time until its writes are refused; `None` if its growth is unknown.
    pub(crate) fn time_left(&self, used: u64, quota: u64) -> Option<Duration> {
        if self.is_refused(used, quota) {
            return Some(Duration::ZERO);
        }
        Duration::try_from_secs_f64((self.limit(quota) - used) as f64 / self.bytes_per_second).ok()
    }
}

impl SpaceGuard {
    pub(crate) fn new(quota: Option<u64>, budgets: &[PrefixBudget]) -> SpaceGuard {
        SpaceGuard {
            quota,
            budgets: Budgets::new(budgets),
            ..SpaceGuard::default()
        }
    }

    /// Whether [`SpaceGuard::check`] could refuse anything. Every write calls this.
    pub(crate) fn has_limits(&self, view: &View) -> bool {
        let is_near = self.quota.is_some_and(|quota| {
            let used = used_bytes(view);
            if used >= self.notify_at.load(Ordering::Relaxed) {
                self.notify_at.store(u64::MAX, Ordering::Relaxed);
                self.has_grown.notify_one();
            }
            used >= percent(quota, KEYS_PERCENT)
        });
        is_near || !self.budgets.is_empty()
    }

    /// Whether a file of this size must shrink soon. The alarm counts free pages too.
    pub(crate) fn is_file_near_quota(&self, size: u64) -> bool {
        self.quota.is_some_and(|quota| size >= percent(quota, HISTORY_PERCENT))
    }

    /// The filling prefixes. Once no prefix may grow, the empty prefix is one of them.
    pub(crate) fn filling_prefixes(&self, used: u64) -> Vec<FillingPrefix> {
        let mut filling = self.filling.load().to_vec();
        if self.quota.is_some_and(|quota| used >= percent(quota, ALL_PERCENT)) {
            filling.retain(|it| !(it.prefix.is_empty() && it.cause == Cause::Keys));
            filling.push(FillingPrefix {
                prefix: Vec::new(),
                cause: Cause::Keys,
                bytes: used,
                bytes_per_second: 0.0,
            });
        }
        filling
    }

    /// Decides about puts that may be applied together.
    pub(crate) fn check(&self, view: &View, puts: &[&PutRequest]) -> Result<Option<Refusal<'_>>, MvccError> {
        let under = |prefix: &[u8]| growth_under(view, puts, prefix);
        for (budget, used) in self.budgets.iter() {
            let growth = under(budget.prefix.as_bytes())?;
            let limit = if growth.is_small {
                percent(budget.bytes, BUDGET_OVERRUN_PERCENT)
            } else {
                budget.bytes
            };
            if growth.bytes > 0 && used + growth.bytes > limit {
                return Ok(Some(Refusal::Budget(budget)));
            }
        }
        let (Some(quota), used) = (self.quota, used_bytes(view)) else {
            return Ok(None);
        };
        for filling in self
            .filling_prefixes(used)
            .iter()
            .filter(|it| it.is_refused(used, quota))
        {
            let growth = under(&filling.prefix)?;
            if !growth.is_small || growth.has_puts && filling.cause == Cause::History {
                return Ok(Some(Refusal::Quota));
            }
        }
        Ok(None)
    }
}

struct Growth {
    has_puts: bool,
    /// By how much the current keys and values grow.
    bytes: u64,
    /// Whether no put creates a key, or adds more than [`SMALL_GROWTH_BYTES`].
    is_small: bool,
}

fn growth_under(view: &View, puts: &[&PutRequest], prefix: &[u8]) -> Result<Growth, MvccError> {
    let mut growth = Growth {
        has_puts: false,
        bytes: 0,
        is_small: true,
    };
    for put in puts.iter().filter(|put| put.key.starts_with(prefix)) {
        let after = (put.key.len() + put.value.len()) as u64;
        if put.key == KUBERNETES_COMPACTION_KEY && after <= SMALL_GROWTH_BYTES {
            continue;
        }
        let before = view.pair_bytes(&put.key)?;
        let added = after.saturating_sub(before.unwrap_or(0));
        growth.has_puts = true;
        growth.bytes += added;
        growth.is_small &= before.is_some() && added <= SMALL_GROWTH_BYTES;
    }
    Ok(growth)
}
