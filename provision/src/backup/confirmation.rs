//! Compares a new backup with another member. Its own hashes cannot show that its source was damaged.

use super::{BackupError, BackupOptions, CreatedBackup, create};
use crate::client::{Alarm, KeyHash, MEMBER_TIMEOUT, MemberClient, reach_member};
use crate::config::Spec;

/// A compaction between the hash and the snapshot makes them incomparable, and both are then repeated.
const ATTEMPTS: usize = 4;

/// What a snapshot is compared with.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reference {
    /// The source is the only voter.
    NotNeeded,
    Unavailable,
    /// The hash of another member, from just before the snapshot.
    Hash(KeyHash),
}

/// Saves a snapshot that one of the other members confirms. If none provides a hash, the backup is marked as
/// unconfirmed: it may be the only copy.
pub(crate) fn create_confirmed(
    spec: &Spec,
    source: &mut MemberClient,
    options: &BackupOptions<'_>,
) -> Result<CreatedBackup, BackupError> {
    let own = source.status()?;
    let mut others = source.members()?;
    let listed = others.iter().find(|member| member.id == own.member_id);
    let name = listed.map_or_else(|| format!("{:x}", own.member_id), |member| member.name.clone());
    let suspect = |why: String| Err(BackupError::SuspectSource { name, why });
    if own.raised_alarms().contains(&(own.member_id, Alarm::Corrupt)) {
        return suspect("the alarm CORRUPT names it".to_owned());
    }
    let damage = source.conditions()?.damage;
    if !damage.is_empty() {
        return suspect(damage);
    }
    others.retain(|member| member.id != own.member_id && !member.is_learner);
    if others.is_empty() {
        return create(source, options, Reference::NotNeeded);
    }
    let mut differing = Vec::new();
    for other in others {
        let reached = reach_member(spec, &other, MEMBER_TIMEOUT).ok();
        let Some(mut reached) = reached.filter(|it| it.status.cluster_id == own.cluster_id) else {
            continue;
        };
        for _ in 0..ATTEMPTS {
            options.bar.message(&format!("hashing the data of {}", other.name));
            let Ok(hash) = reached.client.current_hash(options.deadline.remaining()) else {
                break;
            };
            match create(source, options, Reference::Hash(hash)) {
                Err(BackupError::CompactedMeanwhile) => {}
                Err(BackupError::HashDiffers) => {
                    // The damaged one of the two then stops. Members that run etcd have no scrub.
                    let _ = source.start_scrub();
                    let _ = reached.client.start_scrub();
                    differing.push(other.name);
                    break;
                }
                result => return result,
            }
        }
    }
    if differing.is_empty() {
        return create(source, options, Reference::Unavailable);
    }
    suspect(format!("its data differs from that of {}", differing.join(" and ")))
}
