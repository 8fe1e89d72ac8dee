//! Catches up unsynced watchers by reading their missed events from history.
//!
//! A catch-up step has two passes: [`CatchUp::plan`] computes the size of the events, and [`CatchUpPlan::read`] encodes
//! them. Between the passes, the caller reserves that much memory.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Event, MvccError, ReadError, Revision, View};

use crate::event::{EncodedEvents, Encoder, EventField, Recipient};
use crate::filter::WatchFilter;
use crate::key_index::KeyIndex;
use crate::limits::Limits;

/// A watcher that is behind the store's revision.
#[derive(Debug, Clone)]
pub(crate) struct UnsyncedWatcher {
    pub(crate) id: i64,
    pub(crate) interest: Arc<WatchFilter>,
    /// The first revision that the watcher has not received.
    pub(crate) next: Revision,
}

/// The unsynced watchers of a stream.
pub struct CatchUp {
    pub(crate) unsynced: Vec<UnsyncedWatcher>,
    pub(crate) limits: Limits,
}

/// A planned catch-up step. The size of its events is known, but the events are not in memory yet.
pub struct CatchUpPlan<'a> {
    view: &'a View,
    /// The step, without its `deliveries`.
    step: CatchUpStep,
    cohort_index: CohortIndex,
    /// The first revision with an event that matches a watcher.
    first: Option<Revision>,
    bytes: usize,
}

/// The events that [`CatchUpPlan::read`] has found.
pub struct CatchUpStep {
    /// Watchers whose next revision has been compacted.
    pub(crate) compacted: VecDeque<UnsyncedWatcher>,
    /// The oldest revision that has not been compacted.
    pub(crate) compact_revision: Revision,
    /// The watchers that are not in `compacted`, each with its events.
    pub(crate) deliveries: VecDeque<(UnsyncedWatcher, EncodedEvents)>,
    /// The revision up to which the events in `deliveries` are complete.
    pub(crate) up_to: Revision,
    /// The newest revision when the step began.
    pub(crate) revision: Revision,
    events: usize,
}

impl CatchUpStep {
    /// The number of events, counted once per watcher.
    #[must_use]
    pub fn events(&self) -> usize {
        self.events
    }
}

impl CatchUp {
    /// Plans the next catch-up step. The step covers the next revisions of the watchers that are furthest behind, and
    /// includes all other watchers that need those revisions. The events take at most `bytes_max` bytes, unless they
    /// belong to a single revision. This method reads from disk, so it must run on a thread that may block.
    pub fn plan<'a>(&self, view: &'a View, bytes_max: usize) -> Result<CatchUpPlan<'a>, MvccError> {
        let revision = view.revision();
        let compact_revision = view.compact_revision().unwrap_or(Revision(0));
        let (compacted, unsynced): (VecDeque<_>, VecDeque<_>) =
            (self.unsynced.iter().cloned()).partition(|watcher| watcher.next < compact_revision);
        let from = unsynced.iter().map(|watcher| watcher.next).min();
        let mut plan = CatchUpPlan {
            view,
            step: CatchUpStep {
                compacted,
                compact_revision,
                deliveries: VecDeque::new(),
                up_to: revision,
                revision,
                events: 0,
            },
            cohort_index: CohortIndex::new(unsynced),
            first: None,
            bytes: 0,
        };
        if let Some(from) = from {
            plan.step.up_to = Revision(from.0.saturating_add(self.limits.catch_up_revisions - 1)).min(revision);
            plan.measure(from, bytes_max.min(self.limits.catch_up_bytes))?;
        }
        Ok(plan)
    }
}

impl CatchUpPlan<'_> {
    /// Computes the size of the step, and ends the step before the first revision that would take it above `bytes_max`.
    fn measure(&mut self, from: Revision, bytes_max: usize) -> Result<(), MvccError> {
        // Watchers share events. `sent` counts an event once per watcher; `encoded` counts it once per encoding (with
        // and without `prev_kv`).
        let (mut sent, mut encoded) = (0, 0);
        // The size of the step before revision `current`.
        let (mut current, mut before) = (from, 0);
        let mut recipients = Vec::new();
        for event in history(self.view, from, self.step.up_to)? {
            let event = event?;
            if event.position.revision > current {
                (current, before) = (event.position.revision, self.bytes);
            }
            self.cohort_index.find(&event, &mut recipients);
            let mut lengths = [None, None];
            for &Recipient { group_id, prev_kv } in &recipients {
                let length = match &mut lengths[usize::from(prev_kv)] {
                    Some(length) => *length,
                    unknown => {
                        let length = EventField::read(&event, prev_kv, self.view)?.encoded_len();
                        encoded += length;
                        *unknown.insert(length)
                    }
                };
                sent += length * self.cohort_index.cohorts[group_id].len();
                self.first.get_or_insert(current);
            }
            if sent > bytes_max && before > 0 {
                (self.step.up_to, self.bytes) = (Revision(current.0 - 1), before);
                break;
            }
            self.bytes = sent.min(bytes_max).max(encoded);
        }
        Ok(())
    }

    /// The memory that the events of the step take until they are sent.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reads and encodes the events. Every buffer is passed to `attach_permit`, so that the caller can attach a memory
    /// permit to the buffer.
    pub fn read(self, attach_permit: impl Fn(Bytes) -> Bytes) -> Result<CatchUpStep, MvccError> {
        let (mut encoder, mut recipients) = (Encoder::default(), Vec::new());
        let mut step = self.step;
        if let Some(first) = self.first {
            for event in history(self.view, first, step.up_to)? {
                let event = event?;
                self.cohort_index.find(&event, &mut recipients);
                encoder.add(self.view, &event, &recipients)?;
            }
        }
        let mut found: HashMap<usize, EncodedEvents> = encoder.finish(attach_permit).collect();
        for (number, cohort) in self.cohort_index.cohorts.into_iter().enumerate() {
            let encoded = found.remove(&number).unwrap_or_default();
            step.events += encoded.events * cohort.len();
            let deliveries = cohort.into_iter().map(|watcher| (watcher, encoded.clone()));
            step.deliveries.extend(deliveries);
        }
        Ok(step)
    }
}

/// Reads the events from revision `first` up to `last`. Revision `first` must not have been compacted.
fn history(
    view: &View,
    first: Revision,
    last: Revision,
) -> Result<impl Iterator<Item = Result<Event, MvccError>>, MvccError> {
    let is_past = move |event: &Event| event.position.revision > last;
    match view.history(first) {
        Ok(events) => Ok(events.take_while(move |event| !event.as_ref().is_ok_and(is_past))),
        Err(ReadError::Fatal(error)) => Err(error),
        Err(ReadError::Rejected(_)) => unreachable!("checked against the same view"),
    }
}

/// Watchers indexed by their key ranges.
#[derive(Default)]
struct CohortIndex {
    index: KeyIndex,
    /// Cohorts: groups of watchers with the same filter and the same next revision, which therefore get the same
    /// events.
    cohorts: Vec<Vec<UnsyncedWatcher>>,
}

impl CohortIndex {
    fn new(unsynced: VecDeque<UnsyncedWatcher>) -> CohortIndex {
        let mut numbers = HashMap::new();
        let mut cohort_index = CohortIndex::default();
        for watcher in unsynced {
            let key = (watcher.interest.clone(), watcher.next);
            let number = *numbers.entry(key).or_insert_with(|| {
                let number = cohort_index.cohorts.len();
                cohort_index.index.insert(&watcher.interest.keys, number);
                cohort_index.cohorts.push(Vec::new());
                number
            });
            cohort_index.cohorts[number].push(watcher);
        }
        cohort_index
    }

    /// Replaces `recipients` with the cohorts that match an event.
    fn find(&self, event: &Event, recipients: &mut Vec<Recipient>) {
        recipients.clear();
        self.index.find(&event.pair.key_bytes(), |group_id| {
            let UnsyncedWatcher { interest, next, .. } = &self.cohorts[group_id][0];
            if *next <= event.position.revision && interest.matches_kind(event) {
                let prev_kv = interest.prev_kv;
                recipients.push(Recipient { group_id, prev_kv });
            }
        });
    }
}
