//! The size of the current keys and values under each prefix that has a budget.

use std::collections::HashSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use mvcc::{MvccError, RevisionEvents, View};

use super::Refusal;
use super::put_effect::PutEffect;
use crate::config::PrefixBudget;
use crate::telemetry::usage::{ScanOptions, UsageByPrefix};

/// A budget with less room than this, and less than a hundredth of its size, is full even before it refuses a write.
const ROOM_BYTES_MIN: u64 = 4096;
/// Small updates may take a prefix to this percentage of its budget.
const OVERRUN_PERCENT: u64 = 110;
/// Essential keys and marks for deletion may add this much more.
const EXEMPT_BYTES_MAX: u64 = 4 << 20;

/// Only `apply_thread` updates the sizes, before it responds to a write. While a reload measures a new prefix, its
/// size is only the change since the measured view, and can be negative.
pub(crate) struct Budgets(Vec<(PrefixBudget, Usage)>);

#[derive(Default)]
struct Usage {
    bytes: AtomicI64,
    /// What the last refused write would have added; 0 once such a write fits.
    refused_bytes: AtomicU64,
    /// The size at the first write. A budget may be set far below it, and the exemptions must work then too.
    initial_bytes: OnceLock<u64>,
}

impl Usage {
    fn bytes(&self) -> u64 {
        u64::try_from(self.bytes.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// The size that this put may take the prefix to.
    fn limit(&self, budget: &PrefixBudget, put: &PutEffect<'_>) -> u64 {
        let with_overrun = |bytes: u64| bytes.saturating_mul(OVERRUN_PERCENT) / 100;
        let initial_bytes = *self.initial_bytes.get_or_init(|| self.bytes());

        if put.is_essential || put.is_deletion_mark {
            with_overrun(budget.bytes.max(initial_bytes)) + EXEMPT_BYTES_MAX
        } else if put.is_small {
            with_overrun(budget.bytes)
        } else {
            budget.bytes
        }
    }

    fn is_full(&self, budget: &PrefixBudget) -> bool {
        let room_min = ROOM_BYTES_MIN.min(budget.bytes / 100);
        let room_needed = self.refused_bytes.load(Ordering::Relaxed).max(room_min);
        self.bytes() + room_needed > budget.bytes
    }
}

impl Budgets {
    pub(crate) fn new(budgets: &[PrefixBudget]) -> Budgets {
        Budgets(
            budgets
                .iter()
                .map(|budget| (budget.clone(), Usage::default()))
                .collect(),
        )
    }

    /// Each budget with the bytes that are in use.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&PrefixBudget, u64)> {
        self.0.iter().map(|(budget, used)| (budget, used.bytes()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decides about puts that may be applied together.
    pub(super) fn check(&self, puts: &[PutEffect<'_>]) -> Option<Refusal> {
        self.0.iter().find_map(|(budget, used)| {
            let growing = || {
                puts.iter()
                    .filter(|put| put.added > 0 && put.key.starts_with(budget.prefix.as_bytes()))
            };

            // The puts are accepted or refused together, so the strictest limit among them applies.
            let limit = growing().map(|put| used.limit(budget, put)).min()?;
            let added: u64 = growing().map(|put| put.added).sum();
            (used.bytes() + added > limit).then(|| Refusal::Budget {
                budget: budget.clone(),
                added,
            })
        })
    }

    fn usage_of(&self, prefix: &str) -> Option<&Usage> {
        let (_, used) = self.0.iter().find(|(budget, _)| budget.prefix == prefix)?;
        Some(used)
    }

    /// Whether the budget refuses writes. Its usage alone does not show that, because it stays below the budget by up
    /// to the size of a write.
    pub(crate) fn is_full(&self, budget: &PrefixBudget) -> bool {
        self.usage_of(&budget.prefix).is_some_and(|used| used.is_full(budget))
    }

    /// Records that the budget has refused a write of `added` bytes. A write that is larger than all keys of the prefix
    /// together is itself the cause, so it does not make the budget count as full.
    pub(crate) fn record_refusal(&self, budget: &PrefixBudget, added: u64) {
        if let Some(used) = self.usage_of(&budget.prefix)
            && added <= used.bytes()
        {
            used.refused_bytes.store(added, Ordering::Relaxed);
        }
    }

    /// Those of `budgets` whose prefix is not counted here, with sizes of zero.
    pub(crate) fn missing(&self, budgets: &[PrefixBudget]) -> Budgets {
        let mut missing = Budgets::new(budgets);
        missing.0.retain(|(budget, _)| self.usage_of(&budget.prefix).is_none());
        missing
    }

    /// Adds the sizes that `other` has for the same prefixes.
    pub(crate) fn plus_sizes_of(mut self, other: &Budgets) -> Budgets {
        for (budget, used) in &mut self.0 {
            if let Some(other) = other.usage_of(&budget.prefix) {
                *used.bytes.get_mut() += other.bytes.load(Ordering::Relaxed);
                *used.refused_bytes.get_mut() += other.refused_bytes.load(Ordering::Relaxed);
            }
        }
        self
    }

    /// Reads the whole store, if there is a budget.
    pub(crate) fn measure(&self, view: &View) -> Result<(), MvccError> {
        if self.is_empty() {
            return Ok(());
        }

        // The scan counts each key once, under the longest prefix that has a budget.
        let longest_match = |key: &[u8]| {
            let prefixes = self.0.iter().map(|(budget, _)| budget.prefix.as_bytes());
            prefixes.filter(|prefix| key.starts_with(prefix)).map(<[u8]>::len).max()
        };
        let options = ScanOptions::default();
        let usage = UsageByPrefix::scan(view, &options, |key| &key[..longest_match(key).unwrap_or(0)], drop)?;

        // Budgets can be nested, so each one also includes the longer prefixes below it.
        for (budget, used) in &self.0 {
            let bytes: i64 = usage
                .iter()
                .filter(|(prefix, _)| prefix.starts_with(budget.prefix.as_bytes()))
                .map(|(_, usage)| usage.bytes.cast_signed())
                .sum();
            used.bytes.store(bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Accounts for `changes`, which follow the state `before`.
    pub(crate) fn update(&self, before: &View, changes: &[RevisionEvents]) -> Result<(), MvccError> {
        for (budget, used) in &self.0 {
            let mut bytes = used.bytes.load(Ordering::Relaxed);
            let mut seen = HashSet::new();

            // Only the last change of each key counts.
            for event in changes.iter().flat_map(|changed| &changed.events).rev() {
                let key = event.pair.key();
                let is_last_change_under_prefix = key.starts_with(budget.prefix.as_bytes()) && seen.insert(key);
                if !is_last_change_under_prefix {
                    continue;
                }

                if event.kind == mvcc::EventKind::Put {
                    bytes += (key.len() + event.pair.value().len()) as i64;
                }
                bytes -= before
                    .current_record(key)?
                    .map_or(0, |record| record.bytes.cast_signed());
            }
            used.bytes.store(bytes, Ordering::Relaxed);

            // A refusal is forgotten once the refused write would fit.
            if !used.is_full(budget) {
                used.refused_bytes.store(0, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}
