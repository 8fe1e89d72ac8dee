//! Catches up unsynced watchers by reading their missed events from history.
//!
//! A catch-up step has two passes: [`CatchUp::plan`] finds and measures the events, and [`CatchUpPlan::read`] encodes
//! them. Between the passes, the caller reserves that much memory.

use std::collections::{HashMap, VecDeque};
use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use mvcc::{ChangePosition, MvccError, Revision, View};

use crate::cohorts::{CohortIndex, UnsyncedWatcher};
use crate::event::{EncodedEvents, Encoder, EventField, Recipient};
use crate::limits::Limits;
use crate::missed::MissedChanges;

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
    /// The positions of the events that match a watcher.
    positions: Vec<ChangePosition>,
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
            positions: Vec::new(),
            bytes: 0,
        };
        plan.measure(
            self.limits.catch_up_revisions,
            bytes_max.min(self.limits.catch_up_bytes),
        )?;
        Ok(plan)
    }
}

impl CatchUpPlan<'_> {
    /// Finds the events of the step, and computes their size. The step ends before the first revision that would take
    /// it above one of the limits.
    fn measure(&mut self, revisions_max: i64, bytes_max: usize) -> Result<(), MvccError> {
        // Watchers share events. `sent` counts an event once per watcher; `encoded` counts it once per encoding (with
        // and without `prev_kv`).
        let (mut sent, mut encoded) = (0, 0);
        // The size of the step before revision `current`.
        let (mut current, mut before) = (Revision(0), 0);
        let mut revisions = 0;
        MissedChanges::new(self.view, &self.cohort_index).read(|event, recipients| {
            if event.position.revision > current {
                (current, before) = (event.position.revision, self.bytes);
                revisions += 1;
            }

            let mut lengths = [None, None];
            for &Recipient { group_id, prev_kv } in recipients {
                let length = match &mut lengths[usize::from(prev_kv)] {
                    Some(length) => *length,
                    unknown => {
                        let length = EventField::read(event, prev_kv, self.view)?.encoded_len();
                        encoded += length;
                        *unknown.insert(length)
                    }
                };
                sent += length * self.cohort_index.cohorts[group_id].len();
            }

            if revisions > revisions_max || (sent > bytes_max && before > 0) {
                (self.step.up_to, self.bytes) = (Revision(current.0 - 1), before);
                self.positions.retain(|position| position.revision < current);
                return Ok(Break(()));
            }
            self.bytes = sent.min(bytes_max).max(encoded);
            if !recipients.is_empty() {
                self.positions.push(event.position);
            }
            Ok(Continue(()))
        })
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
        for event in self.view.events_at(self.positions) {
            let event = event?;
            self.cohort_index.find(&event, &mut recipients);
            encoder.add(self.view, &event, &recipients)?;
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
