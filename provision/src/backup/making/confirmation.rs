//! Compares a new backup with the other members. Its checksums do not cover all damage of its source.

use majority::{Verdict, Vote};

use super::create::{BackupOptions, CreatedBackup, create};
use crate::backup::stored::BackupError;
use crate::client::hash_votes::{HashVotes, Witness, collect_votes};
use crate::client::{Alarm, KeyHash, MEMBER_TIMEOUT, MemberClient, reach_member};
use crate::config::Spec;

/// A compaction between the hashes and the snapshot makes them incomparable, and both are then repeated.
const ATTEMPTS: usize = 4;

/// What a snapshot is compared with.
#[derive(Clone, Copy)]
pub(crate) enum Reference<'a> {
    /// The source is the only voter.
    NotNeeded,
    Unavailable,
    Votes(&'a Comparison<'a>),
}

/// The hashes of the other voters, from just before the snapshot.
pub(crate) struct Comparison<'a> {
    others: HashVotes,
    witnesses: &'a [Witness],
    voters: usize,
    name: &'a str,
    /// The vote of the source, without its hash.
    source: Vote<u32>,
    /// What the source's scrub has found; empty if nothing.
    damage: &'a str,
}

impl Comparison<'_> {
    pub(crate) fn position(&self) -> KeyHash {
        self.others.first
    }

    /// Whether a snapshot with this hash is confirmed. `None` stands for one that lacks the revision.
    ///
    /// # Errors
    /// If no majority has the snapshot's data, and there are signs of damage.
    pub(crate) fn confirms(&self, hash: Option<u32>) -> Result<bool, BackupError> {
        let votes = &self.others.votes;
        let why = match majority::judge(&Vote { hash, ..self.source }, votes, self.voters) {
            // The hash does not cover all that a scrub compares.
            Verdict::Confirmed => return Ok(self.damage.is_empty()),
            Verdict::Contested => return Ok(false),
            Verdict::Unconfirmed if self.damage.is_empty() || votes.len() >= self.voters / 2 => return Ok(false),
            Verdict::Unconfirmed => self.damage.to_owned(),
            Verdict::Disputed | Verdict::Outvoted => {
                let differs = |witness: &&Witness| votes.iter().any(|it| it.member == witness.id.0 && it.hash != hash);
                let names: Vec<&str> = self.witnesses.iter().filter(differs).map(|it| &*it.name).collect();
                format!("its data differs from that of {}", names.join(" and "))
            }
        };
        let name = self.name.to_owned();
        Err(BackupError::SuspectSource { name, why })
    }
}

/// Saves a snapshot that a majority confirms. If too few members provide a hash, the backup is marked as unconfirmed: it
/// may be the only copy.
pub(crate) fn create_confirmed(
    spec: &Spec,
    source: &mut MemberClient,
    options: &BackupOptions<'_>,
) -> Result<CreatedBackup, BackupError> {
    let own = source.status()?;
    let members = source.members()?;
    let listed = members.iter().find(|member| member.id == own.member_id);
    let name = listed.map_or_else(|| own.member_id.to_string(), |member| member.name.clone());
    let suspect = |why: &str| BackupError::SuspectSource {
        name: name.clone(),
        why: why.to_owned(),
    };
    if own.raised_alarms().contains(&(own.member_id, Alarm::Corrupt)) {
        return Err(suspect("the alarm CORRUPT names it"));
    }
    let conditions = source.conditions()?;
    let voters = || members.iter().filter(|member| !member.is_learner);
    let others = || voters().filter(|member| member.id != own.member_id);
    let mut witnesses = Vec::new();
    for other in others() {
        let reached = reach_member(spec, other, MEMBER_TIMEOUT).ok();
        witnesses.extend(
            reached
                .filter(|it| it.status.cluster_id == own.cluster_id)
                .map(|it| Witness {
                    name: other.name.clone(),
                    id: other.id,
                    client: it.client,
                }),
        );
    }
    for _ in 0..ATTEMPTS {
        options.bar.message("hashing the data of the other members");
        let Some(others) = collect_votes(&mut witnesses, || options.deadline.remaining()) else {
            break;
        };
        let is_unanimous = others.votes.iter().all(|it| it.hash == Some(others.first.hash));
        let comparison = Comparison {
            others,
            witnesses: &witnesses,
            voters: voters().count(),
            name: &name,
            source: Vote {
                member: own.member_id.0,
                is_voter: listed.is_some_and(|it| !it.is_learner),
                hash: None,
                copy_of: conditions.copy_of,
            },
            damage: &conditions.damage,
        };
        let result = create(source, options, Reference::Votes(&comparison));
        if !is_unanimous || shows_damage(&result) {
            // The damaged member then stops. Members that run etcd have no scrub.
            for client in witnesses.iter_mut().map(|it| &mut it.client).chain([&mut *source]) {
                let _ = client.start_scrub();
            }
        }
        if !matches!(result, Err(BackupError::CompactedMeanwhile)) {
            return result;
        }
    }
    if !conditions.damage.is_empty() {
        return Err(suspect(&conditions.damage));
    }

    let reference = match others().next() {
        None => Reference::NotNeeded,
        Some(_) => Reference::Unavailable,
    };
    let result = create(source, options, reference);
    if shows_damage(&result) {
        // The member then stops serving the damaged records. If the request fails, its daily scrub finds them.
        let _ = source.start_scrub();
    }
    result
}

fn shows_damage(result: &Result<CreatedBackup, BackupError>) -> bool {
    matches!(
        result,
        Err(BackupError::SuspectSource { .. } | BackupError::InvalidSnapshot(_))
    )
}
