//! The size of the current keys and values under each prefix that has a budget.

use std::collections::HashSet;
use std::sync::atomic::{AtomicI64, Ordering};

use mvcc::{MvccError, RevisionEvents, View};

use crate::config::PrefixBudget;
use crate::telemetry::usage::{ScanOptions, UsageByPrefix};

/// Only `apply_thread` updates the sizes, before it responds to a write. While a reload measures a new prefix, its
/// size is only the change since the measured view, and can be negative.
pub(crate) struct Budgets(Vec<(PrefixBudget, AtomicI64)>);

impl Budgets {
    pub(crate) fn new(budgets: &[PrefixBudget]) -> Budgets {
        Budgets(
            budgets
                .iter()
                .map(|budget| (budget.clone(), AtomicI64::new(0)))
                .collect(),
        )
    }

    /// Each budget with the bytes that are in use.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&PrefixBudget, u64)> {
        self.0
            .iter()
            .map(|(budget, used)| (budget, u64::try_from(used.load(Ordering::Relaxed)).unwrap_or(0)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn size_of(&self, prefix: &str) -> Option<i64> {
        let (_, used) = self.0.iter().find(|(budget, _)| budget.prefix == prefix)?;
        Some(used.load(Ordering::Relaxed))
    }

    /// Those of `budgets` whose prefix is not counted here, with sizes of zero.
    pub(crate) fn missing(&self, budgets: &[PrefixBudget]) -> Budgets {
        let mut missing = Budgets::new(budgets);
        missing.0.retain(|(budget, _)| self.size_of(&budget.prefix).is_none());
        missing
    }

    /// Adds the sizes that `other` has for the same prefixes.
    pub(crate) fn plus_sizes_of(mut self, other: &Budgets) -> Budgets {
        for (budget, used) in &mut self.0 {
            *used.get_mut() += other.size_of(&budget.prefix).unwrap_or(0);
        }
        self
    }

    /// Reads the whole store, if there is a budget.
    pub(crate) fn measure(&self, view: &View) -> Result<(), MvccError> {
        if self.is_empty() {
            return Ok(());
        }
        let longest_match = |key: &[u8]| {
            let prefixes = self.0.iter().map(|(budget, _)| budget.prefix.as_bytes());
            prefixes.filter(|it| key.starts_with(it)).map(<[u8]>::len).max()
        };
        let options = ScanOptions::default();
        let usage = UsageByPrefix::scan(view, &options, |key| &key[..longest_match(key).unwrap_or(0)], drop)?;
        for (budget, used) in &self.0 {
            let under = usage
                .iter()
                .filter(|(prefix, _)| prefix.starts_with(budget.prefix.as_bytes()));
            used.store(
                under.map(|(_, usage)| usage.bytes.cast_signed()).sum(),
                Ordering::Relaxed,
            );
        }
        Ok(())
    }

    /// Accounts for `changes`, which follow the state `before`.
    pub(crate) fn update(&self, before: &View, changes: &[RevisionEvents]) -> Result<(), MvccError> {
        for (budget, used) in &self.0 {
            let mut bytes = used.load(Ordering::Relaxed);
            let mut seen = HashSet::new();
            // Only the last change of each key counts.
            for event in changes.iter().flat_map(|changed| &changed.events).rev() {
                let key = event.pair.key();
                if !key.starts_with(budget.prefix.as_bytes()) || !seen.insert(key) {
                    continue;
                }
                if event.kind == mvcc::EventKind::Put {
                    bytes += (key.len() + event.pair.value().len()) as i64;
                }
                bytes -= before.current_record(key)?.map_or(0, |it| it.bytes.cast_signed());
            }
            used.store(bytes, Ordering::Relaxed);
        }
        Ok(())
    }
}
