//! Records the calls of clients and their responses, and checks whether a key-value store can have produced them.
//!
//! Every response contains a revision, so the order of writes is known and the check takes linear time. Each response
//! must match the one history that all members report, revisions must respect real time, and every change must have a
//! cause: a client's call, or a lease that may have expired by then.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

/// The revision of an empty cluster.
const FIRST_REVISION: i64 = 1;

/// A client's call.
#[derive(Debug, Clone)]
pub struct Call {
    /// When the call began.
    pub begin: Duration,
    /// When the response arrived. `None` if no response arrived, in which case the outcome is unknown.
    pub end: Option<Duration>,
    /// The request.
    pub action: Action,
    /// The response, if there was one.
    pub response: Option<CallResult>,
}

/// A request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Puts and deletions in one transaction. No two calls put the same value; a call that deletes more than one key
    /// also puts one.
    Write {
        /// The condition for the write.
        only_if: Option<Condition>,
        /// The operations, in this order.
        steps: Vec<Step>,
    },
    /// A linearizable read.
    Read {
        /// The keys to read.
        keys: Keys,
        /// The revision to read at; 0 is the newest.
        at: i64,
    },
    /// Grants a lease.
    Grant {
        /// The lease's id.
        lease: i64,
        /// The TTL.
        seconds: i64,
    },
    /// Sends a keepalive.
    KeepAlive {
        /// The lease's id.
        lease: i64,
    },
    /// Revokes a lease.
    Revoke {
        /// The lease's id.
        lease: i64,
    },
    /// Compacts the history.
    Compact {
        /// The revision to compact at.
        revision: i64,
    },
}

/// A condition on the last change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The key.
    pub key: String,
    /// The expected value and revision; `None` if the key must not exist.
    pub seen: Option<(String, i64)>,
}

/// An operation of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Puts a value.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// The lease to attach; 0 for none.
        lease: i64,
    },
    /// Deletes keys.
    Delete(Keys),
}

/// One key or a range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keys {
    /// The key, or the first of the range.
    pub first: String,
    /// The first key after the range; empty for a single key.
    pub end: String,
}

impl Keys {
    /// A single key.
    pub fn one(key: &str) -> Keys {
        Keys::range(key, "")
    }

    /// The keys from `first` up to but not including `end`.
    pub fn range(first: &str, end: &str) -> Keys {
        Keys {
            first: first.to_owned(),
            end: end.to_owned(),
        }
    }

    /// Whether the range contains `key`.
    pub fn contains(&self, key: &str) -> bool {
        if self.end.is_empty() {
            key == self.first
        } else {
            (&self.first[..]..&self.end[..]).contains(&key)
        }
    }
}

/// A response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallResult {
    /// The response to a write.
    Written {
        /// The revision in the header.
        revision: i64,
        /// Whether the condition held.
        done: bool,
        /// The number of deleted keys.
        deleted: i64,
    },
    /// The response to a read.
    Pairs {
        /// The revision in the header.
        revision: i64,
        /// The pairs in the order of the response.
        pairs: Vec<Pair>,
    },
    /// The response to a read at a compacted revision.
    Compacted,
    /// The response to a grant or keepalive.
    LeaseAlive {
        /// The TTL.
        seconds: i64,
    },
    /// The response to a revocation or a compaction.
    Done {
        /// The revision in the header.
        revision: i64,
    },
    /// The response to a keepalive of an expired or unknown lease.
    LeaseNotFound,
}

impl CallResult {
    fn revision(&self) -> Option<i64> {
        match self {
            CallResult::Written { revision, .. }
            | CallResult::Pairs { revision, .. }
            | CallResult::Done { revision } => Some(*revision),
            // The headers of these responses contain the member's local revision, which may be stale, so that revision
            // is not used.
            CallResult::Compacted | CallResult::LeaseAlive { .. } | CallResult::LeaseNotFound => None,
        }
    }
}

/// A key at some revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    /// The key.
    pub key: String,
    /// Its value.
    pub value: String,
    /// The create revision.
    pub created: i64,
    /// The mod revision.
    pub revision: i64,
    /// The version.
    pub version: i64,
    /// The lease; 0 for none.
    pub lease: i64,
}

/// A change in a member's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The revision of the change.
    pub revision: i64,
    /// The key.
    pub key: String,
    /// The new pair; `None` after a deletion.
    pub pair: Option<Pair>,
}

/// A gapless sequence of events that a watcher received.
#[derive(Debug, Clone)]
pub struct WatchRecord {
    /// The start revision.
    pub from: i64,
    /// The watcher has received all events up to this revision.
    pub until: i64,
    /// The events, in this order.
    pub seen: Vec<WatchEvent>,
}

/// An event that a watcher received.
#[derive(Debug, Clone)]
pub struct WatchEvent {
    /// The change.
    pub change: Change,
    /// The previous pair, if the event contains it.
    pub before: Option<Pair>,
    /// The highest revision at which any client had requested a compaction when the event arrived.
    pub compacted: i64,
}

impl WatchRecord {
    /// A watcher that starts at `revision` and has received nothing yet.
    pub fn from(revision: i64) -> WatchRecord {
        WatchRecord {
            from: revision,
            until: revision - 1,
            seen: Vec::new(),
        }
    }
}

/// All keys at all revisions.
#[derive(Debug)]
pub struct History<'h> {
    /// The changes of each revision, starting after [`FIRST_REVISION`].
    revisions: Vec<&'h [Change]>,
    /// For each key, maps the revision of each change to the pair after that change.
    keys: BTreeMap<&'h str, BTreeMap<i64, Option<&'h Pair>>>,
    /// The revision at which each value was put.
    values: HashMap<&'h str, i64>,
}

impl<'h> History<'h> {
    /// Builds the history from all changes that a cluster reports.
    ///
    /// # Errors
    /// If no correct store could have produced these changes.
    pub fn from_changes(changes: &'h [Change]) -> Result<History<'h>, String> {
        let mut history = History {
            revisions: changes.chunk_by(|a, b| a.revision == b.revision).collect(),
            keys: BTreeMap::new(),
            values: HashMap::new(),
        };
        for (expected, &group) in (FIRST_REVISION + 1..).zip(&history.revisions) {
            if group[0].revision != expected {
                return Err(format!("revision {expected} is missing before {:?}", group[0]));
            }
        }
        for change in changes {
            history.add(change)?;
        }
        Ok(history)
    }

    fn add(&mut self, change: &'h Change) -> Result<(), String> {
        let Change { revision, key, pair } = change;
        let changes = self.keys.entry(key).or_default();
        let before = changes.last_key_value().and_then(|(_, pair)| *pair);
        let (created, version) = before.map_or((*revision, 1), |it| (it.created, it.version + 1));
        let fits = match pair {
            None => before.is_some(),
            Some(pair) => (&pair.key, pair.created, pair.revision, pair.version) == (key, created, *revision, version),
        };
        if !fits || changes.insert(*revision, pair.as_ref()).is_some() {
            return Err(format!("{change:?} cannot follow {before:?}"));
        }
        if let Some(pair) = pair {
            let first = *self.values.entry(&pair.value).or_insert(*revision);
            if first != *revision {
                return Err(format!("applied twice, first at {first}: {change:?}"));
            }
        }
        Ok(())
    }

    /// The newest revision.
    pub fn last(&self) -> i64 {
        FIRST_REVISION + self.revisions.len() as i64
    }

    fn changes(&self, revision: i64) -> &'h [Change] {
        let index = usize::try_from(revision - FIRST_REVISION - 1);
        index
            .ok()
            .and_then(|index| self.revisions.get(index))
            .copied()
            .unwrap_or_default()
    }

    /// The pair of a key at a revision.
    fn at(&self, key: &str, revision: i64) -> Option<&'h Pair> {
        let changes = self.keys.get(key)?;
        *changes.range(..=revision).next_back()?.1
    }

    /// The pairs of a range at a revision, in the order of keys.
    fn all_at<'a>(&'a self, keys: &'a Keys, revision: i64) -> impl Iterator<Item = &'h Pair> + 'a {
        self.keys
            .range(&keys.first[..]..)
            .take_while(move |(key, _)| keys.contains(key))
            .filter_map(move |(key, _)| self.at(key, revision))
    }

    /// Checks that a watcher received all changes of some keys, except those that were compacted when it started;
    /// `compacted` is the highest revision at which a compaction was requested.
    ///
    /// # Errors
    /// The first difference.
    pub fn check_watched(
        &self,
        parts: &[WatchRecord],
        keys: &Keys,
        wants_prev_kv: bool,
        compacted: i64,
    ) -> Result<(), String> {
        let until = parts.last().map_or(0, |part| part.until);
        if until < self.last() {
            return Err(format!("a watcher received nothing after revision {until}"));
        }
        for (number, part) in parts.iter().enumerate() {
            if number > 0 && part.from > compacted {
                return Err(format!(
                    "a watcher restarted at revision {}, which was not compacted",
                    part.from
                ));
            }
            let mut expected = (part.from..=part.until)
                .flat_map(|revision| self.changes(revision))
                .filter(|change| keys.contains(&change.key));
            let mut seen = part.seen.iter();
            loop {
                let (expected, seen) = (expected.next(), seen.next());
                if expected != seen.map(|seen| &seen.change) {
                    return Err(format!("a watcher received {seen:?} instead of {expected:?}"));
                }
                let Some(WatchEvent {
                    change,
                    before,
                    compacted,
                }) = seen
                else {
                    break;
                };
                let real = self.at(&change.key, change.revision - 1);
                let may_miss = !wants_prev_kv || change.revision <= *compacted;
                if before.as_ref() != real && !(before.is_none() && may_miss) {
                    return Err(format!("the previous pair of {change:?} was {real:?}, not {before:?}"));
                }
            }
        }
        Ok(())
    }
}

/// Checks all calls against the history that the members report.
///
/// # Errors
/// The first contradiction.
pub fn check(calls: &[Call], changes: &[Change]) -> Result<(), String> {
    let history = History::from_changes(changes)?;
    let checker = Checker::new(calls, &history)?;
    for call in calls {
        checker.check(call).map_err(|error| format!("{error}: {call:?}"))?;
    }
    checker.check_changes()?;
    checker.check_real_time()
}

/// Compares calls with the history.
struct Checker<'h> {
    calls: &'h [Call],
    history: &'h History<'h>,
    /// The call that puts each value.
    writers: HashMap<&'h str, &'h Call>,
    /// Acknowledged writes by their revisions.
    writes_by_revision: HashMap<i64, &'h Call>,
    /// The earliest time at which each revision, or a higher one, was seen. Sorted by both revision and time.
    first_seen: Vec<(i64, Duration)>,
    leases: HashMap<i64, Lease>,
    compactions: Vec<&'h Call>,
    /// For each key, the number of deletions without a response.
    unknown_deletions: HashMap<&'h str, usize>,
}

#[derive(Default)]
struct Lease {
    /// The lease was certainly alive until this time.
    until: Duration,
    /// The time of the earliest attempt to revoke the lease.
    revoked: Option<Duration>,
}

impl<'h> Checker<'h> {
    fn new(calls: &'h [Call], history: &'h History<'h>) -> Result<Checker<'h>, String> {
        let mut checker = Checker {
            calls,
            history,
            writers: HashMap::new(),
            writes_by_revision: HashMap::new(),
            first_seen: first_seen_times(calls),
            leases: HashMap::new(),
            compactions: Vec::new(),
            unknown_deletions: HashMap::new(),
        };
        for call in calls {
            checker.index_call(call)?;
        }
        Ok(checker)
    }

    fn index_call(&mut self, call: &'h Call) -> Result<(), String> {
        self.writers.extend(call.action.values().map(|value| (value, call)));
        if call.has_changed()
            && let Some(revision) = call.response.as_ref().and_then(CallResult::revision)
            && let Some(other) = self.writes_by_revision.insert(revision, call)
        {
            return Err(format!("two calls created revision {revision}: {call:?}, {other:?}"));
        }
        match call.action {
            Action::Revoke { lease } => {
                let revoked = &mut self.leases.entry(lease).or_default().revoked;
                *revoked = Some(revoked.map_or(call.begin, |first| first.min(call.begin)));
            }
            Action::Grant { lease, .. } | Action::KeepAlive { lease } => {
                let lease = self.leases.entry(lease).or_default();
                if let Some(CallResult::LeaseAlive { seconds }) = call.response {
                    let until = call.begin + Duration::from_secs(seconds as u64);
                    lease.until = lease.until.max(until);
                }
            }
            Action::Compact { .. } => self.compactions.push(call),
            Action::Write { ref steps, .. } => {
                if let ([Step::Delete(keys)], None) = (&steps[..], &call.response) {
                    *self.unknown_deletions.entry(&keys.first).or_default() += 1;
                }
            }
            Action::Read { .. } => {}
        }
        Ok(())
    }

    /// The changes that a write would make if it created `revision`.
    fn effect(&self, call: &'h Call, revision: i64) -> Vec<(&'h str, Option<(&'h str, i64)>)> {
        let mut effect = Vec::new();
        for step in call.action.steps() {
            match step {
                Step::Put { key, value, lease } => {
                    effect.push((&key[..], Some((&value[..], *lease))));
                }
                Step::Delete(keys) => {
                    let gone = self.history.all_at(keys, revision - 1);
                    effect.extend(gone.map(|pair| (&pair.key[..], None)));
                }
            }
        }
        effect
    }

    /// Whether the changes at a revision are exactly those of the write.
    fn matches_changes(&self, call: &'h Call, revision: i64) -> bool {
        let happened = self.history.changes(revision).iter().map(|change| {
            let pair = change.pair.as_ref();
            (&change.key[..], pair.map(|pair| (&pair.value[..], pair.lease)))
        });
        !self.history.changes(revision).is_empty() && self.effect(call, revision).into_iter().eq(happened)
    }

    fn holds(&self, condition: Option<&Condition>, revision: i64) -> bool {
        condition.is_none_or(|condition| {
            let now = self.history.at(&condition.key, revision);
            now.map(|pair| pair.revision) == condition.seen.as_ref().map(|(_, revision)| *revision)
        })
    }

    /// Checks a response against the history.
    fn check(&self, call: &'h Call) -> Result<(), String> {
        match (&call.action, &call.response) {
            (
                Action::Write { only_if, .. },
                Some(CallResult::Written {
                    revision,
                    done,
                    deleted,
                }),
            ) => {
                let only_if = only_if.as_ref();
                let before = revision - i64::from(call.has_changed());
                match self.holds(only_if, before) {
                    held if held != *done => Err(format!("the condition held: {held}")),
                    true => self.check_write(call, *revision, *deleted),
                    false => Ok(()),
                }
            }
            (Action::Read { keys, at }, Some(CallResult::Pairs { revision, pairs })) => {
                self.check_read(keys, *at, *revision, pairs)?;
                if *at > 0 && *at < self.certainly_compacted(call.begin) {
                    Err("the revision was already compacted".to_owned())
                } else {
                    Ok(())
                }
            }
            (Action::Read { at, .. }, Some(CallResult::Compacted)) => match self.possibly_compacted(call.end) {
                revision if *at > 0 && *at < revision => Ok(()),
                revision => Err(format!("nothing above revision {revision} was compacted")),
            },
            (_, None | Some(CallResult::Done { .. } | CallResult::LeaseAlive { .. } | CallResult::LeaseNotFound)) => {
                Ok(())
            }
            _ => Err("the response does not fit the request".to_owned()),
        }
    }

    fn check_write(&self, call: &'h Call, revision: i64, deleted: i64) -> Result<(), String> {
        if !call.has_changed() {
            return if self.effect(call, revision + 1).is_empty() {
                Ok(())
            } else {
                Err("a key was not deleted".to_owned())
            };
        }
        if let Some(value) = call.action.values().next() {
            match self.history.values.get(value) {
                Some(made) if *made == revision => {}
                Some(made) => return Err(format!("it took effect at revision {made}")),
                None => return Err("acknowledged and lost".to_owned()),
            }
        }
        let effect = self.effect(call, revision);
        let gone = effect.iter().filter(|(_, put)| put.is_none()).count() as i64;
        match self.matches_changes(call, revision) {
            true if gone == deleted => Ok(()),
            true => Err(format!("{gone} keys should have been deleted")),
            false => Err("partly applied, or lost".to_owned()),
        }
    }

    fn check_read(&self, keys: &Keys, at: i64, revision: i64, pairs: &[Pair]) -> Result<(), String> {
        if at > revision {
            return Err("a read returned a future revision".to_owned());
        }
        let at = if at == 0 { revision } else { at };
        let expected: Vec<&Pair> = self.history.all_at(keys, at).collect();
        if pairs.iter().eq(expected.iter().copied()) {
            Ok(())
        } else {
            Err(format!("at revision {at} there was {expected:?}"))
        }
    }

    /// The highest revision that was certainly compacted at that time.
    fn certainly_compacted(&self, time: Duration) -> i64 {
        self.compactions(|call| call.response.is_some() && call.end < Some(time))
    }

    /// The highest revision that may have been compacted by that time.
    fn possibly_compacted(&self, time: Option<Duration>) -> i64 {
        self.compactions(|call| Some(call.begin) <= time)
    }

    fn compactions(&self, which: impl Fn(&Call) -> bool) -> i64 {
        self.compactions
            .iter()
            .filter_map(|call| match call.action {
                Action::Compact { revision } if which(call) => Some(revision),
                _ => None,
            })
            .max()
            .unwrap_or(0)
    }

    /// Checks that every change has a cause.
    fn check_changes(&self) -> Result<(), String> {
        let mut ended = HashSet::new();
        let mut unattributed = Vec::new();
        for &changes in &self.history.revisions {
            let lease = changes.iter().find_map(|change| {
                let lease = change.pair.as_ref()?.lease;
                ended.contains(&lease).then_some(lease)
            });
            if let Some(lease) = lease {
                return Err(format!("lease {lease} had already ended: {changes:?}"));
            }
            let revision = changes[0].revision;
            if self.check_author(changes)? {
                continue;
            }
            match self.lease_of(changes) {
                Some(lease) if self.may_have_ended(lease, revision) => {
                    // A client may have deleted the lease's only key.
                    if !self.unknown_deletions.contains_key(&changes[0].key[..]) {
                        ended.insert(lease);
                    }
                }
                _ => unattributed.push(&changes[0]),
            }
        }
        self.check_unattributed_deletions(&unattributed)
    }

    /// Whether a client's call created the revision of these changes. If so, the revision must contain all changes of
    /// that call.
    fn check_author(&self, changes: &[Change]) -> Result<bool, String> {
        let revision = changes[0].revision;
        let put = changes.iter().find_map(|change| change.pair.as_ref());
        let author = match put {
            None => self.writes_by_revision.get(&revision),
            Some(pair) => {
                let author = self.writers.get(&pair.value[..]);
                Some(author.ok_or_else(|| format!("no client wrote {changes:?}"))?)
            }
        };
        let Some(&author) = author else {
            return Ok(false);
        };
        if matches!(author.response, Some(CallResult::Written { done: false, .. })) {
            return Err(format!("rejected but applied: {changes:?}, {author:?}"));
        }
        if self.matches_changes(author, revision) {
            Ok(true)
        } else {
            Err(format!("{changes:?} does not match the request {author:?}"))
        }
    }

    /// The lease whose keys are exactly the deleted ones.
    fn lease_of(&self, changes: &[Change]) -> Option<i64> {
        let before = changes[0].revision - 1;
        let lease = self.history.at(&changes[0].key, before)?.lease;
        let mut attached = self
            .history
            .keys
            .keys()
            .filter(|key| self.history.at(key, before).is_some_and(|it| it.lease == lease));
        let mut gone: Vec<&str> = changes.iter().map(|change| &change.key[..]).collect();
        gone.sort_unstable();
        let all = gone
            .iter()
            .all(|key| attached.next().is_some_and(|attached| attached == key));
        (lease != 0 && all && attached.next().is_none()).then_some(lease)
    }

    /// Whether a lease may have ended by the time at which a revision was seen.
    fn may_have_ended(&self, lease: i64, revision: i64) -> bool {
        let Some(lease) = self.leases.get(&lease) else {
            return false;
        };
        let index = self.first_seen.partition_point(|(proven, _)| *proven < revision);
        self.first_seen
            .get(index)
            .is_none_or(|(_, seen)| lease.until <= *seen || lease.revoked.is_some_and(|revoked| revoked <= *seen))
    }

    /// Checks the deletions that no acknowledged call explains. Each must match a separate call whose response was
    /// lost.
    fn check_unattributed_deletions(&self, unattributed: &[&Change]) -> Result<(), String> {
        let mut unknown = self.unknown_deletions.clone();
        for change in unattributed {
            let left = unknown
                .get_mut(&change.key[..])
                .filter(|left| **left > 0)
                .ok_or_else(|| format!("no client deleted this: {change:?}"))?;
            *left -= 1;
        }
        Ok(())
    }

    /// The revision that a call read or created, if it is known, and whether the call created it.
    fn revision(&self, call: &'h Call) -> Option<(i64, bool)> {
        let found = || self.history.values.get(call.action.values().next()?);
        let revision = match &call.response {
            Some(response) => response.revision()?,
            None => *found()?,
        };
        let made = call.response.is_none() || call.has_changed();
        Some((revision, made))
    }

    /// Checks that a call which began after another call's response comes after it in the history.
    fn check_real_time(&self) -> Result<(), String> {
        let mut by_begin: Vec<&Call> = self.calls.iter().collect();
        by_begin.sort_by_key(|call| call.begin);
        let mut by_end: Vec<&Call> = self.calls.iter().filter(|call| call.end.is_some()).collect();
        by_end.sort_by_key(|call| call.end);
        let mut ended = by_end.into_iter().peekable();
        let mut floor: Option<(i64, &Call)> = None;
        for call in by_begin {
            while let Some(earlier) = ended.next_if(|earlier| earlier.end < Some(call.begin)) {
                let revision = self.revision(earlier).map_or(0, |(revision, _)| revision);
                if floor.is_none_or(|(highest, _)| revision > highest) {
                    floor = Some((revision, earlier));
                }
            }
            let (Some((revision, made)), Some((floor, earlier))) = (self.revision(call), floor) else {
                continue;
            };
            if revision < floor || made && revision == floor {
                return Err(format!(
                    "revision {revision}, although an earlier call had ended at revision {floor}: {call:?}, {earlier:?}"
                ));
            }
        }
        Ok(())
    }
}

/// The earliest time at which each revision was seen by any client, sorted by both revision and time.
fn first_seen_times(calls: &[Call]) -> Vec<(i64, Duration)> {
    let mut seen: Vec<(i64, Duration)> = calls
        .iter()
        .filter_map(|call| Some((call.response.as_ref()?.revision()?, call.end?)))
        .collect();
    seen.sort_unstable();
    let mut earliest = Duration::MAX;
    for (_, time) in seen.iter_mut().rev() {
        earliest = earliest.min(*time);
        *time = earliest;
    }
    seen
}

impl Call {
    /// Whether the response shows that the call created a revision.
    fn has_changed(&self) -> bool {
        match self.response {
            Some(CallResult::Written { done, deleted, .. }) => {
                done && (deleted > 0 || self.action.values().next().is_some())
            }
            _ => false,
        }
    }
}

impl Action {
    /// An unconditional put.
    pub fn put(key: &str, value: &str) -> Action {
        let (key, value) = (key.to_owned(), value.to_owned());
        let step = Step::Put { key, value, lease: 0 };
        Action::Write {
            only_if: None,
            steps: vec![step],
        }
    }

    /// The operations of a write.
    pub fn steps(&self) -> &[Step] {
        match self {
            Action::Write { steps, .. } => steps,
            _ => &[],
        }
    }

    /// The values that a write puts.
    fn values(&self) -> impl Iterator<Item = &str> {
        self.steps().iter().filter_map(|step| match step {
            Step::Put { value, .. } => Some(&value[..]),
            Step::Delete(_) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(begin: u64, end: Option<u64>, action: Action, response: CallResult) -> Call {
        Call {
            begin: Duration::from_secs(begin),
            end: end.map(Duration::from_secs),
            action,
            response: end.map(|_| response),
        }
    }

    fn written(revision: i64, deleted: i64) -> CallResult {
        let done = true;
        CallResult::Written {
            revision,
            done,
            deleted,
        }
    }

    fn put(begin: u64, end: Option<u64>, value: &str, revision: i64) -> Call {
        call(begin, end, Action::put("k", value), written(revision, 0))
    }

    fn delete(begin: u64, end: Option<u64>, revision: i64, deleted: i64) -> Call {
        let action = Action::Write {
            only_if: None,
            steps: vec![Step::Delete(Keys::one("k"))],
        };
        call(begin, end, action, written(revision, deleted))
    }

    fn get(begin: u64, end: u64, at: i64, revision: i64, pairs: Vec<Pair>) -> Call {
        let keys = Keys::one("k");
        call(
            begin,
            Some(end),
            Action::Read { keys, at },
            CallResult::Pairs { revision, pairs },
        )
    }

    fn pair(key: &str, value: &str, created: i64, revision: i64, version: i64) -> Pair {
        Pair {
            key: key.to_owned(),
            value: value.to_owned(),
            created,
            revision,
            version,
            lease: 0,
        }
    }

    fn change(pair: Pair) -> Change {
        Change {
            revision: pair.revision,
            key: pair.key.clone(),
            pair: Some(pair),
        }
    }

    fn deletion(revision: i64) -> Change {
        Change {
            revision,
            key: "k".to_owned(),
            pair: None,
        }
    }

    #[track_caller]
    fn assert_rejected(calls: &[Call], changes: &[Change], expected: &str) {
        let error = check(calls, changes).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn impossible_histories_are_rejected() {
        let (a, b) = (pair("k", "a", 2, 2, 1), pair("k", "b", 2, 3, 2));
        let calls = [
            put(1, Some(2), "a", 2),
            put(3, None, "b", 0),
            get(4, 5, 0, 2, vec![a.clone()]),
        ];
        let changes = [change(a.clone()), change(b.clone())];
        assert_eq!(check(&calls, &changes), Ok(()));
        assert_eq!(
            check(&calls, &changes[..1]),
            Ok(()),
            "an unacknowledged write may be lost"
        );

        assert_rejected(&calls, &changes[1..], "revision 2 is missing");
        assert_rejected(&calls, &[], "acknowledged and lost");
        let again = change(pair("k", "a", 2, 3, 2));
        assert_rejected(&calls, &[change(a.clone()), again], "applied twice");
        let other = change(pair("k", "c", 2, 3, 2));
        assert_rejected(&calls, &[change(a.clone()), other], "no client wrote");
        let wrong = change(pair("k", "b", 2, 3, 1));
        assert_rejected(&calls, &[change(a.clone()), wrong], "cannot follow");
        let (put_a, put_b) = (put(1, Some(2), "a", 2), put(3, Some(4), "b", 3));
        let stale = get(5, 6, 0, 2, vec![a.clone()]);
        assert_rejected(
            &[put_a.clone(), put_b.clone(), stale],
            &changes,
            "an earlier call had ended",
        );
        let lost = get(3, 4, 0, 2, vec![]);
        assert_rejected(&[put_a.clone(), lost], &changes[..1], "there was");
        let early = put(1, Some(2), "b", 3);
        assert_rejected(&[put(3, Some(4), "a", 2), early], &changes, "an earlier call had ended");
        let old = get(5, 6, 2, 3, vec![b]);
        assert_rejected(&[put_a, put_b, old], &changes, "at revision 2 there was");
    }

    #[test]
    fn txn_outcome_that_contradicts_its_compare_is_rejected() {
        let a = change(pair("k", "a", 2, 2, 1));
        let swap = |seen: Option<(String, i64)>, done| {
            let put = Action::put("k", "b");
            let only_if = Some(Condition {
                key: "k".to_owned(),
                seen,
            });
            let steps = put.steps().to_vec();
            let revision = if done { 3 } else { 2 };
            let response = CallResult::Written {
                revision,
                done,
                deleted: 0,
            };
            [put_a(), call(3, Some(4), Action::Write { only_if, steps }, response)]
        };
        fn put_a() -> Call {
            put(1, Some(2), "a", 2)
        }
        let b = change(pair("k", "b", 2, 3, 2));
        let both = [a.clone(), b];
        let seen = Some(("a".to_owned(), 2));
        assert_eq!(check(&swap(seen.clone(), true), &both), Ok(()));
        assert_rejected(&swap(None, true), &both, "the condition held: false");
        assert_rejected(&swap(seen, false), &both[..1], "the condition held: true");
        assert_rejected(&swap(None, false), &both, "rejected but applied");
    }

    #[test]
    fn history_is_rejected_if_deletions_do_not_match_delete_calls() {
        let put = put(1, Some(2), "a", 2);
        let changes = [change(pair("k", "a", 2, 2, 1)), deletion(3)];
        let with = |deletions: &[Call]| [std::slice::from_ref(&put), deletions].concat();
        let deleted = delete(3, Some(4), 3, 1);
        assert_eq!(check(&with(&[delete(3, None, 0, 0)]), &changes), Ok(()));
        let nothing = delete(5, Some(6), 3, 0);
        assert_eq!(check(&with(&[deleted.clone(), nothing]), &changes), Ok(()));
        assert_rejected(&with(&[]), &changes, "no client deleted");
        let twice = with(&[deleted.clone(), deleted]);
        assert_rejected(&twice, &changes, "two calls created revision 3");
        let missed = with(&[delete(3, Some(4), 2, 0)]);
        assert_rejected(&missed, &changes[..1], "a key was not deleted");
        let lost = with(&[delete(3, Some(4), 3, 1)]);
        assert_rejected(&lost, &changes[..1], "lost");
    }

    #[test]
    fn partial_transaction_is_rejected() {
        let steps = ["k", "l"].map(|key| Step::Put {
            key: key.to_owned(),
            value: "a".to_owned(),
            lease: 0,
        });
        let write = Action::Write {
            only_if: None,
            steps: steps.to_vec(),
        };
        let changes = ["k", "l"].map(|key| change(pair(key, "a", 2, 2, 1)));
        for answered in [Some(2), None] {
            let calls = [call(1, answered, write.clone(), written(2, 0))];
            assert_eq!(check(&calls, &changes), Ok(()));
            let part = check(&calls, &changes[..1]);
            part.expect_err("a part of a transaction");
        }
    }

    #[test]
    fn lease_ends_only_after_ttl_or_revocation() {
        let grant = Action::Grant { lease: 7, seconds: 5 };
        let alive = CallResult::LeaseAlive { seconds: 5 };
        let step = Step::Put {
            key: "k".to_owned(),
            value: "a".to_owned(),
            lease: 7,
        };
        let write = Action::Write {
            only_if: None,
            steps: vec![step],
        };
        let calls = |seen: u64| {
            vec![
                call(0, Some(1), grant.clone(), alive.clone()),
                call(1, Some(2), write.clone(), written(2, 0)),
                get(3, seen, 0, 3, vec![]),
            ]
        };
        let attached = Pair {
            lease: 7,
            ..pair("k", "a", 2, 2, 1)
        };
        let changes = [change(attached.clone()), deletion(3)];
        assert_eq!(check(&calls(5), &changes), Ok(()));
        assert_rejected(&calls(4), &changes, "no client deleted");
        let mut kept = calls(5);
        kept.push(call(2, Some(3), Action::KeepAlive { lease: 7 }, alive.clone()));
        assert_rejected(&kept, &changes, "no client deleted");
        let mut revoked = calls(4);
        let done = CallResult::Done { revision: 3 };
        revoked.push(call(3, Some(4), Action::Revoke { lease: 7 }, done));
        assert_eq!(check(&revoked, &changes), Ok(()));
        let late = Pair {
            created: 4,
            revision: 4,
            ..attached
        };
        let changes = [changes.to_vec(), vec![change(late)]].concat();
        assert_rejected(&calls(5), &changes, "applied twice");
    }

    #[test]
    fn reads_must_respect_compaction() {
        let (a, b) = (pair("k", "a", 2, 2, 1), pair("k", "b", 2, 3, 2));
        let changes = [change(a.clone()), change(b)];
        let compact = Action::Compact { revision: 3 };
        let read = Action::Read {
            keys: Keys::one("k"),
            at: 2,
        };
        let mut calls = vec![
            put(1, Some(2), "a", 2),
            put(1, Some(2), "b", 3),
            call(4, Some(5), read, CallResult::Compacted),
        ];
        assert_rejected(&calls, &changes, "nothing above revision");
        calls.push(call(3, Some(4), compact, CallResult::Done { revision: 3 }));
        assert_eq!(check(&calls, &changes), Ok(()));
        calls.push(get(5, 6, 2, 3, vec![a]));
        assert_rejected(&calls, &changes, "already compacted");
    }

    #[test]
    fn watch_events_must_match_history() {
        let (a, b) = (pair("k", "a", 2, 2, 1), pair("k", "b", 2, 3, 2));
        let changes = [change(a.clone()), change(b.clone()), deletion(4)];
        let history = History::from_changes(&changes).expect("a history");
        let keys = Keys::one("k");
        let befores = [None, Some(a), Some(b)];
        let seen: Vec<WatchEvent> = changes
            .iter()
            .cloned()
            .zip(befores)
            .map(|(change, before)| WatchEvent {
                change,
                before,
                compacted: 0,
            })
            .collect();
        let part = |from, until, seen: &[_]| WatchRecord {
            from,
            until,
            seen: seen.to_vec(),
        };
        let check = |seen: &[WatchEvent]| {
            let parts = [part(2, 4, seen)];
            history.check_watched(&parts, &keys, true, 0)
        };
        assert_eq!(check(&seen), Ok(()));
        check(&seen[..2]).expect_err("the end is missing");
        check(&seen[1..]).expect_err("the beginning is missing");
        let gap = [&seen[..1], &seen[2..]].concat();
        check(&gap).expect_err("a gap");
        let twice = [&seen[..2], &seen[1..]].concat();
        check(&twice).expect_err("twice");
        let mut bare = seen.clone();
        bare[1].before = None;
        bare[1].compacted = 2;
        check(&bare).expect_err("the previous pair is missing");
        bare[1].compacted = 3;
        assert_eq!(check(&bare), Ok(()), "it may be compacted");
        bare[2].compacted = 4;
        bare[2].before = bare[0].change.pair.clone();
        check(&bare).expect_err("the previous pair is wrong");
        let short = [part(2, 3, &seen[..2])];
        let result = history.check_watched(&short, &keys, true, 0);
        result.expect_err("the end is missing");
        let parts = [part(2, 2, &seen[..1]), part(4, 4, &seen[2..])];
        assert_eq!(history.check_watched(&parts, &keys, true, 4), Ok(()));
        let result = history.check_watched(&parts, &keys, true, 3);
        result.expect_err("the revision was not compacted");
    }
}
