//! Chooses the member to take a snapshot from: a follower if there is one, as streaming a large database affects the
//! leader most.

use std::time::Duration;

use crate::member::{Address, Client, MemberError, MemberStatus};
use crate::spec::Spec;

/// Longer than a TLS handshake takes on a host without a free processor.
const CONNECT_LIMIT: Duration = Duration::from_secs(30);
/// A follower that is more entries behind than this is not used for backups.
const LAG_MAX: u64 = 10_000;

#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) client: Client,
    pub(crate) address: Address,
    pub(crate) why: &'static str,
}

/// Whether to use the first member or to look for a better one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum First {
    /// Use it.
    Take(&'static str),
    /// Another member may be better.
    LookFurther,
}

fn judge_first(status: &MemberStatus) -> First {
    match status.leader_id {
        // Without a quorum, this may be the only data left.
        None => First::Take("the cluster has no leader, so this member's own data"),
        Some(leader) if leader == status.member_id => First::LookFurther,
        Some(_) if status.is_learner => First::LookFurther,
        Some(_) => First::Take("a follower"),
    }
}

/// Whether `other` is an up-to-date follower.
fn is_fit(other: &MemberStatus, first: &MemberStatus) -> bool {
    let lag = first.applied_index.saturating_sub(other.applied_index);
    other.cluster_id == first.cluster_id
        && !other.is_learner
        && other
            .leader_id
            .is_some_and(|leader| leader != other.member_id)
        && other.errors.is_empty()
        && lag <= LAG_MAX
}

/// Queries the member at `endpoint` and the members that it lists, and returns the first suitable one; otherwise the
/// one at `endpoint`.
///
/// # Errors
/// When the member at `endpoint` does not respond.
pub(crate) fn choose(spec: &Spec, door: &Address) -> Result<Source, MemberError> {
    let mut client = connect(door)?;
    let first = client.status()?;
    let here = |client, why| {
        Ok(Source {
            client,
            address: door.clone(),
            why,
        })
    };
    if let First::Take(why) = judge_first(&first) {
        return here(client, why);
    }
    let members = client.members()?;
    if members.len() == 1 {
        return here(client, "the only member");
    }
    for member in members {
        if member.id == first.member_id || member.is_learner {
            continue;
        }
        for url in member.client_urls.iter().filter_map(|url| url.parse().ok()) {
            let other = Address::of(spec, url);
            // If this member is down, try the next.
            let asked = connect(&other).and_then(|mut client| Ok((client.status()?, client)));
            if let Ok((status, client)) = asked
                && status.member_id == member.id
                && is_fit(&status, &first)
            {
                return Ok(Source {
                    client,
                    address: other,
                    why: "a follower",
                });
            }
        }
    }
    here(client, "no suitable follower is available")
}

/// All backup code connects to members through this function. Its timeout is longer than that of interactive commands,
/// so that a busy host does not miss a backup.
pub(crate) fn connect(address: &Address) -> Result<Client, MemberError> {
    Client::connect_within(address, CONNECT_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ByteSize;

    fn status(member_id: u64, leader_id: Option<u64>, applied_index: u64) -> MemberStatus {
        MemberStatus {
            version: "3.6.0".to_owned(),
            cluster_id: 9,
            member_id,
            revision: 1,
            size: ByteSize::from_mib(1),
            in_use: ByteSize::from_mib(1),
            quota: None,
            leader_id,
            is_learner: false,
            term: 1,
            applied_index,
            errors: Vec::new(),
        }
    }

    #[test]
    fn a_leader_looks_for_others_and_a_follower_does_not() {
        assert_eq!(judge_first(&status(1, Some(1), 1)), First::LookFurther);
        assert_eq!(
            judge_first(&status(1, Some(2), 1)),
            First::Take("a follower")
        );
        assert!(matches!(judge_first(&status(1, None, 1)), First::Take(_)));
        let learner = MemberStatus {
            is_learner: true,
            ..status(1, Some(2), 1)
        };
        assert_eq!(judge_first(&learner), First::LookFurther);
    }

    #[test]
    fn only_a_follower_of_the_same_cluster_that_keeps_up_is_fit() {
        let first = status(1, Some(1), 50_000);
        assert!(is_fit(&status(2, Some(1), 49_000), &first));
        assert!(!is_fit(&status(2, Some(1), 39_999), &first), "far behind");
        assert!(!is_fit(&status(2, Some(2), 50_000), &first), "it leads");
        assert!(!is_fit(&status(2, None, 50_000), &first), "cut off");
        for spoil in [
            |status: &mut MemberStatus| status.is_learner = true,
            |status: &mut MemberStatus| status.cluster_id = 8,
            |status: &mut MemberStatus| status.errors.push("NOSPACE".to_owned()),
        ] {
            let mut other = status(2, Some(1), 50_000);
            spoil(&mut other);
            assert!(!is_fit(&other, &first), "{other:?}");
        }
    }
}
