//! Proposals that may have been lost in a change of leaders.
//!
//! Every proposal that a leader received and replicated is in the log before the next leader's first entry. A proposal
//! that is still not applied when that entry is applied was most probably lost, so it fails immediately; etcd lets it
//! wait for its timeout. The proposal may still succeed if it was in transit to the old leader, which forwards it. The
//! error therefore reports an unknown outcome. After a leadership transfer that is the usual case, so proposals then
//! get some time to arrive.

use std::collections::VecDeque;
use std::time::Duration;

use consensus::{Entry, Index, Term};
use state_machine::RequestId;

/// When this many proposals are tracked, those without a waiting caller are removed from the list.
const TRACKED_MAX: usize = 16_384;

/// The proposals of this member that may still be in flight.
#[derive(Debug, Default)]
pub(crate) struct InFlightProposals {
    /// Proposals sent to the current leader.
    current: VecDeque<RequestId>,
    /// Proposals sent to earlier leaders.
    in_flight: Vec<RequestId>,
    /// The new leader's term, and the index of its first entry once that is committed.
    term: Term,
    term_start: Option<Index>,
    /// Until this time, the previous leader may still forward proposals.
    forwarded_until: Option<Duration>,
}

impl InFlightProposals {
    /// Records a proposal sent to the current leader.
    pub(crate) fn record(&mut self, id: RequestId, is_waiting: impl Fn(RequestId) -> bool) {
        if self.current.len() >= TRACKED_MAX {
            self.current.retain(|id| is_waiting(*id));
        }
        self.current.push_back(id);
    }

    /// Records that a leader is known again, in `term`. If the term has not increased, the leader is the same as
    /// before.
    pub(crate) fn leader_changed(&mut self, term: Term) {
        if term == self.term {
            return;
        }
        self.in_flight.extend(self.current.drain(..));
        self.term = term;
        self.term_start = None;
    }

    /// Keeps proposals from counting as lost until `time`.
    pub(crate) fn wait_until(&mut self, time: Duration) {
        self.forwarded_until = Some(time);
    }

    pub(crate) fn tick(&mut self, now: Duration) {
        self.forwarded_until.take_if(|until| *until <= now);
    }

    /// Returns all proposals.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = RequestId> {
        self.in_flight.drain(..).chain(self.current.drain(..))
    }

    /// Records committed entries.
    pub(crate) fn committed(&mut self, entries: &[Entry]) {
        if self.term_start.is_none() && !self.in_flight.is_empty() {
            let first = entries.iter().find(|entry| entry.term >= self.term);
            self.term_start = first.map(|entry| entry.index);
        }
    }

    /// Returns the lost proposals, once everything up to `applied` is applied and its responses are sent.
    pub(crate) fn take_lost(&mut self, applied: Index) -> Vec<RequestId> {
        match self.term_start {
            Some(term_start) if term_start <= applied && self.forwarded_until.is_none() => {
                self.term_start = None;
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
    fn proposals_missing_from_new_term_are_reported_lost() {
        let mut in_flight = InFlightProposals::default();
        in_flight.record(RequestId(1), |_| true);
        in_flight.record(RequestId(2), |_| true);
        in_flight.committed(&[entry(5, 1)]);
        assert!(in_flight.take_lost(Index(5)).is_empty(), "the leader is the same");
        in_flight.leader_changed(Term(2));
        in_flight.record(RequestId(3), |_| true);
        in_flight.committed(&[entry(6, 1)]);
        assert!(
            in_flight.take_lost(Index(6)).is_empty(),
            "the new leader has no entry yet"
        );
        in_flight.committed(&[entry(7, 1), entry(8, 2), entry(9, 2)]);
        assert!(
            in_flight.take_lost(Index(7)).is_empty(),
            "its first entry is not applied"
        );
        assert_eq!(in_flight.take_lost(Index(8)), [RequestId(1), RequestId(2)]);
        assert!(in_flight.take_lost(Index(9)).is_empty());
    }

    #[test]
    fn proposals_are_not_reported_lost_when_leader_returns_in_the_same_term() {
        let mut in_flight = InFlightProposals::default();
        in_flight.leader_changed(Term(2));
        in_flight.record(RequestId(1), |_| true);
        in_flight.leader_changed(Term(2));
        in_flight.committed(&[entry(9, 2)]);
        assert!(in_flight.take_lost(Index(9)).is_empty());
    }

    #[test]
    fn tracked_proposals_are_bounded() {
        let mut in_flight = InFlightProposals::default();
        for id in 0..100_000 {
            in_flight.record(RequestId(id), |id| id.0 % 1000 == 0);
        }
        assert!(in_flight.current.len() <= TRACKED_MAX);
    }
}
