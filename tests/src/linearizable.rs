//! Checks whether the responses about one key are linearizable, without trusting revisions.
//!
//! [`crate::history`] trusts the revisions in the responses. This module ignores them: it searches for an order in
//! which the calls can have taken effect, each between its begin and its end, that explains all responses. The
//! algorithm is by Wing and Gong, with Lowe's cache of visited states. It is only suitable for short histories.

use std::collections::HashSet;
use std::time::Duration;

use crate::history::{Action, Call, CallResult, Keys, Step};

/// A call about one key.
#[derive(Debug, Clone)]
pub struct Operation {
    /// When the call began.
    pub begin: Duration,
    /// When the response arrived. `None` if no response arrived, in which case the call may take effect at any later
    /// time or never.
    pub end: Option<Duration>,
    /// The effect of the call.
    pub effect: Effect,
}

/// The effect of a call on a key; `None` means that the key does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Sets the value.
    Write(Option<String>),
    /// Compare and swap: if the key has the first value, it gets the second. The last field is whether it succeeded, if
    /// there was a response.
    Swap(Option<String>, String, Option<bool>),
    /// A read that returned this value.
    Read(Option<String>),
}

impl Effect {
    /// Returns the key's new value, or `None` if the effect is impossible with the current value `now`.
    fn apply(&self, now: &Option<String>) -> Option<Option<String>> {
        match self {
            Effect::Write(value) => Some(value.clone()),
            Effect::Read(value) => (value == now).then(|| now.clone()),
            Effect::Swap(seen, value, succeeded) => {
                let done = seen == now;
                let fits = succeeded.is_none_or(|succeeded| succeeded == done);
                fits.then(|| if done { Some(value.clone()) } else { now.clone() })
            }
        }
    }
}

/// The first `first` operations on a key, as known when the next one begins.
pub fn operations(calls: &[Call], key: &str, first: usize) -> Vec<Operation> {
    let known = |until: Duration| {
        calls
            .iter()
            .filter(move |call| call.begin < until)
            .filter_map(move |call| operation(call, key, until))
    };
    let mut begins: Vec<Duration> = known(Duration::MAX).map(|it| it.begin).collect();
    begins.sort_unstable();
    let until = begins.get(first).copied().unwrap_or(Duration::MAX);
    known(until).collect()
}

fn operation(call: &Call, key: &str, until: Duration) -> Option<Operation> {
    let end = call.end.filter(|end| *end < until);
    let response = call.response.as_ref().filter(|_| end.is_some());
    let effect = match (&call.action, response) {
        (Action::Read { keys, at: 0 }, Some(CallResult::Pairs { pairs, .. })) if keys.contains(key) => {
            let pair = pairs.iter().find(|pair| pair.key == key);
            Effect::Read(pair.map(|pair| pair.value.clone()))
        }
        (Action::Write { only_if, steps }, response) => {
            let written = steps.iter().find_map(|step| match step {
                Step::Put { key: other, value, .. } => (other == key).then(|| Some(value.clone())),
                Step::Delete(keys) => (*keys == Keys::one(key)).then_some(None),
            })?;
            match (only_if, written) {
                (None, written) => Effect::Write(written),
                (Some(condition), written) => {
                    let seen = condition.seen.as_ref().map(|(value, _)| value.clone());
                    let succeeded = response.map(|response| matches!(response, CallResult::Written { done: true, .. }));
                    Effect::Swap(seen, written?, succeeded)
                }
            }
        }
        _ => return None,
    };
    Some(Operation {
        begin: call.begin,
        end,
        effect,
    })
}

/// Whether some order explains all responses about a key that did not exist before.
pub fn is_linearizable(operations: &[Operation]) -> bool {
    let mut operations: Vec<&Operation> = operations.iter().collect();
    // Operations without a response come first, so that they are tried last.
    operations.sort_by_key(|operation| std::cmp::Reverse(operation.latest()));
    let start = SearchState {
        done: vec![0; operations.len().div_ceil(WORD)],
        value: None,
    };
    let mut tried = HashSet::new();
    let mut stack = vec![start];
    while let Some(state) = stack.pop() {
        let left = || (0..operations.len()).filter(|index| !state.has_done(*index));
        // The next operation to take effect must have begun before the first of the others ended.
        let first_end = left()
            .map(|index| operations[index].latest())
            .min()
            .unwrap_or(Duration::MAX);
        if first_end == Duration::MAX {
            return true;
        }
        let may_be_next = left().filter(|index| operations[*index].begin <= first_end);
        stack.extend(may_be_next.filter_map(|index| {
            let value = operations[index].effect.apply(&state.value)?;
            let next = state.with_applied(index, value);
            tried.insert(next.clone()).then_some(next)
        }));
    }
    false
}

impl Operation {
    fn latest(&self) -> Duration {
        self.end.unwrap_or(Duration::MAX)
    }
}

/// The set of operations that have taken effect, in any order, and the resulting value.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SearchState {
    /// One bit for each operation.
    done: Vec<u64>,
    value: Option<String>,
}

const WORD: usize = u64::BITS as usize;

impl SearchState {
    fn has_done(&self, index: usize) -> bool {
        self.done[index / WORD] >> (index % WORD) & 1 == 1
    }

    fn with_applied(&self, index: usize, value: Option<String>) -> SearchState {
        let mut done = self.done.clone();
        done[index / WORD] |= 1 << (index % WORD);
        SearchState { done, value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Option<String> {
        (!text.is_empty()).then(|| text.to_owned())
    }

    /// An operation with its begin and end in seconds; an `end` of 0 means that no response arrived.
    fn operation(begin: u64, end: u64, effect: Effect) -> Operation {
        Operation {
            begin: Duration::from_secs(begin),
            end: (end > 0).then(|| Duration::from_secs(end)),
            effect,
        }
    }

    fn write(begin: u64, end: u64, text: &str) -> Operation {
        operation(begin, end, Effect::Write(value(text)))
    }

    fn read(begin: u64, end: u64, text: &str) -> Operation {
        operation(begin, end, Effect::Read(value(text)))
    }

    fn swap(begin: u64, end: u64, from: &str, to: &str, succeeded: Option<bool>) -> Operation {
        operation(begin, end, Effect::Swap(value(from), to.to_owned(), succeeded))
    }

    #[test]
    fn linearizable_histories_are_accepted() {
        let good: [&[Operation]; 7] = [
            &[],
            &[write(1, 2, "a"), read(3, 4, "a"), write(5, 6, ""), read(7, 8, "")],
            // Concurrent writes may take effect in any order, but all readers must see the same one.
            &[write(1, 9, "a"), write(1, 9, "b"), read(2, 3, "b"), read(4, 5, "a")],
            &[write(1, 4, "a"), read(2, 3, ""), read(2, 3, "a")],
            // The outcome is unknown: the write may take effect late, or never.
            &[write(1, 2, "a"), write(2, 0, "b"), read(3, 4, "a"), read(5, 6, "b")],
            &[write(1, 2, "a"), write(2, 0, "b"), read(3, 4, "a")],
            &[
                swap(1, 2, "", "a", Some(true)),
                swap(3, 0, "a", "b", None),
                swap(4, 5, "a", "c", Some(false)),
                read(6, 7, "b"),
            ],
        ];
        for operations in good {
            assert!(is_linearizable(operations), "{operations:?}");
        }
    }

    #[test]
    fn non_linearizable_histories_are_rejected() {
        let bad: [(&str, &[Operation]); 7] = [
            ("stale read", &[write(1, 2, "a"), write(3, 4, "b"), read(5, 6, "a")]),
            ("lost write", &[write(1, 2, "a"), read(3, 4, "")]),
            (
                "applied twice",
                &[write(1, 2, "a"), write(3, 4, "b"), read(5, 6, "b"), read(7, 8, "a")],
            ),
            (
                "applied twice, without a response",
                &[write(1, 0, "a"), read(2, 3, "a"), write(4, 5, "b"), read(6, 7, "a")],
            ),
            (
                "back and forth",
                &[
                    write(1, 9, "a"),
                    write(1, 9, "b"),
                    read(2, 3, "b"),
                    read(4, 5, "a"),
                    read(6, 7, "b"),
                ],
            ),
            (
                "both swapped",
                &[swap(1, 9, "", "a", Some(true)), swap(1, 9, "", "b", Some(true))],
            ),
            ("from the future", &[read(1, 2, "a"), write(3, 4, "a")]),
        ];
        for (what, operations) in bad {
            assert!(!is_linearizable(operations), "{what}");
        }
    }

    #[test]
    fn truncating_a_history_makes_calls_that_end_after_the_cut_unfinished() {
        let call = |begin, end, text: &str| {
            let response = CallResult::Written {
                revision: begin as i64,
                done: true,
                deleted: 0,
            };
            Call {
                begin: Duration::from_secs(begin),
                end: Some(Duration::from_secs(end)),
                action: Action::put("k", text),
                response: Some(response),
            }
        };
        let calls = [call(3, 4, "c"), call(2, 9, "b"), call(1, 2, "a")];
        let ends = |first| {
            let operations = operations(&calls, "k", first);
            let end = |it: &Operation| it.end.map(|end| end.as_secs());
            operations.iter().map(end).collect::<Vec<_>>()
        };
        assert_eq!(ends(2), [None, Some(2)]);
        assert_eq!(ends(3), [Some(4), Some(9), Some(2)]);
        assert_eq!(operations(&calls, "l", 3).len(), 0);
    }

    #[test]
    fn stale_read_is_found_among_concurrent_calls() {
        let mut operations = Vec::new();
        for number in 0..100 {
            let (begin, text) = (number * 10, number.to_string());
            operations.push(write(begin + 1, begin + 4, &text));
            operations.push(write(begin + 2, begin + 5, &format!("{text}'")));
            operations.push(read(begin + 6, begin + 9, &text));
            operations.push(read(begin + 6, begin + 9, &text));
        }
        operations.extend((0..6).map(|number| write(number * 100, 0, "never seen")));
        assert!(is_linearizable(&operations));
        operations.push(read(907, 908, "89"));
        assert!(!is_linearizable(&operations));
    }
}
