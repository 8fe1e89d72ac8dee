//! The quota guard and prefix budgets: they refuse some writes, so that the alarm NOSPACE need not refuse all.
//!
//! [`rule`] decides which prefixes the guard refuses. A member checks its clients' writes before it proposes them, so
//! members that run etcd apply the same writes, and writes that are in flight can exceed a limit.

mod budgets;
mod essential_keys;
#[cfg(test)]
mod model_tests;
pub(crate) mod prefix_sizes;
pub(crate) mod rule;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use mvcc::{MvccError, View};
use proto::etcdserverpb::PutRequest;
use proto::holdfastpb::QuotaRecord;
use tokio::sync::Notify;

pub(crate) use self::budgets::Budgets;
pub(crate) use self::essential_keys::last_kubernetes_compaction;
use self::rule::Quota;
use crate::config::PrefixBudget;

/// An update that adds no more than this does not count as growth: counters and timestamps vary in length.
const SMALL_GROWTH_BYTES: u64 = 256;
/// Such updates may take a prefix to this percentage of its budget.
const BUDGET_OVERRUN_PERCENT: u64 = 110;

/// Why a write is refused.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Quota,
    Budget { budget: PrefixBudget, added: u64 },
}

pub(crate) struct SpaceGuard {
    /// 0 for no limit.
    quota: AtomicU64,
    /// 0 if the quota guard is off.
    guarded_quota: AtomicU64,
    budgets: ArcSwap<Budgets>,
    /// Saves writes the load of `budgets` if there are none.
    has_budgets: AtomicBool,
    notify_at: AtomicU64,
    has_grown: Notify,
    /// Makes the quota guard forget its refusals, if this member is the leader.
    pub(crate) reset_request: Notify,
}

/// The bytes that the thresholds refer to. Free pages are left out, because writes reuse them.
pub(crate) fn used_bytes(view: &View) -> u64 {
    view.committed().size_in_use() + view.uncommitted_bytes()
}

impl SpaceGuard {
    /// Creates a guard without a quota.
    pub(crate) fn new(budgets: &[PrefixBudget]) -> SpaceGuard {
        SpaceGuard {
            quota: AtomicU64::new(0),
            guarded_quota: AtomicU64::new(0),
            budgets: ArcSwap::from_pointee(Budgets::new(budgets)),
            has_budgets: AtomicBool::new(!budgets.is_empty()),
            notify_at: AtomicU64::new(u64::MAX),
            has_grown: Notify::new(),
            reset_request: Notify::new(),
        }
    }

    /// The database size at which NOSPACE is raised; `None` for no limit.
    pub(crate) fn quota(&self) -> Option<u64> {
        Some(self.quota.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// The quota, if the quota guard is on.
    pub(crate) fn guarded_quota(&self) -> Option<Quota> {
        let bytes = self.guarded_quota.load(Ordering::Relaxed);
        (bytes > 0).then_some(Quota(bytes))
    }

    pub(crate) fn set_quota(&self, quota: Option<u64>, guarded_quota: Option<u64>) {
        self.quota.store(quota.unwrap_or(0), Ordering::Relaxed);
        self.guarded_quota.store(guarded_quota.unwrap_or(0), Ordering::Relaxed);
    }

    pub(crate) fn budgets(&self) -> Guard<Arc<Budgets>> {
        self.budgets.load()
    }

    /// Only `apply_thread` may call this, so that the new budgets miss no write.
    pub(crate) fn set_budgets(&self, budgets: Budgets) {
        self.has_budgets.store(!budgets.is_empty(), Ordering::Relaxed);
        self.budgets.store(Arc::new(budgets));
    }

    /// Waits until a write finds `bytes` in use. There is only one waiter.
    pub(crate) async fn wait_for_use(&self, bytes: u64) {
        self.notify_at.store(bytes, Ordering::Relaxed);
        self.has_grown.notified().await;
    }

    /// Notifies the caller of [`SpaceGuard::wait_for_use`]. Called after each batch of writes.
    pub(crate) fn observe(&self, view: &View) {
        if used_bytes(view) >= self.notify_at.load(Ordering::Relaxed) {
            self.notify_at.store(u64::MAX, Ordering::Relaxed);
            self.has_grown.notify_one();
        }
    }

    /// Whether [`SpaceGuard::check`] could refuse anything. Every write calls this.
    pub(crate) fn has_limits(&self, view: &View) -> bool {
        self.guarded_quota()
            .is_some_and(|quota| used_bytes(view) >= quota.low_space())
            || self.has_budgets.load(Ordering::Relaxed)
    }

    /// Whether a file of this size must shrink soon. The alarm counts free pages too.
    pub(crate) fn is_file_near_quota(&self, size: u64) -> bool {
        self.guarded_quota()
            .is_some_and(|quota| size >= quota.reserve() - quota.allowance())
    }

    /// How much of the file may be free pages without counting against the quota. A compaction copies the pages that it
    /// changes, so the file grows by some percent for a moment. That would raise the alarm before the last reserve.
    pub(crate) fn tolerated_free_bytes(&self) -> u64 {
        self.guarded_quota().map_or(0, |quota| quota.0 / 10)
    }

    /// Decides about puts that may be applied together.
    pub(crate) fn check(
        &self,
        view: &View,
        record: &QuotaRecord,
        puts: &[&PutRequest],
    ) -> Result<Option<Refusal>, MvccError> {
        let mut effects = Vec::new();
        for put in puts {
            effects.push(PutEffect::of(view, put)?);
        }
        let counts = |put: &&PutEffect<'_>| !essential_keys::is_essential(view, put.key, put.bytes);
        let (all, used) = (|| effects.iter().filter(counts), used_bytes(view));
        for (budget, in_use) in self.budgets().iter() {
            let counted = || all().filter(|put| put.key.starts_with(budget.prefix.as_bytes()) && !put.is_mark);
            let added: u64 = counted().map(|put| put.added).sum();
            let limit = if counted().all(|put| put.is_small) {
                budget.bytes.saturating_mul(BUDGET_OVERRUN_PERCENT) / 100
            } else {
                budget.bytes
            };
            if added > 0 && in_use + added > limit {
                return Ok(Some(Refusal::Budget {
                    budget: budget.clone(),
                    added,
                }));
            }
        }
        // The record is outdated if the leader has no quota guard.
        let Some(quota) = self.guarded_quota().filter(|quota| used >= quota.low_space()) else {
            return Ok(None);
        };
        let is_in_reserve = used >= quota.reserve();
        let is_refused = |put: &PutEffect<'_>| {
            let refused = record.growing.iter().filter(|it| it.refused_at != 0);
            let mut refused = refused.filter(|it| prefix_sizes::is_under(put.key, &it.prefix));
            if put.is_small {
                (is_in_reserve || !put.is_mark) && refused.any(|it| it.is_history)
            } else {
                is_in_reserve || refused.next().is_some()
            }
        };
        Ok(all().any(is_refused).then_some(Refusal::Quota))
    }
}

/// What a put does to the current keys and values.
struct PutEffect<'p> {
    key: &'p [u8],
    /// The size of the key and its new value.
    bytes: u64,
    added: u64,
    /// Whether the key exists, and grows by [`SMALL_GROWTH_BYTES`] at most.
    is_small: bool,
    /// Whether it is a small addition to a key that has not changed since the last compaction. That is how Kubernetes
    /// marks an object for deletion, and no client can do it often.
    is_mark: bool,
}

impl<'p> PutEffect<'p> {
    fn of(view: &View, put: &'p PutRequest) -> Result<PutEffect<'p>, MvccError> {
        let before = view.current_record(&put.key)?;
        let bytes = (put.key.len() + put.value.len()) as u64;
        let added = bytes.saturating_sub(before.map_or(0, |it| it.bytes));
        let is_small = before.is_some() && added <= SMALL_GROWTH_BYTES;
        Ok(PutEffect {
            key: &put.key,
            bytes,
            added,
            is_small,
            is_mark: is_small && added > 0 && before.map(|it| it.revision) <= view.compact_revision(),
        })
    }
}
