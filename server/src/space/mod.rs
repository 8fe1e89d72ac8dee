//! The quota guard and prefix budgets: they refuse some writes, so that the alarm NOSPACE need not refuse all.
//!
//! [`rule`] decides which puts the guard refuses. A member checks its clients' writes before it proposes them, so
//! members that run etcd apply the same writes, and writes that are in flight can exceed a limit.

mod budgets;
mod directories;
mod essential_keys;
pub(crate) mod load_log;
#[cfg(test)]
mod model_tests;
mod put_effect;
pub(crate) mod reclaim;
mod report;
pub(crate) mod rule;
pub(crate) mod scan;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use arc_swap::{ArcSwap, Guard};
use mvcc::{MvccError, View};
use proto::etcdserverpb::PutRequest;
use proto::holdfastpb::{FillingPrefix, QuotaRecord};
use tokio::sync::{Notify, watch};

pub(crate) use self::budgets::Budgets;
pub(crate) use self::essential_keys::last_kubernetes_compaction;
use self::put_effect::PutEffect;
use self::reclaim::Reclaim;
use self::rule::{Growth, Quota};
use crate::config::PrefixBudget;

/// From this percentage of the quota, even a few free pages of the file are reclaimed.
const FILE_NEAR_QUOTA_PERCENT: u64 = 93;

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
    tracking: RwLock<Tracking>,
    /// Wakes the leader's task when [`SpaceGuard::is_scan_due`].
    pub(crate) scan_request: Notify,
    /// The space that this process last reclaimed.
    pub(crate) last_reclaim: watch::Sender<Option<Reclaim>>,
}

#[derive(Default)]
struct Tracking {
    record: Arc<QuotaRecord>,
    /// `None` if the record is empty or has expired.
    growth: Option<Growth>,
}

impl Tracking {
    /// The growth, unless the leader has measured it for another quota.
    fn growth_for(&self, quota: Quota) -> Option<&Growth> {
        self.growth.as_ref().filter(|growth| growth.record.quota == quota.0)
    }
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
            tracking: RwLock::default(),
            scan_request: Notify::new(),
            last_reclaim: watch::Sender::new(None),
        }
    }

    /// The configured quota; `None` for no limit.
    pub(crate) fn quota(&self) -> Option<u64> {
        let bytes = self.quota.load(Ordering::Relaxed);
        (bytes > 0).then_some(bytes)
    }

    /// The database size at which NOSPACE is raised: the quota, with its reserve if the guard is on.
    pub(crate) fn hard_limit(&self) -> Option<u64> {
        match self.guarded_quota() {
            Some(quota) => Some(quota.0 + quota.reserve()),
            None => self.quota(),
        }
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

    fn tracking(&self) -> RwLockReadGuard<'_, Tracking> {
        self.tracking.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Brings the growth up to date. Only `apply_thread` calls this, before it responds to a write.
    pub(crate) fn observe(&self, view: &View, record: &Arc<QuotaRecord>) -> Result<(), MvccError> {
        if self.guarded_quota().is_none() {
            return Ok(());
        }

        let mut tracking = self.tracking.write().unwrap_or_else(PoisonError::into_inner);
        let is_new_record = !Arc::ptr_eq(&tracking.record, record);
        if is_new_record {
            *tracking = Tracking {
                record: record.clone(),
                growth: Growth::new(record),
            };
        }
        if let Some(growth) = &mut tracking.growth {
            growth.count_writes(view)?;
        }

        // `is_scan_due` takes the lock again.
        drop(tracking);
        if self.is_scan_due(view) {
            self.scan_request.notify_one();
        }
        Ok(())
    }

    /// Whether the record is missing or outdated.
    pub(crate) fn is_scan_due(&self, view: &View) -> bool {
        let Some(quota) = self.guarded_quota() else {
            return false;
        };
        match self.tracking().growth_for(quota) {
            Some(growth) => growth.is_scan_due(quota, view),
            None => used_bytes(view) >= quota.low_space(),
        }
    }

    /// Stops using `record`, because no leader renews it. Returns whether it was in use.
    pub(crate) fn expire(&self, record: &Arc<QuotaRecord>) -> bool {
        let mut tracking = self.tracking.write().unwrap_or_else(PoisonError::into_inner);
        let was_replaced = !Arc::ptr_eq(&tracking.record, record);
        if was_replaced {
            return false;
        }

        // The record itself stays, or `observe` would take it for a new one.
        tracking.growth.take().is_some()
    }

    /// The prefixes that fill the store at the Unix time `second`, the refused ones first.
    pub(crate) fn report(&self, view: &View, second: u64) -> Vec<FillingPrefix> {
        let report = |quota| report::report(quota, used_bytes(view), self.tracking().growth_for(quota), second);
        self.guarded_quota().map(report).unwrap_or_default()
    }

    /// Whether [`SpaceGuard::check`] could refuse anything. Every write calls this.
    pub(crate) fn has_limits(&self, view: &View) -> bool {
        let is_in_reserve = self.guarded_quota().is_some_and(|quota| used_bytes(view) >= quota.0);
        is_in_reserve || self.has_budgets.load(Ordering::Relaxed)
    }

    /// Whether a file of this size must shrink soon. The alarm counts free pages too.
    pub(crate) fn is_file_near_quota(&self, size: u64) -> bool {
        self.guarded_quota()
            .is_some_and(|quota| size >= quota.percent(FILE_NEAR_QUOTA_PERCENT))
    }

    /// How much of the file may be free pages without counting against the limit. Free pages may be too scattered
    /// for large values, or held by a backup. They would then raise the alarm before the guard acts.
    pub(crate) fn tolerated_free_bytes(&self) -> u64 {
        self.guarded_quota().map_or(0, |quota| quota.0 / 10)
    }

    /// Decides about puts that may be applied together.
    pub(crate) fn check(&self, view: &View, puts: &[&PutRequest]) -> Result<Option<Refusal>, MvccError> {
        let effects = puts
            .iter()
            .map(|put| PutEffect::of(view, put))
            .collect::<Result<Vec<_>, _>>()?;

        // Budgets apply however empty the store is, and also if the quota guard is off.
        if let Some(refusal) = self.budgets().check(&effects) {
            return Ok(Some(refusal));
        }

        let Some(quota) = self.guarded_quota() else {
            return Ok(None);
        };
        let (used, tracking) = (used_bytes(view), self.tracking());
        let is_refused = effects
            .iter()
            .any(|put| rule::refuses(quota, used, tracking.growth_for(quota), put));
        Ok(is_refused.then_some(Refusal::Quota))
    }
}
