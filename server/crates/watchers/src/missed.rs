//! Reads the changes that unsynced watchers have missed.
//!
//! A scan of the history is cheapest if most changes are watched, and a search of the store's key index if few are.
//! Which case applies is not known in advance. So the reader scans, and from time to time tries a search whose budget
//! is proportional to the records that it has read in vain. The total cost is within a constant factor of the cheaper
//! method.

use std::ops::ControlFlow::{self, Break, Continue};

use mvcc::{ChangePosition, Event, FoundChanges, MvccError, View};

use crate::cohorts::CohortIndex;
use crate::event::Recipient;

/// The number of unwatched records that a scan reads before it tries a search. A watcher that is only a few revisions
/// behind thus needs no snapshot of the index.
const SKIPPED_BEFORE_SEARCH: usize = 16;
/// Visiting this many entries of the index costs about as much as reading one record.
const INDEX_ENTRIES_PER_RECORD: usize = 16;
/// After a search has exceeded its budget, the next one waits for a budget that is this many times as large.
const BUDGET_GROWTH: usize = 4;
/// Maximum number of changes that one search returns. That is enough for a step of small revisions, and takes 32 KiB.
const FOUND_CHANGES_MAX: usize = 1024;

/// Reads the changes of the watched keys.
pub(crate) struct MissedChanges<'a> {
    view: &'a View,
    cohorts: &'a CohortIndex,
    /// The number of records that were read, but are not watched.
    pub(crate) skipped: usize,
}

impl<'a> MissedChanges<'a> {
    pub(crate) fn new(view: &'a View, cohorts: &'a CohortIndex) -> MissedChanges<'a> {
        MissedChanges {
            view,
            cohorts,
            skipped: 0,
        }
    }

    /// Passes each change and its recipients to `visit`, in order, until that breaks. No cohort's next revision may
    /// be compacted.
    pub(crate) fn read(
        &mut self,
        mut visit: impl FnMut(&Event, &[Recipient]) -> Result<ControlFlow<()>, MvccError>,
    ) -> Result<(), MvccError> {
        let Some(first) = self.cohorts.ranges().map(|(_, next)| next).min() else {
            return Ok(());
        };
        let mut from = ChangePosition::first(first);
        let mut recipients = Vec::new();
        while from.revision <= self.view.revision() {
            let Continue(found) = self.scan(from, &mut visit)? else {
                break;
            };
            for event in self.view.events_at(found.positions) {
                let event = event?;
                if !self.cohorts.find(&event, &mut recipients) {
                    let position = event.position;
                    return Err(MvccError::ChangedKey { position });
                }
                if visit(&event, &recipients)?.is_break() {
                    return Ok(());
                }
            }
            from = found.end;
        }
        Ok(())
    }

    /// Scans the history until a search succeeds, and returns its result. Breaks if the history ends or `visit` breaks.
    fn scan(
        &mut self,
        from: ChangePosition,
        visit: &mut impl FnMut(&Event, &[Recipient]) -> Result<ControlFlow<()>, MvccError>,
    ) -> Result<ControlFlow<(), FoundChanges>, MvccError> {
        let mut search_at = self.skipped + SKIPPED_BEFORE_SEARCH;
        let mut recipients = Vec::new();
        for event in self.view.history_from(from)? {
            let event = event?;
            if self.cohorts.find(&event, &mut recipients) {
                if visit(&event, &recipients)?.is_break() {
                    break;
                }
                continue;
            }

            self.skipped += 1;
            if self.skipped == search_at {
                let (ranges, budget) = (self.cohorts.ranges(), self.skipped * INDEX_ENTRIES_PER_RECORD);
                if let Some(found) = self
                    .view
                    .find_changes(ranges, event.position, FOUND_CHANGES_MAX, budget)
                {
                    return Ok(Continue(found));
                }
                search_at *= BUDGET_GROWTH;
            }
        }
        Ok(Break(()))
    }
}
