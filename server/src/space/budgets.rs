//! The size of the current keys and values under each prefix that has a budget.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use mvcc::{MvccError, RevisionEvents, View};

use crate::config::PrefixBudget;
use crate::telemetry::usage::{ScanOptions, UsageByPrefix};

/// Only `apply_thread` updates the sizes, before it responds to a write.
pub(crate) struct Budgets(Vec<(PrefixBudget, AtomicU64)>);

impl Budgets {
    pub(super) fn new(budgets: &[PrefixBudget]) -> Budgets {
        Budgets(
            budgets
                .iter()
                .map(|budget| (budget.clone(), AtomicU64::new(0)))
                .collect(),
        )
    }

    /// Each budget with the bytes that are in use.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&PrefixBudget, u64)> {
        self.0
            .iter()
            .map(|(budget, used)| (budget, used.load(Ordering::Relaxed)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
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
            used.store(under.map(|(_, usage)| usage.bytes).sum(), Ordering::Relaxed);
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
                    bytes += (key.len() + event.pair.value().len()) as u64;
                }
                bytes = bytes.saturating_sub(before.current_record(key)?.map_or(0, |it| it.bytes));
            }
            used.store(bytes, Ordering::Relaxed);
        }
        Ok(())
    }
}
