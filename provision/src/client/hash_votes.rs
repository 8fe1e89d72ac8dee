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
    /// The members after the first that have no vote.
    pub(crate) abstentions: Vec<(MemberId, Abstention)>,
}

#[derive(Debug)]
pub(crate) enum Abstention {
    /// The member has applied all acknowledged writes, but has not reached the first member's revision.
    LacksRevision,
    OtherCompaction,
    Failed(MemberError),
}

impl From<MemberError> for Abstention {
    fn from(error: MemberError) -> Abstention {
        match &error {
            MemberError::Refused { message, .. } if message.contains("future revision") => Abstention::LacksRevision,
            MemberError::Refused { message, .. } if message.contains("compacted") => Abstention::OtherCompaction,
            _ => Abstention::Failed(error),
        }
    }
}

/// A member whose request fails has no vote. `None` if none has one.
pub(crate) fn collect_votes(witnesses: &mut [Witness], timeout: impl Fn() -> Duration) -> Option<HashVotes> {
    let mut collected: Option<HashVotes> = None;
    for _ in 0..ATTEMPTS {
        collected = None;
        for Witness { id, client, .. } in witnesses.iter_mut() {
            // The marker is read first: it must not be missed if the member receives a snapshot and confirms it.
            let voted = client.conditions().map_err(Abstention::from).and_then(|conditions| {
                let hash = hash_like(client, collected.as_ref().map(|it| it.first), timeout())?;
                Ok((hash, conditions.copy_of))
            });
            match (voted, &mut collected) {
                (Ok((first, copy_of)), collected) => {
                    let collected = collected.get_or_insert(HashVotes {
                        first,
                        votes: Vec::new(),
                        abstentions: Vec::new(),
                    });
                    collected.votes.push(Vote {
                        member: id.0,
                        is_voter: true,
                        hash: Some(first.hash),
                        copy_of,
                    });
                }
                (Err(why), Some(collected)) => collected.abstentions.push((*id, why)),
                (Err(_), None) => {}
            }
        }
        let mut abstentions = collected.iter().flat_map(|it| &it.abstentions);
        if !abstentions.any(|(_, why)| matches!(why, Abstention::OtherCompaction)) {
            break;
        }
    }
    collected
}

/// The member's hash at the revisions of `first`, or its current one.
fn hash_like(client: &mut MemberClient, first: Option<KeyHash>, timeout: Duration) -> Result<KeyHash, Abstention> {
    let Some(first) = first else {
        return Ok(client.current_hash(timeout)?);
    };
    let revision = first.revision.cast_signed();
    let found = if revision == first.compact_revision {
        client.current_hash(timeout)?
    } else {
        client.check_linearizable_read()?;
        let (hash, compact_revision) = client.hash_kv(revision, timeout)?;
        KeyHash {
            hash,
            compact_revision,
            ..first
        }
    };
    let position = |it: &KeyHash| (it.revision, it.compact_revision.max(0));
    if found.revision < first.revision {
        Err(Abstention::LacksRevision)
    } else if position(&found) == position(&first) {
        Ok(found)
    } else {
        Err(Abstention::OtherCompaction)
    }
}
