//! Catches up unsynced watchers by reading their missed events from history.
//!
//! A step has two passes: [`CatchUp::plan`] measures the events, and [`CatchUpPlan::read`] encodes them. In between,
//! the caller acquires the memory.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Event, Fault, ReadError, Revision, View};

use crate::event::{Encoded, Encoder, Field, Recipient};
use crate::interest::Interest;
use crate::key_index::KeyIndex;
use crate::limits::Limits;

/// A watcher that is behind the store's revision.
#[derive(Debug, Clone)]
pub(crate) struct Behind {
    pub(crate) id: i64,
    pub(crate) interest: Arc<Interest>,
    /// The first revision that it has not received.
    pub(crate) next: Revision,
}

/// The unsynced watchers of a stream.
pub struct CatchUp {
    pub(crate) behind: Vec<Behind>,
    pub(crate) limits: Limits,
}

/// A step whose size is known, and whose events are not in memory yet.
pub struct Plan<'a> {
    view: &'a View,
    /// The step, without its `deliveries`.
    step: Step,
    interested: Interested,
    /// The first revision with an event that matches a watcher.
    first: Option<Revision>,
    bytes: usize,
}

/// The events that [`CatchUpPlan::read`] has found.
pub struct Step {
    /// Watchers whose next revision has been compacted.
    pub(crate) compacted: VecDeque<Behind>,
    /// The oldest revision that has not been compacted.
    pub(crate) compact_revision: Revision,
    /// The other watchers, each with its events.
    pub(crate) told: VecDeque<(Behind, Encoded)>,
    /// The revision up to which those events are complete.
    pub(crate) up_to: Revision,
    /// The newest revision when the step began.
    pub(crate) revision: Revision,
    events: usize,
}

impl Step {
    /// The number of events, counted once per watcher.
    #[must_use]
    pub fn events(&self) -> usize {
        self.events
    }
}

impl CatchUp {
    /// Chooses the next revisions for the watchers that are furthest behind, and for all others that also need these
    /// revisions. Their events take at most `bytes_max`, unless they belong to a single revision. Reads from disk, so
    /// it must run on a thread that may block.
    pub fn plan<'a>(&self, view: &'a View, bytes_max: usize) -> Result<Plan<'a>, Fault> {
        let revision = view.revision();
        let compact_revision = view.compact_revision().unwrap_or(Revision(0));
        let (compacted, behind): (VecDeque<_>, VecDeque<_>) =
            (self.behind.iter().cloned()).partition(|watcher| watcher.next < compact_revision);
        let from = behind.iter().map(|watcher| watcher.next).min();
        let mut plan = Plan {
            view,
            step: Step {
                compacted,
                compact_revision,
                told: VecDeque::new(),
                up_to: revision,
                revision,
                events: 0,
            },
            interested: Interested::new(behind),
            first: None,
            bytes: 0,
        };
        if let Some(from) = from {
            plan.step.up_to = Revision(from.0.saturating_add(self.limits.read - 1)).min(revision);
            plan.measure(from, bytes_max.min(self.limits.read_bytes))?;
        }
        Ok(plan)
    }
}

impl Plan<'_> {
    /// Ends the step before the revision that would exceed `bytes_max`.
    fn measure(&mut self, from: Revision, bytes_max: usize) -> Result<(), Fault> {
        // Watchers share their events: `sent` counts an event for each watcher, `encoded` once for each form.
        let (mut sent, mut encoded) = (0, 0);
        // The size of the step before revision `current`.
        let (mut current, mut before) = (from, 0);
        let mut recipients = Vec::new();
        for event in history(self.view, from, self.step.up_to)? {
            let event = event?;
            if event.position.revision > current {
                (current, before) = (event.position.revision, self.bytes);
            }
            self.interested.find(&event, &mut recipients);
            let mut lengths = [None, None];
            for &Recipient { number, previous } in &recipients {
                let length = match &mut lengths[usize::from(previous)] {
                    Some(length) => *length,
                    unknown => {
                        let length = Field::read(&event, previous, self.view)?.encoded_len();
                        encoded += length;
                        *unknown.insert(length)
                    }
                };
                sent += length * self.interested.cohorts[number].len();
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

    /// Reads and encodes the events. Every buffer passes through `attach_permit`, which can attach a memory permit to
    /// it.
    pub fn read(self, keep: impl Fn(Bytes) -> Bytes) -> Result<Step, Fault> {
        let (mut encoder, mut recipients) = (Encoder::default(), Vec::new());
        let mut step = self.step;
        if let Some(first) = self.first {
            for event in history(self.view, first, step.up_to)? {
                let event = event?;
                self.interested.find(&event, &mut recipients);
                encoder.add(self.view, &event, &recipients)?;
            }
        }
        let mut found: HashMap<usize, Encoded> = encoder.finish(keep).collect();
        for (number, cohort) in self.interested.cohorts.into_iter().enumerate() {
            let encoded = found.remove(&number).unwrap_or_default();
            step.events += encoded.events * cohort.len();
            let told = cohort.into_iter().map(|watcher| (watcher, encoded.clone()));
            step.told.extend(told);
        }
        Ok(step)
    }
}

/// The events from revision `first`, which is not compacted, up to `last`.
fn history(
    view: &View,
    first: Revision,
    last: Revision,
) -> Result<impl Iterator<Item = Result<Event, Fault>>, Fault> {
    let is_past = move |event: &Event| event.position.revision > last;
    match view.history(first) {
        Ok(events) => Ok(events.take_while(move |event| !event.as_ref().is_ok_and(is_past))),
        Err(ReadError::Fault(fault)) => Err(fault),
        Err(ReadError::Refused(_)) => unreachable!("checked against the same view"),
    }
}

/// Watchers indexed by their key ranges.
#[derive(Default)]
struct Interested {
    index: KeyIndex,
    /// Watchers with the same interest and the same next revision, which therefore get the same events.
    cohorts: Vec<Vec<Behind>>,
}

impl Interested {
    fn new(behind: VecDeque<Behind>) -> Interested {
        let mut numbers = HashMap::new();
        let mut interested = Interested::default();
        for watcher in behind {
            let key = (watcher.interest.clone(), watcher.next);
            let number = *numbers.entry(key).or_insert_with(|| {
                let number = interested.cohorts.len();
                interested.index.insert(&watcher.interest.keys, number);
                interested.cohorts.push(Vec::new());
                number
            });
            interested.cohorts[number].push(watcher);
        }
        interested
    }

    /// Replaces `recipients` with the cohorts that match an event.
    fn find(&self, event: &Event, recipients: &mut Vec<Recipient>) {
        recipients.clear();
        self.index.find(&event.pair.key_bytes(), |number| {
            let Behind { interest, next, .. } = &self.cohorts[number][0];
            if *next <= event.position.revision && interest.wants(event) {
                let previous = interest.previous;
                recipients.push(Recipient { number, previous });
            }
        });
    }
}
