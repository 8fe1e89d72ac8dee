//! What holds after every entry, whatever the entry and the database contain.
//!
//! These are debug assertions, because all members apply the same entries and would panic together. They leave out what
//! stored data can violate: terms begin again after a restore, and a key may name a lease that does not exist.

use mvcc::{EventKind, Revision, RevisionEvents};

use super::StateMachine;
use crate::error::RequestError;

/// The numbers that show whether an entry has changed the state.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Counters {
    revision: Revision,
    compact_revision: Option<Revision>,
    auth_revision: u64,
    leases: usize,
    batch_operations: usize,
    /// The changes that wait for the watchers, the lease clocks and the tokens.
    notifications: usize,
}

impl StateMachine {
    pub(super) fn counters(&self) -> Counters {
        Counters {
            revision: self.store.revision(),
            compact_revision: self.store.compact_revision(),
            auth_revision: self.auth.revision(),
            leases: self.leases.len(),
            batch_operations: self.store.batch().operations(),
            notifications: self.changes.len() + self.lease_changes.len() + self.auth_changes.len(),
        }
    }

    /// Compares the state after an entry with the state `before` it.
    pub(super) fn debug_assert_entry_effect(&self, before: &Counters, rejection: Option<&RequestError>) {
        let after = self.counters();
        if let Some(error) = rejection {
            debug_assert_eq!(&after, before, "a rejected request changes nothing: {error:?}");
        }

        let new_revisions = after.revision.0 - before.revision.0;
        debug_assert!(matches!(new_revisions, 0 | 1), "an entry makes at most one revision");
        debug_assert!(
            after.auth_revision >= before.auth_revision,
            "the auth revision never decreases"
        );

        // This also holds for a revision that a restore has bumped: a store opens at its compaction or later.
        debug_assert!(
            after.compact_revision <= Some(after.revision),
            "the current revision stays readable"
        );
        debug_assert!(
            after.compact_revision >= before.compact_revision,
            "a compaction is never undone"
        );
    }

    /// Checks a finished write transaction, before it is queued for the watchers.
    pub(super) fn debug_assert_changes(&self, changed: &RevisionEvents) {
        if !cfg!(debug_assertions) {
            return;
        }

        let is_newest = self
            .changes
            .last()
            .is_none_or(|previous| previous.revision < changed.revision);
        debug_assert!(is_newest, "watchers get the revisions in order");

        // A start rebuilds the attachments from the records. If they differed from those in memory, a restarted member
        // would delete other keys with a lease than its peers. Only the last event is certainly its key's current state.
        let event = changed.events.last().expect("a revision has a change");
        let recorded = match event.kind {
            EventKind::Put => event.pair.lease.filter(|lease| self.leases.get(*lease).is_some()),
            EventKind::Delete => None,
        };
        debug_assert_eq!(
            self.leases.lease_of(event.pair.key()),
            recorded,
            "a key is attached to the lease in its record"
        );
    }
}
