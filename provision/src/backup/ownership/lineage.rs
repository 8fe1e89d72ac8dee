//! The incarnations that a store has gone through, and the times that they can restore together.

use crate::backup::stored::{BaseBackup, Incarnation, RestorePlan, TimeRange, UnixTime, Unrestorable, numbers};
use crate::config::StoragePrefix;

/// A sequence of incarnations in which each replaced the previous one.
#[derive(Debug, Default)]
pub(crate) struct Lineage {
    /// The incarnations, oldest first.
    pub(crate) incarnations: Vec<Incarnation>,
}

impl Lineage {
    /// `started_at` is the start of the host's current incarnation, which may have no files yet.
    pub(crate) fn new(
        mut incarnations: Vec<Incarnation>,
        current: Option<StoragePrefix>,
        started_at: Option<UnixTime>,
    ) -> Lineage {
        let is_current = |incarnation: &Incarnation| Some(incarnation.id) == current;
        let all = incarnations.clone();
        incarnations.retain(|incarnation| is_current(incarnation) || !incarnation.is_overruled(&all));
        incarnations.sort_by_key(|incarnation| (is_current(incarnation), incarnation.start()));

        // Each incarnation ends where the next one starts.
        let mut next = started_at.filter(|_| current.is_none());
        for incarnation in incarnations.iter_mut().rev() {
            incarnation.replaced_at = next;
            next = incarnation.known_start().or(next);
        }
        Lineage { incarnations }
    }

    pub(crate) fn get(&self, id: StoragePrefix) -> Option<&Incarnation> {
        self.incarnations.iter().find(|incarnation| incarnation.id == id)
    }

    /// Keeps only the backups for which `keep` returns true.
    pub(crate) fn retain_bases(&mut self, keep: impl Fn(&BaseBackup) -> bool) {
        for incarnation in &mut self.incarnations {
            incarnation.bases.retain(&keep);
        }
    }

    /// Whether any backup contains data, as opposed to an empty store.
    pub(crate) fn has_data(&self) -> bool {
        self.incarnations
            .iter()
            .flat_map(|incarnation| &incarnation.bases)
            .any(|base| !base.meta.is_empty())
    }

    /// The restorable times, in ascending order.
    pub(crate) fn spans(&self) -> Vec<TimeRange> {
        numbers::merge(self.incarnations.iter().flat_map(Incarnation::spans))
    }

    /// The plan that restores the state at `time`. Every time within [`Lineage::spans`] has a plan.
    pub(crate) fn restore_plan(&self, time: UnixTime) -> Option<RestorePlan<'_>> {
        self.incarnations
            .iter()
            .rev()
            .find_map(|incarnation| incarnation.restore_plan(time))
    }

    /// The plan that restores the newest data.
    pub(crate) fn plan_to_end(&self) -> Result<RestorePlan<'_>, Unrestorable> {
        let last = self
            .incarnations
            .iter()
            .rfind(|incarnation| incarnation.newest_backup().is_some());
        last.ok_or(Unrestorable::NoBackup)?.plan_to_end()
    }

    pub(crate) fn newest_backup(&self) -> Option<&BaseBackup> {
        self.incarnations.iter().rev().find_map(Incarnation::newest_backup)
    }
}
