//! Groups the unsynced watchers of a stream, and matches changes to the groups.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use mvcc::{Event, KeyRange, Revision};

use crate::event::Recipient;
use crate::filter::WatchFilter;
use crate::key_index::KeyIndex;

/// A watcher that is behind the store's revision.
#[derive(Debug, Clone)]
pub(crate) struct UnsyncedWatcher {
    pub(crate) id: i64,
    pub(crate) interest: Arc<WatchFilter>,
    /// The first revision that the watcher has not received.
    pub(crate) next: Revision,
}

/// Watchers indexed by their key ranges.
#[derive(Default)]
pub(crate) struct CohortIndex {
    index: KeyIndex,
    /// Cohorts: groups of watchers with the same filter and the same next revision, which therefore get the same
    /// events.
    pub(crate) cohorts: Vec<Vec<UnsyncedWatcher>>,
}

impl CohortIndex {
    pub(crate) fn new(unsynced: VecDeque<UnsyncedWatcher>) -> CohortIndex {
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

    /// The keys and the next revision of each cohort.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (&KeyRange, Revision)> {
        let watchers = self.cohorts.iter().map(|cohort| &cohort[0]);
        watchers.map(|watcher| (&watcher.interest.keys, watcher.next))
    }

    /// Replaces `recipients` with the cohorts that match an event. Returns whether the event is in one of the
    /// [ranges](CohortIndex::ranges), even if the watchers filter out its type.
    pub(crate) fn find(&self, event: &Event, recipients: &mut Vec<Recipient>) -> bool {
        recipients.clear();
        let mut is_watched = false;
        self.index.find(&event.pair.key_bytes(), |group_id| {
            let UnsyncedWatcher { interest, next, .. } = &self.cohorts[group_id][0];
            if *next > event.position.revision {
                return;
            }
            is_watched = true;
            if interest.matches_kind(event) {
                let prev_kv = interest.prev_kv;
                recipients.push(Recipient { group_id, prev_kv });
            }
        });
        is_watched
    }
}
