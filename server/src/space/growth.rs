//! Finds the prefixes that are filling the store, from successive scans. Does no I/O.

use std::time::Instant;

use super::usage_tree::UsageTree;
use super::{Cause, FillingPrefix, percent};

/// Growth is measured over the last one to two of these shares of the quota, however long that took. So a slow leak is
/// found as well as a fast one, and a large prefix that no longer grows is not named.
pub(crate) const WINDOW_PERCENT: u64 = 3;
/// Less growth than this names no prefix.
const GROWTH_PERCENT_MIN: u64 = 1;
/// A prefix with less history than this is not named for it.
const HISTORY_PERCENT_MIN: u64 = 10;

#[derive(Clone)]
pub(crate) struct Scan {
    pub(crate) tree: UsageTree,
    /// `None` for an estimate.
    pub(crate) at: Option<Instant>,
}

pub(crate) struct GrowthTracker {
    quota: u64,
    /// The live and the past bytes at the first scan.
    first: (u64, u64),
    baseline: Scan,
    next_baseline: Scan,
}

impl GrowthTracker {
    pub(crate) fn new(quota: u64, first: Scan) -> GrowthTracker {
        GrowthTracker {
            quota,
            first: (first.tree.live, first.tree.past),
            baseline: first.clone(),
            next_baseline: first,
        }
    }

    /// The prefixes that are filling the store. Those in `kept` stay among them, because a prefix that is being refused
    /// no longer grows.
    pub(crate) fn update(&mut self, scan: Scan, kept: &[FillingPrefix]) -> Vec<FillingPrefix> {
        let (now, before) = (&scan.tree, &self.baseline.tree);
        let growth = |now: &UsageTree, before: &UsageTree| now.live.saturating_sub(before.live);
        let mut found = Vec::new();
        let is_mostly_history = now.past.saturating_sub(self.first.1) > 2 * now.live.saturating_sub(self.first.0);
        if growth(now, before) >= percent(self.quota, GROWTH_PERCENT_MIN) && !is_mostly_history {
            for prefix in now.main_prefixes(before, growth) {
                found.push(self.describe(&scan, prefix, Cause::Keys));
            }
        }
        for prefix in now.main_prefixes(before, |now, _| now.past) {
            if now.get(&prefix).past >= percent(self.quota, HISTORY_PERCENT_MIN) {
                found.push(self.describe(&scan, prefix, Cause::History));
            }
        }
        for old in kept {
            found.retain(|new| (&new.prefix, new.cause) != (&old.prefix, old.cause));
            found.push(FillingPrefix {
                bytes_per_second: old.bytes_per_second,
                ..self.describe(&scan, old.prefix.clone(), old.cause)
            });
        }
        if now.live.abs_diff(self.next_baseline.tree.live) >= percent(self.quota, WINDOW_PERCENT) {
            self.first.0 = self.first.0.min(now.live);
            self.baseline = std::mem::replace(&mut self.next_baseline, scan);
        }
        found
    }

    fn describe(&self, scan: &Scan, prefix: Vec<u8>, cause: Cause) -> FillingPrefix {
        let bytes = |tree: &UsageTree| tree.get(&prefix).live + tree.get(&prefix).past;
        let grown = bytes(&scan.tree).saturating_sub(bytes(&self.baseline.tree));
        let elapsed = scan.at.zip(self.baseline.at).map(|(now, before)| now - before);
        FillingPrefix {
            bytes: bytes(&scan.tree),
            bytes_per_second: elapsed
                .filter(|it| !it.is_zero())
                .map_or(0.0, |it| grown as f64 / it.as_secs_f64()),
            prefix,
            cause,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::sys::clock;

    /// Each scan has the live and past percent of `a/` and of `b/`. They are a second apart.
    fn check(scans: &[[u64; 4]], expected: &[(&str, Cause, f64)]) {
        let start = clock::monotonic();
        let mut scans = scans.iter().zip(0..).map(|(sizes, second)| {
            let mut tree = UsageTree::default();
            tree.add(b"a/k", sizes[0], sizes[1]);
            tree.add(b"b/k", sizes[2], sizes[3]);
            Scan {
                tree,
                at: Some(start + Duration::from_secs(second)),
            }
        });
        let mut tracker = GrowthTracker::new(100, scans.next().unwrap());
        let found = scans.fold(Vec::new(), |_, scan| tracker.update(scan, &[]));
        let found: Vec<_> = found
            .iter()
            .map(|it| (std::str::from_utf8(&it.prefix).unwrap(), it.cause, it.bytes_per_second))
            .collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn growing_prefix_is_named_and_not_the_largest() {
        check(&[[70, 0, 0, 0], [70, 0, 0, 0]], &[]);
        check(
            &[[70, 0, 0, 0], [70, 0, 2, 0], [70, 0, 4, 0]],
            &[("b/", Cause::Keys, 2.0)],
        );
    }

    #[test]
    fn earlier_growth_is_forgotten() {
        check(
            &[[60, 0, 0, 0], [80, 0, 0, 0], [80, 0, 3, 0], [80, 0, 6, 0]],
            &[("b/", Cause::Keys, 3.0)],
        );
    }

    #[test]
    fn history_of_one_prefix_is_not_blamed_on_the_growth_of_another() {
        check(&[[70, 0, 1, 0], [72, 0, 1, 18]], &[("b/", Cause::History, 18.0)]);
    }
}
