//! This member's proposals, until their outcome is known.
//!
//! A proposal that is bound to a term is appended in that term or never. Terms only increase along the log. So once an
//! entry of a later term is committed, a proposal that has not appeared before it is lost, and can be proposed again.
//!
//! The outcome is unknown if the leader ran etcd or an earlier release, because they forward a late proposal to the next
//! leader, and if a snapshot may contain the proposal. Such a request fails at the same moment, instead of waiting for
//! its timeout. After a leadership transfer, forwarding is the usual case, so the proposal gets some time to arrive.
//! A proposal that is not repeatable fails in the same way.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consensus::{ConfigurationChange, Entry, EntryKind, Index, SnapshotMark, Term};
use state_machine::{RequestId, request_id_of};

use crate::raft_loop::{Proposal, ProposalContent};

/// What to do with a proposal that the log lacks.
pub(crate) enum Missing<T> {
    /// It will never be committed.
    Lost(Proposal<T>),
    Unknown(RequestId),
}

struct Sent<T> {
    term: Term,
    /// `None` if the proposal must not be repeated.
    proposal: Option<Proposal<T>>,
}

pub(crate) struct InFlightProposals<T> {
    uncommitted: BTreeMap<RequestId, Sent<T>>,
    unapplied: VecDeque<(Index, RequestId)>,
    /// The term of the last committed entry.
    committed_term: Term,
    /// Whether a proposal may have become missing since the last [`InFlightProposals::take_missing`].
    may_miss: bool,
    /// Until this time, the previous leader may still forward proposals.
    forwarded_until: Option<Duration>,
}

impl<T> InFlightProposals<T> {
    pub(crate) fn new() -> InFlightProposals<T> {
        InFlightProposals {
            uncommitted: BTreeMap::new(),
            unapplied: VecDeque::new(),
            committed_term: Term(0),
            may_miss: false,
            forwarded_until: None,
        }
    }

    /// Records a proposal that was given to the leader of `term`. Nobody waits for one with the ID 0.
    pub(crate) fn record(&mut self, proposal: Proposal<T>, term: Term, is_bound_to_term: bool) {
        let id = proposal.id;
        if id != RequestId(0) {
            let may_repeat = is_bound_to_term && proposal.is_repeatable;
            let proposal = may_repeat.then_some(proposal);
            self.uncommitted.insert(id, Sent { term, proposal });
        }
    }

    pub(crate) fn is_uncommitted(&self, id: RequestId) -> bool {
        self.uncommitted.contains_key(&id)
    }

    /// Keeps proposals with an unknown outcome from failing until `time`.
    pub(crate) fn wait_until(&mut self, time: Duration) {
        self.forwarded_until = Some(time);
    }

    /// Drops the proposals whose callers have stopped waiting.
    pub(crate) fn tick(&mut self, now: Duration, is_waiting: impl Fn(RequestId) -> bool) {
        self.may_miss |= self.forwarded_until.take_if(|until| *until <= now).is_some();
        self.uncommitted.retain(|id, _| is_waiting(*id));
    }

    /// Returns all proposals that are not applied.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = RequestId> {
        let uncommitted = std::mem::take(&mut self.uncommitted).into_keys();
        self.unapplied.drain(..).map(|(_, id)| id).chain(uncommitted)
    }

    /// Records committed entries. They must follow the earlier ones, or a snapshot, without a gap.
    pub(crate) fn committed(&mut self, entries: &[Entry]) {
        for entry in entries {
            // A member without proposals of its own need not decode the entry.
            if !self.uncommitted.is_empty()
                && let Some(id) = entry_id(entry)
                && self.uncommitted.remove(&id).is_some()
            {
                self.unapplied.push_back((entry.index, id));
            }
            self.advance_term(entry.term);
        }
    }

    /// Records that a snapshot replaces entries which this member has not seen.
    pub(crate) fn skipped_to(&mut self, snapshot: &SnapshotMark) {
        // The snapshot may contain these proposals, so repeating one could apply it twice.
        for sent in self.uncommitted.values_mut().filter(|sent| sent.term <= snapshot.term) {
            sent.proposal = None;
        }
        self.advance_term(snapshot.term);
    }

    fn advance_term(&mut self, term: Term) {
        self.may_miss |= term > self.committed_term;
        self.committed_term = self.committed_term.max(term);
    }

    pub(crate) fn applied(&mut self, index: Index) {
        while self.unapplied.pop_front_if(|(at, _)| *at <= index).is_some() {}
    }

    /// Returns the proposals of earlier terms that the log lacks, in the order of their IDs.
    pub(crate) fn take_missing(&mut self) -> Vec<Missing<T>> {
        if !std::mem::take(&mut self.may_miss) {
            return Vec::new();
        }

        // Only a proposal that cannot be repeated has a reason to wait for the previous leader to forward it.
        let committed_term = self.committed_term;
        let is_forwarding = self.forwarded_until.is_some();
        let is_missing = |_: &RequestId, sent: &mut Sent<T>| {
            let may_arrive = is_forwarding && sent.proposal.is_none();
            sent.term < committed_term && !may_arrive
        };

        let classify = |(id, sent): (RequestId, Sent<T>)| match sent.proposal {
            // Its entry would not have been recognized if it had another ID.
            Some(proposal) if content_id(&proposal.content) == Some(id) => Missing::Lost(proposal),
            _ => Missing::Unknown(id),
        };
        self.uncommitted.extract_if(.., is_missing).map(classify).collect()
    }
}

fn entry_id(entry: &Entry) -> Option<RequestId> {
    match entry.kind {
        EntryKind::Normal => request_id_of(&entry.data),
        EntryKind::ConfChange => Some(RequestId(ConfigurationChange::decode(&entry.data).ok()?.id)),
        EntryKind::ConfChangeV2 => None,
    }
}

fn content_id(content: &ProposalContent) -> Option<RequestId> {
    match content {
        ProposalContent::Request(data) => request_id_of(data),
        ProposalContent::Configuration(change) => Some(RequestId(change.id)),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// A request that has only a header with this ID, which must be below 128.
    fn request(id: u8) -> Bytes {
        vec![0xa2, 0x06, 2, 0x08, id].into()
    }

    fn sent(proposals: &[(u8, u64, bool)]) -> InFlightProposals<()> {
        let mut in_flight = InFlightProposals::new();
        for &(id, term, is_bound) in proposals {
            let proposal = Proposal {
                id: RequestId(id.into()),
                content: ProposalContent::Request(request(id)),
                required_leader_term: None,
                is_repeatable: true,
                trace: None,
            };
            in_flight.record(proposal, Term(term), is_bound);
        }
        in_flight
    }

    fn commit(in_flight: &mut InFlightProposals<()>, id: u8, term: u64) {
        in_flight.committed(&[Entry {
            kind: EntryKind::Normal,
            term: Term(term),
            index: Index(id.into()),
            data: request(id),
        }]);
    }

    fn check(in_flight: &mut InFlightProposals<()>, expected: &[&str]) {
        let describe = |missing: &Missing<()>| match missing {
            Missing::Lost(proposal) => format!("{} lost", proposal.id.0),
            Missing::Unknown(id) => format!("{} unknown", id.0),
        };
        assert_eq!(
            in_flight.take_missing().iter().map(describe).collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn only_a_bound_proposal_that_a_later_term_lacks_is_repeated() {
        let mut in_flight = sent(&[(1, 1, true), (2, 1, true), (3, 1, false), (4, 2, true)]);
        commit(&mut in_flight, 1, 1);
        check(&mut in_flight, &[]);
        commit(&mut in_flight, 9, 2);
        check(&mut in_flight, &["2 lost", "3 unknown"]);
        assert_eq!(in_flight.take_all().collect::<Vec<_>>(), [RequestId(1), RequestId(4)]);
    }

    #[test]
    fn proposal_that_a_snapshot_may_contain_is_not_repeated() {
        let mut in_flight = sent(&[(1, 2, true), (2, 3, true)]);
        in_flight.skipped_to(&SnapshotMark {
            term: Term(2),
            ..SnapshotMark::default()
        });
        commit(&mut in_flight, 9, 4);
        check(&mut in_flight, &["1 unknown", "2 lost"]);
    }

    #[test]
    fn unbound_proposals_get_time_to_be_forwarded_after_a_transfer() {
        let mut in_flight = sent(&[(1, 1, false), (2, 1, false), (3, 1, true), (4, 1, false)]);
        in_flight.wait_until(Duration::from_secs(1));
        commit(&mut in_flight, 1, 2);
        check(&mut in_flight, &["3 lost"]);
        in_flight.tick(Duration::from_secs(1), |id| id != RequestId(4));
        check(&mut in_flight, &["2 unknown"]);
    }
}
