//! Proposals that may have been lost in a change of leaders.
//!
//! Everything that a leader received and replicated is in the log before the first entry of the next leader. A
//! proposal that is not applied here by that entry was most probably lost, and fails at once; etcd lets it wait
//! for its timeout. It may still succeed, if its message was in transit to the old leader, which forwards it: the
//! error leaves the outcome open.

use std::collections::VecDeque;

use consensus::{Entry, Index, Term};
use state_machine::RequestId;

/// Number of proposals at which those without a waiting caller are dropped.
const REMEMBERED_MAX: usize = 16_384;

/// The proposals of this member that may still be in flight.
#[derive(Debug, Default)]
pub(crate) struct InFlightProposals {
    /// Proposals sent to the current leader.
    given: VecDeque<RequestId>,
    /// Proposals sent to earlier leaders.
    in_flight: Vec<RequestId>,
    /// The new leader's term, and the index of its first entry once that is committed.
    term: Term,
    begins: Option<Index>,
}

impl InFlightProposals {
    /// Records a proposal sent to the current leader.
    pub(crate) fn given(&mut self, id: RequestId, is_waiting: impl Fn(RequestId) -> bool) {
        if self.given.len() >= REMEMBERED_MAX {
            self.given.retain(|id| is_waiting(*id));
        }
        self.given.push_back(id);
    }

    /// Records that there is a leader again, in `term`. It is the same as before if the term has not risen.
    pub(crate) fn leader_changed(&mut self, term: Term) {
        if term == self.term {
            return;
        }
        self.in_flight.extend(self.given.drain(..));
        self.term = term;
        self.begins = None;
    }

    /// Records committed entries.
    pub(crate) fn committed(&mut self, entries: &[Entry]) {
        if self.begins.is_none() && !self.in_flight.is_empty() {
            let first = entries.iter().find(|entry| entry.term >= self.term);
            self.begins = first.map(|entry| entry.index);
        }
    }

    /// Returns the lost proposals, once everything up to `applied` is applied and its responses are sent.
    pub(crate) fn lost(&mut self, applied: Index) -> Vec<RequestId> {
        match self.begins {
            Some(begins) if begins <= applied => {
                self.begins = None;
                std::mem::take(&mut self.in_flight)
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use consensus::EntryKind;

    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            kind: EntryKind::Normal,
            term: Term(term),
            index: Index(index),
            data: Bytes::new(),
        }
    }

    #[test]
    fn what_the_next_leader_begins_without_is_told() {
        let mut in_flight = InFlightProposals::default();
        in_flight.given(RequestId(1), |_| true);
        in_flight.given(RequestId(2), |_| true);
        in_flight.committed(&[entry(5, 1)]);
        assert!(
            in_flight.lost(Index(5)).is_empty(),
            "the leader is the same"
        );
        in_flight.leader_changed(Term(2));
        in_flight.given(RequestId(3), |_| true);
        in_flight.committed(&[entry(6, 1)]);
        assert!(
            in_flight.lost(Index(6)).is_empty(),
            "the new leader has no entry yet"
        );
        in_flight.committed(&[entry(7, 1), entry(8, 2), entry(9, 2)]);
        assert!(
            in_flight.lost(Index(7)).is_empty(),
            "its first entry is not applied"
        );
        assert_eq!(in_flight.lost(Index(8)), [RequestId(1), RequestId(2)]);
        assert!(in_flight.lost(Index(9)).is_empty());
    }

    #[test]
    fn a_leader_that_was_out_of_sight_has_lost_nothing() {
        let mut in_flight = InFlightProposals::default();
        in_flight.leader_changed(Term(2));
        in_flight.given(RequestId(1), |_| true);
        in_flight.leader_changed(Term(2));
        in_flight.committed(&[entry(9, 2)]);
        assert!(in_flight.lost(Index(9)).is_empty());
    }

    #[test]
    fn no_more_is_remembered_than_waits() {
        let mut in_flight = InFlightProposals::default();
        for id in 0..100_000 {
            in_flight.given(RequestId(id), |id| id.0 % 1000 == 0);
        }
        assert!(in_flight.given.len() <= REMEMBERED_MAX);
    }
}
