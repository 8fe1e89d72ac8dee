//! Chooses the member to take a snapshot from. A follower is preferred, because streaming a large database does the
//! most harm on the leader.

use std::time::Duration;

use crate::client::{MemberAddress, MemberClient, MemberError, MemberStatus, reach_member};
use crate::config::Spec;

/// The connection timeout. It is long enough for a TLS handshake on a host whose CPUs are all busy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// A follower that lags by more than this many entries is not used for backups.
const LAG_MAX: u64 = 10_000;

#[derive(Debug)]
pub(crate) struct SnapshotSource {
    pub(crate) client: MemberClient,
    pub(crate) address: MemberAddress,
    pub(crate) why: &'static str,
}

/// Whether to use the member that was queried first, or to look for a better member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceChoice {
    /// Use the first member, for the given reason.
    Accept(&'static str),
    /// Another member may be better.
    TryOthers,
}

fn evaluate_first(status: &MemberStatus) -> SourceChoice {
    match status.leader_id {
        // Without a quorum, this member may have the only data left, so it is used.
        None => SourceChoice::Accept("the cluster has no leader, so this member's own data"),
        Some(leader) if leader == status.member_id => SourceChoice::TryOthers,
        Some(_) if status.is_learner => SourceChoice::TryOthers,
        Some(_) => SourceChoice::Accept("a follower"),
    }
}

/// Whether `other` is an up-to-date follower.
fn is_suitable(other: &MemberStatus, first: &MemberStatus) -> bool {
    let lag = first.applied_index.saturating_sub(other.applied_index);
    other.cluster_id == first.cluster_id
        && !other.is_learner
        && other.leader_id.is_some_and(|leader| leader != other.member_id)
        && other.errors.is_empty()
        && lag <= LAG_MAX
}

/// Queries the member at `endpoint` and the members that it lists, and returns the first suitable member. Falls back to
/// the member at `endpoint` if no member is suitable.
///
/// # Errors
/// When the member at `endpoint` does not respond.
pub(crate) fn choose_source(spec: &Spec, endpoint: &MemberAddress) -> Result<SnapshotSource, MemberError> {
    let mut client = connect(endpoint)?;
    let first = client.status()?;
    let here = |client, why| {
        Ok(SnapshotSource {
            client,
            address: endpoint.clone(),
            why,
        })
    };
    if let SourceChoice::Accept(why) = evaluate_first(&first) {
        return here(client, why);
    }
    let members = client.members()?;
    if members.len() == 1 {
        return here(client, "the only member");
    }
    let incarnation = client.position()?.incarnation;
    for member in members {
        if member.id == first.member_id || member.is_learner {
            continue;
        }
        // The snapshot of an etcd member would be filed without the incarnation, apart from the other backups.
        if let Ok(mut other) = reach_member(spec, &member, CONNECT_TIMEOUT)
            && is_suitable(&other.status, &first)
            && other.client.position().is_ok_and(|it| it.incarnation == incarnation)
        {
            return Ok(SnapshotSource {
                client: other.client,
                address: other.address,
                why: "a follower",
            });
        }
    }
    here(client, "no suitable follower is available")
}

/// Connects with a longer timeout than interactive commands have, so that a busy host does not miss a backup.
pub(crate) fn connect(address: &MemberAddress) -> Result<MemberClient, MemberError> {
    MemberClient::connect_with_timeout(address, CONNECT_TIMEOUT)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::config::{ByteSize, ClusterId, MemberId};

    pub(crate) fn status(member_id: u64, leader_id: Option<u64>, applied_index: u64) -> MemberStatus {
        MemberStatus {
            version: "3.6.0".to_owned(),
            cluster_id: ClusterId(9),
            member_id: MemberId(member_id),
            revision: 1,
            size: ByteSize::from_mib(1),
            in_use: ByteSize::from_mib(1),
            quota: None,
            leader_id: leader_id.map(MemberId),
            is_learner: false,
            term: 1,
            applied_index,
            errors: Vec::new(),
        }
    }

    #[test]
    fn leader_and_learner_are_avoided_as_snapshot_source() {
        assert_eq!(evaluate_first(&status(1, Some(1), 1)), SourceChoice::TryOthers);
        assert_eq!(
            evaluate_first(&status(1, Some(2), 1)),
            SourceChoice::Accept("a follower")
        );
        assert!(matches!(evaluate_first(&status(1, None, 1)), SourceChoice::Accept(_)));
        let learner = MemberStatus {
            is_learner: true,
            ..status(1, Some(2), 1)
        };
        assert_eq!(evaluate_first(&learner), SourceChoice::TryOthers);
    }

    #[test]
    fn only_up_to_date_follower_of_same_cluster_is_a_snapshot_source() {
        let first = status(1, Some(1), 50_000);
        assert!(is_suitable(&status(2, Some(1), 49_000), &first));
        assert!(!is_suitable(&status(2, Some(1), 39_999), &first), "far behind");
        assert!(!is_suitable(&status(2, Some(2), 50_000), &first), "it leads");
        assert!(!is_suitable(&status(2, None, 50_000), &first), "cut off");
        for mutate in [
            |status: &mut MemberStatus| status.is_learner = true,
            |status: &mut MemberStatus| status.cluster_id = ClusterId(8),
            |status: &mut MemberStatus| status.errors.push("NOSPACE".to_owned()),
        ] {
            let mut other = status(2, Some(1), 50_000);
            mutate(&mut other);
            assert!(!is_suitable(&other, &first), "{other:?}");
        }
    }
}
