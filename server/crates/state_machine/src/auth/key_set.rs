//! Sets of keys that a user may access, stored as merged intervals so that a single lookup is enough.

use bytes::Bytes;
use mvcc::KeyRange;

use crate::kv::successor;

/// A set of keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeySet {
    /// The intervals in ascending order. No two overlap or adjoin.
    intervals: Vec<(Bytes, IntervalEnd)>,
}

/// The exclusive end of an interval.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum IntervalEnd {
    Key(Bytes),
    Infinity,
}

impl KeySet {
    /// The union of `ranges`.
    pub(super) fn new(ranges: impl Iterator<Item = KeyRange>) -> KeySet {
        let mut intervals: Vec<(Bytes, IntervalEnd)> = ranges
            .map(|range| interval(&range))
            .filter(|(from, to)| IntervalEnd::Key(from.clone()) < *to)
            .collect();
        intervals.sort_unstable();
        let mut merged: Vec<(Bytes, IntervalEnd)> = Vec::with_capacity(intervals.len());
        for (from, to) in intervals {
            match merged.last_mut() {
                Some((_, end)) if IntervalEnd::Key(from.clone()) <= *end => {
                    if to > *end {
                        *end = to;
                    }
                }
                _ => merged.push((from, to)),
            }
        }
        KeySet { intervals: merged }
    }

    /// Whether every key of a range is in the set.
    pub(super) fn covers(&self, range: &KeyRange) -> bool {
        let (from, to) = interval(range);
        let after = self.intervals.partition_point(|(start, _)| *start <= from);
        after.checked_sub(1).is_some_and(|index| {
            let (_, end) = &self.intervals[index];
            IntervalEnd::Key(from) < *end && to <= *end
        })
    }

    /// Whether all keys of an ordered collection are in the set. `first_from(key)` returns the collection's first key
    /// that is not less than `key`. The number of calls to `first_from` is at most the number of intervals plus one,
    /// regardless of the number of keys.
    pub(super) fn covers_all<'k>(&self, first_from: impl Fn(&Bytes) -> Option<&'k Bytes>) -> bool {
        let mut next = first_from(&Bytes::new());
        while let Some(key) = next {
            let after = self.intervals.partition_point(|(start, _)| start <= key);
            next = match after.checked_sub(1).map(|index| &self.intervals[index].1) {
                Some(IntervalEnd::Infinity) => None,
                Some(IntervalEnd::Key(end)) if key < end => first_from(end),
                _ => return false,
            };
        }
        true
    }
}

fn interval(range: &KeyRange) -> (Bytes, IntervalEnd) {
    match range {
        KeyRange::Single(key) => (key.clone(), IntervalEnd::Key(successor(key))),
        KeyRange::Range { from, to } => (from.clone(), IntervalEnd::Key(to.clone())),
        KeyRange::From(from) => (from.clone(), IntervalEnd::Infinity),
        KeyRange::All => (Bytes::from_static(b"\0"), IntervalEnd::Infinity),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// All keys of one or two bytes with values from 0 to 3.
    fn keys() -> Vec<Bytes> {
        let one = (0..4u8).map(|a| Bytes::from(vec![a]));
        let two = (0..4u8).flat_map(|a| (0..4u8).map(move |b| Bytes::from(vec![a, b])));
        one.chain(two).collect()
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        let key = || prop::sample::select(keys());
        prop_oneof![
            key().prop_map(KeyRange::Single),
            (key(), key()).prop_map(|(from, to)| KeyRange::Range { from, to }),
            key().prop_map(KeyRange::From),
            Just(KeyRange::All),
        ]
    }

    /// [AU-14]
    #[test]
    fn range_with_gap_is_not_covered() {
        let range = |from: &'static str, to: &'static str| KeyRange::Range {
            from: from.into(),
            to: to.into(),
        };
        let set = KeySet::new([range("a", "c"), range("c", "f"), range("g", "i")].into_iter());
        assert!(set.covers(&range("b", "f")));
        assert!(!set.covers(&range("b", "h")));
        assert!(!set.covers(&KeyRange::From("a".into())));
        assert!(!set.covers(&KeyRange::Single("f".into())));
        let open = KeySet::new([range("a", "c"), KeyRange::From("b".into())].into_iter());
        assert!(open.covers(&KeyRange::From("a".into())));
        assert!(!open.covers(&KeyRange::All));
        assert!(KeySet::new([KeyRange::All].into_iter()).covers(&KeyRange::All));
    }

    proptest! {
        #[test]
        fn covers_all_agrees_with_per_key_checks_and_seeks_once_per_interval(
            ranges in prop::collection::vec(range(), 0..8),
            attached in prop::collection::btree_set(prop::sample::select(keys()), 0..8),
        ) {
            let set = KeySet::new(ranges.into_iter());
            let seeks = std::cell::Cell::new(0);
            let covered = set.covers_all(|from| {
                seeks.set(seeks.get() + 1);
                attached.iter().find(|key| *key >= from)
            });
            let each = attached.iter().all(|key| set.covers(&KeyRange::Single(key.clone())));
            prop_assert_eq!(covered, each);
            prop_assert!(seeks.get() <= set.intervals.len() + 1);
        }

        #[test]
        fn set_equals_union_of_ranges(
            ranges in prop::collection::vec(range(), 0..6),
            requested in range(),
        ) {
            let set = KeySet::new(ranges.clone().into_iter());
            let single = |key: &Bytes| KeyRange::Single(key.clone());
            for key in keys() {
                let is_contained = ranges.iter().any(|range| range.contains(&key));
                prop_assert_eq!(set.covers(&single(&key)), is_contained, "{:?}", key);
            }
            if set.covers(&requested) {
                for key in keys().iter().filter(|key| requested.contains(key)) {
                    prop_assert!(set.covers(&single(key)), "{:?}", key);
                }
            }
        }
    }
}
