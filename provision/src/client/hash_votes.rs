//! The hashes of several members at one revision, as votes for [`majority::judge`].

use std::time::Duration;

use majority::Vote;

use super::{KeyHash, MemberClient, MemberError};
use crate::config::MemberId;

/// A compaction makes two hashes incomparable, and all are then requested again.
const ATTEMPTS: usize = 5;

/// A voter that is asked for its hash.
pub(crate) struct Witness {
    pub(crate) name: String,
    pub(crate) id: MemberId,
    pub(crate) client: MemberClient,
}

pub(crate) struct HashVotes {
    /// The hash of the first member. It has the revisions to which all votes refer.
    pub(crate) first: KeyHash,
    pub(crate) votes: Vec<Vote<u32>>,
}

/// A member whose request fails has no vote. `None` if none has one.
pub(crate) fn collect_votes(witnesses: &mut [Witness], timeout: impl Fn() -> Duration) -> Option<HashVotes> {
    let mut collected: Option<HashVotes> = None;
    for _ in 0..ATTEMPTS {
        collected = None;
        let mut was_compacted = false;
        for Witness { id, client, .. } in witnesses.iter_mut() {
            // The marker is read first: it must not be missed if the member receives a snapshot and confirms it.
            let Ok(conditions) = client.conditions() else {
                continue;
            };
            match hash_like(client, collected.as_ref().map(|it| it.first), timeout()) {
                Ok(Some(first)) => {
                    let votes = Vec::new();
                    collected.get_or_insert(HashVotes { first, votes }).votes.push(Vote {
                        member: id.0,
                        is_voter: true,
                        hash: Some(first.hash),
                        copy_of: conditions.copy_of,
                    });
                }
                Ok(None) => was_compacted = true,
                Err(_) => {}
            }
        }
        if !was_compacted {
            break;
        }
    }
    collected
}

/// The member's hash at the revisions of `first`, or its current one. `None` if it has compacted differently.
fn hash_like(
    client: &mut MemberClient,
    first: Option<KeyHash>,
    timeout: Duration,
) -> Result<Option<KeyHash>, MemberError> {
    let Some(first) = first else {
        return client.current_hash(timeout).map(Some);
    };
    let revision = first.revision.cast_signed();
    let found = if revision == first.compact_revision {
        client.current_hash(timeout)?
    } else {
        client.check_linearizable_read()?;
        match client.hash_kv(revision, timeout) {
            Ok((hash, compact_revision)) => KeyHash {
                hash,
                compact_revision,
                ..first
            },
            Err(MemberError::Refused { message, .. }) if message.contains("compacted") => return Ok(None),
            Err(error) => return Err(error),
        }
    };
    let position = |it: &KeyHash| (it.revision, it.compact_revision.max(0));
    Ok((position(&found) == position(&first)).then_some(found))
}
