//! The records that a verification has found damaged. Reads then refuse also those that are missing, instead of stopping
//! the member, and no longer trust what the index has taken from records.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{Damage, DamageKind};
use crate::error::MvccError;
use crate::revision::{ChangePosition, Revision};

/// Shared by a store and all its views. It has at most one entry for each record.
#[derive(Default)]
pub(crate) struct Quarantine {
    /// Spares the reads of a healthy store the lock.
    has_records: AtomicBool,
    records: Mutex<BTreeMap<ChangePosition, DamageKind>>,
}

impl Quarantine {
    /// Fails if the record at `position` must not be served.
    #[inline]
    pub(crate) fn check(&self, position: ChangePosition) -> Result<(), MvccError> {
        match self.damage_at(position) {
            Some(_) => Err(MvccError::ChangedRecord { position }),
            None => Ok(()),
        }
    }

    #[inline]
    pub(crate) fn damage_at(&self, position: ChangePosition) -> Option<DamageKind> {
        if !self.has_records() {
            return None;
        }
        self.records().get(&position).copied()
    }

    #[inline]
    pub(crate) fn has_records(&self) -> bool {
        self.has_records.load(Ordering::Acquire)
    }

    /// Whether a record at or after `position` is damaged.
    pub(crate) fn has_records_from(&self, position: ChangePosition) -> bool {
        self.has_records() && self.records().range(position..).next().is_some()
    }

    /// Takes the result of a verification of `revisions`. A record that is right again leaves the quarantine, as after
    /// a fault in the page cache.
    pub(super) fn update(&self, revisions: &RangeInclusive<Revision>, found: &mut [Damage]) {
        let mut records = self.records();
        for damage in found.iter_mut() {
            damage.is_new = !records.contains_key(&damage.position);
        }
        records.retain(|position, _| !revisions.contains(&position.revision));
        records.extend(found.iter().map(|damage| (damage.position, damage.kind)));
        self.has_records.store(!records.is_empty(), Ordering::Release);
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<ChangePosition, DamageKind>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
