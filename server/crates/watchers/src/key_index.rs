//! Finds the watch filters that cover a key.

use std::collections::HashMap;

use bytes::Bytes;
use mvcc::KeyRange;
use patricia_tree::PatriciaMap;
use rb_interval_map::{Interval, IntervalMap};

/// Maps key ranges to group IDs. Lookup time is nearly independent of the number of ranges that do not match.
#[derive(Debug, Default)]
pub(crate) struct KeyIndex {
    singles: HashMap<Bytes, Vec<usize>>,
    /// Prefix watches, which nearly all clients use.
    prefixes: PatriciaMap<Vec<usize>>,
    ranges: IntervalMap<RangeBound, Vec<usize>>,
}

/// The start or end of a range.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RangeBound {
    /// The position just before a key, or just after it if the flag is true. No other key lies between the position and
    /// the key.
    At(Bytes, bool),
    Infinity,
}

impl RangeBound {
    fn before(key: &Bytes) -> RangeBound {
        RangeBound::At(key.clone(), false)
    }

    fn after(key: &Bytes) -> RangeBound {
        RangeBound::At(key.clone(), true)
    }
}

impl KeyIndex {
    /// Adds an ID under a range, which must not be empty.
    pub(crate) fn insert(&mut self, keys: &KeyRange, number: usize) {
        if let KeyRange::Single(key) = keys {
            self.singles.entry(key.clone()).or_default().push(number);
        } else if let Some(prefix) = prefix(keys) {
            match self.prefixes.get_mut(prefix) {
                Some(numbers) => numbers.push(number),
                None => drop(self.prefixes.insert(prefix, vec![number])),
            }
        } else {
            let numbers = self.ranges.entry(to_interval(keys)).or_insert(Vec::new());
            numbers.push(number);
        }
    }

    /// Removes an ID that was added under this range.
    pub(crate) fn remove(&mut self, keys: &KeyRange, number: usize) {
        let leave = |numbers: Option<&mut Vec<usize>>| {
            let numbers = numbers.expect("it was added");
            numbers.retain(|other| *other != number);
            numbers.is_empty()
        };
        if let KeyRange::Single(key) = keys {
            if leave(self.singles.get_mut(key)) {
                self.singles.remove(key);
            }
        } else if let Some(prefix) = prefix(keys) {
            if leave(self.prefixes.get_mut(prefix)) {
                self.prefixes.remove(prefix);
            }
        } else {
            let to_interval = to_interval(keys);
            if leave(self.ranges.get_mut(&to_interval)) {
                self.ranges.remove(&to_interval);
            }
        }
    }

    /// Finds every ID whose range contains `key`.
    pub(crate) fn find(&self, key: &Bytes, mut found: impl FnMut(usize)) {
        self.singles
            .get(key)
            .into_iter()
            .chain(self.prefixes.common_prefix_values(key))
            .flatten()
            .for_each(|number| found(*number));
        if !self.ranges.is_empty() {
            let point = Interval::new(RangeBound::before(key), RangeBound::after(key));
            let covering = self.ranges.filter_iter(&point);
            covering
                .flat_map(|(_, numbers)| numbers)
                .for_each(|number| found(*number));
        }
    }
}

/// The prefix, if the range is exactly the set of keys with that prefix.
fn prefix(keys: &KeyRange) -> Option<&Bytes> {
    let KeyRange::Range { from, to } = keys else {
        return None;
    };
    // The end of a prefix range is the first byte string that sorts after all keys with the prefix. For example, `a/`
    // ends at `a0`, and `a` followed by byte 255 ends at `b`.
    let (last, before) = to.split_last()?;
    let rest = from.strip_prefix(before)?;
    let (first, rest) = rest.split_first()?;
    let is_prefix = first.checked_add(1) == Some(*last) && rest.iter().all(|byte| *byte == 255);
    is_prefix.then_some(from)
}

fn to_interval(keys: &KeyRange) -> Interval<RangeBound> {
    match keys {
        KeyRange::Single(key) => Interval::new(RangeBound::before(key), RangeBound::after(key)),
        KeyRange::Range { from, to } => Interval::new(RangeBound::before(from), RangeBound::before(to)),
        KeyRange::From(from) => Interval::new(RangeBound::before(from), RangeBound::Infinity),
        // Clients cannot put the empty key, so the interval can start just after it.
        KeyRange::All => Interval::new(RangeBound::At(Bytes::new(), true), RangeBound::Infinity),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::is_empty_range;

    fn key() -> impl Strategy<Value = Bytes> {
        let byte = prop::sample::select(vec![0, 1, 2, 254, 255]);
        prop::collection::vec(byte, 1..4).prop_map(Bytes::from)
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        prop_oneof![
            key().prop_map(KeyRange::Single),
            key().prop_filter_map("has an end", |from| {
                let end = from.iter().rposition(|byte| *byte < 255)?;
                let mut to = from[..=end].to_vec();
                to[end] += 1;
                Some(KeyRange::Range { from, to: to.into() })
            }),
            (key(), key())
                .prop_map(|(from, to)| KeyRange::Range { from, to })
                .prop_filter("holds a key", |range| !is_empty_range(range)),
            key().prop_map(KeyRange::From),
            Just(KeyRange::All),
        ]
    }

    proptest! {
        #[test]
        fn index_lookup_returns_same_watchers_as_linear_scan(
            ranges in prop::collection::vec(range(), 0..40),
            removed in prop::collection::vec(any::<prop::sample::Index>(), 0..20),
            keys in prop::collection::vec(key(), 1..10),
        ) {
            let mut index = KeyIndex::default();
            let mut live: Vec<(usize, KeyRange)> = ranges.into_iter().enumerate().collect();
            for (number, range) in &live {
                index.insert(range, *number);
            }
            for at in removed {
                if !live.is_empty() {
                    let (number, range) = live.remove(at.index(live.len()));
                    index.remove(&range, number);
                }
            }
            for key in keys {
                let mut found = Vec::new();
                index.find(&key, |number| found.push(number));
                found.sort_unstable();
                let expected: Vec<usize> = live
                    .iter()
                    .filter(|(_, range)| range.contains(&key))
                    .map(|(number, _)| *number)
                    .collect();
                prop_assert_eq!(found, expected);
            }
        }
    }
}
