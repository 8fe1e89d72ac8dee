//! Which hashes members compare, and what a difference means.

use mvcc::{ReadError, Revision, View};
use serde::{Deserialize, Serialize};
use state_machine::{Auth, StateMachineError};

/// A part of the data. All undamaged members that can hash it get the same result. It is sent between members of
/// different releases, so the meaning of a variant must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataPart {
    /// See [`View::scrub`].
    Records {
        /// The first revision.
        first: i64,
        /// The last revision.
        last: i64,
        /// Records that a compaction at this revision deletes are left out.
        floor: i64,
    },
    /// The records that a compaction has read.
    Compaction {
        /// The revision of the compaction.
        revision: i64,
        /// The revision of the compaction before it.
        previous: Option<i64>,
    },
    /// The store's revision. Nothing else shows that a member of an idle cluster has lost its newest records.
    Revision {
        /// The index of the last applied entry.
        applied: u64,
    },
    /// The stored users and roles.
    Auth {
        /// The auth revision.
        revision: u64,
    },
}

impl DataPart {
    /// The hash in `view`, which has the entries up to `applied_index`. The caller must have applied all entries that
    /// the member who chose the part had applied. `None` if the view does not have the part.
    ///
    /// # Errors
    /// If the data is damaged.
    pub fn hash(self, view: &View, applied_index: u64) -> Result<Option<u64>, StateMachineError> {
        Ok(match self {
            DataPart::Records { first, last, floor } => {
                match view.scrub(Revision(first)..=Revision(last), Revision(floor), usize::MAX) {
                    Ok(step) => Some(step.hash.into()),
                    Err(ReadError::Rejected(_)) => None,
                    Err(ReadError::Fatal(error)) => return Err(error.into()),
                }
            }
            DataPart::Compaction { revision, previous } => view
                .compaction_hashes()
                .iter()
                .find(|it| it.revision.0 == revision && it.compact_revision == previous.map(Revision))
                .map(|it| it.hash.into()),
            DataPart::Revision { applied } => (applied == applied_index).then(|| view.revision().0.cast_unsigned()),
            DataPart::Auth { revision } => {
                let stored = Auth::load(view.committed())?;
                (stored.revision() == revision).then(|| stored.permissions_hash().into())
            }
        })
    }

    /// The compactions whose hashes `view` has, oldest first.
    #[must_use]
    pub fn compactions(view: &View) -> Vec<DataPart> {
        view.compaction_hashes()
            .iter()
            .map(|it| DataPart::Compaction {
                revision: it.revision.0,
                previous: it.compact_revision.map(|revision| revision.0),
            })
            .collect()
    }
}

impl std::fmt::Display for DataPart {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DataPart::Records { first, last, .. } => write!(formatter, "revisions {first} to {last}"),
            DataPart::Compaction { revision, .. } => write!(formatter, "the compaction at revision {revision}"),
            DataPart::Revision { applied } => write!(formatter, "the revision at log index {applied}"),
            DataPart::Auth { .. } => write!(formatter, "users and roles"),
        }
    }
}

/// The hashes of one part, as one member sees them.
#[derive(Debug, Clone)]
pub struct Ballot {
    /// `None` if this member's data is unreadable.
    pub own: Option<u64>,
    /// Whether this member is a voter.
    pub is_voter: bool,
    /// Whether this member has a [`CopyMarker`](crate::CopyMarker).
    pub is_copy: bool,
    /// The hashes of other voters without that marker.
    pub others: Vec<u64>,
    /// The hashes of other voters with it.
    pub copies: Vec<u64>,
    /// The number of all voters, including those without a hash.
    pub voters: usize,
}

/// What a [`Ballot`] says about this member's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// A majority has the same data.
    Confirmed,
    /// No hash differs, but there are too few.
    Unconfirmed,
    /// Some member is damaged, and no majority says which.
    Disputed,
    /// A majority has other data, and can continue without this member.
    Outvoted,
}

impl Ballot {
    /// Counts the votes. A copy repeats the damage of its source, so copies count only while no hashes differ.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let majority = self.voters / 2 + 1;
        let is_unanimous = self.is_unanimous();
        let counted = self.others.iter().chain(self.copies.iter().filter(|_| is_unanimous));
        let votes = |hash: u64| counted.clone().filter(|other| **other == hash).count();
        let own_vote = usize::from(self.is_voter && (is_unanimous || !self.is_copy));
        if self.own.is_some_and(|own| votes(own) + own_vote >= majority) {
            return Verdict::Confirmed;
        }
        // The only voter does not outvote a learner: either could be damaged.
        if counted.clone().any(|other| votes(*other) >= majority.max(2)) {
            return Verdict::Outvoted;
        }
        if self.own.is_some() && is_unanimous {
            Verdict::Unconfirmed
        } else {
            Verdict::Disputed
        }
    }

    /// Whether every voter has provided the same hash as this member.
    #[must_use]
    pub fn is_confirmed_by_all(&self) -> bool {
        let present = self.others.len() + self.copies.len() + usize::from(self.is_voter);
        self.own.is_some() && self.is_unanimous() && present == self.voters
    }

    fn is_unanimous(&self) -> bool {
        let mut hashes = self.own.iter().chain(&self.others).chain(&self.copies);
        let first = hashes.next();
        hashes.all(|hash| Some(hash) == first)
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Confirmed, Disputed, Outvoted, Unconfirmed};
    use super::*;

    #[test]
    fn only_a_majority_of_all_voters_outvotes_a_member() {
        for (own, is_voter, others, voters, expected) in [
            (Some(7), true, vec![], 1, Confirmed),
            (None, true, vec![], 1, Disputed),
            (Some(7), true, vec![8], 2, Disputed),
            (None, true, vec![8], 2, Disputed),
            (Some(7), true, vec![], 3, Unconfirmed),
            (Some(7), true, vec![8], 3, Disputed),
            (Some(7), true, vec![8, 7], 3, Confirmed),
            (Some(7), true, vec![8, 9], 3, Disputed),
            (Some(7), true, vec![8, 8], 3, Outvoted),
            (None, true, vec![8, 8], 3, Outvoted),
            (Some(7), true, vec![8, 8], 4, Disputed),
            (Some(7), true, vec![7], 5, Unconfirmed),
            (Some(7), true, vec![7, 8, 8, 8], 5, Outvoted),
            (Some(7), false, vec![8], 1, Disputed),
            (Some(7), false, vec![7], 3, Unconfirmed),
            (Some(7), false, vec![7, 8, 8], 3, Outvoted),
        ] {
            let ballot = Ballot {
                own,
                is_voter,
                is_copy: false,
                others,
                copies: Vec::new(),
                voters,
            };
            assert_eq!(ballot.verdict(), expected, "{ballot:?}");
        }
    }

    #[test]
    fn parts_keep_their_wire_format() {
        for (part, json) in [
            (
                DataPart::Records {
                    first: 1,
                    last: 2,
                    floor: 3,
                },
                r#"{"records":{"first":1,"last":2,"floor":3}}"#,
            ),
            (
                DataPart::Compaction {
                    revision: 2,
                    previous: None,
                },
                r#"{"compaction":{"revision":2,"previous":null}}"#,
            ),
            (DataPart::Revision { applied: 1 }, r#"{"revision":{"applied":1}}"#),
            (DataPart::Auth { revision: 1 }, r#"{"auth":{"revision":1}}"#),
        ] {
            assert_eq!(serde_json::to_string(&part).unwrap(), json);
        }
    }

    #[test]
    fn copies_decide_no_difference() {
        for (own, is_copy, others, copies, expected) in [
            (Some(7), false, vec![8], vec![8], Disputed),
            (Some(8), false, vec![7], vec![8], Disputed),
            (Some(8), true, vec![7, 8], vec![], Disputed),
            (Some(8), true, vec![7, 7], vec![], Outvoted),
            (Some(7), false, vec![7], vec![8], Confirmed),
            (Some(7), true, vec![7], vec![7], Confirmed),
            (None, false, vec![7], vec![7], Outvoted),
        ] {
            let ballot = Ballot {
                own,
                is_voter: true,
                is_copy,
                others,
                copies,
                voters: 3,
            };
            assert_eq!(ballot.verdict(), expected, "{ballot:?}");
        }
    }
}
