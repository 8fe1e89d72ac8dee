//! Which hashes members compare.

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
    /// The stored users and roles. Earlier releases send the variant `auth`, whose hash also counts repeated permissions.
    /// They get no response to it, and give none to this one.
    Rights {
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
                .find(|hashed| {
                    hashed.revision == Revision(revision) && hashed.compact_revision == previous.map(Revision)
                })
                .map(|hashed| hashed.hash.into()),
            DataPart::Revision { applied } => (applied == applied_index).then(|| view.revision().0.cast_unsigned()),
            DataPart::Rights { revision } => {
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
            .map(|hashed| DataPart::Compaction {
                revision: hashed.revision.0,
                previous: hashed.compact_revision.map(|revision| revision.0),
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
            DataPart::Rights { .. } => write!(formatter, "users and roles"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            (DataPart::Rights { revision: 1 }, r#"{"rights":{"revision":1}}"#),
        ] {
            assert_eq!(serde_json::to_string(&part).unwrap(), json);
        }
    }
}
