//! Compares the etcd of this host with the other voters, so that a takeover does not preserve wrong data.

use std::time::Duration;

use majority::{Verdict, Vote};
use provision_base::text::list_words;

use crate::client::hash_votes::{Abstention, HashVotes, Witness, collect_votes};
use crate::client::{MEMBER_TIMEOUT, MemberAddress, MemberClient, reach_member_through};
use crate::command::{CommandError, Hint};
use crate::config::{MemberId, Spec};

const HASH_TIMEOUT: Duration = Duration::from_secs(600);

/// The result of a comparison that does not forbid the takeover.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Agreement {
    /// The member is the only voter.
    NotNeeded,
    /// A majority has the member's data. `differing` are the other voters that do not.
    Confirmed {
        agreeing: Vec<String>,
        differing: Vec<String>,
    },
    /// Too few members took part, for these reasons.
    Unknown(String),
}

/// Another voter's data, relative to that of this host's member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Data {
    Hash(u32),
    MoreRevisions,
    FewerRevisions,
}

/// # Errors
/// If another voter has other data, and no majority has that of this host's member.
pub(super) fn compare(spec: &Spec, endpoint: &MemberAddress) -> Result<Agreement, CommandError> {
    let mut client = MemberClient::connect(endpoint)?;
    let own = client.status()?;
    let members = client.members()?;
    let voters = members.iter().filter(|it| !it.is_learner).count();
    let others = Vec::from_iter(members.iter().filter(|it| !it.is_learner && it.id != own.member_id));
    if others.is_empty() {
        return Ok(Agreement::NotNeeded);
    }
    let name_of = |id: MemberId| {
        let listed = members.iter().find(|it| it.id == id && !it.name.is_empty());
        listed.map_or_else(|| id.to_string(), |it| it.name.escape_debug().to_string())
    };

    let mut witnesses = vec![Witness {
        name: name_of(own.member_id),
        id: own.member_id,
        client,
    }];
    // The certificates may not have been copied to the place that `spec` names yet.
    let address_of = |url| match &endpoint.tls {
        Some(files) => MemberAddress::with_files(spec, url, Some(files)),
        None => MemberAddress::new(spec, url),
    };
    let (mut revisions, mut obstacles) = (Vec::new(), Vec::new());
    for other in others {
        let (id, name) = (other.id, name_of(other.id));
        match reach_member_through(spec, address_of, other, MEMBER_TIMEOUT.into()) {
            Ok(reached) if reached.status.cluster_id == own.cluster_id => {
                revisions.push((id, reached.status.revision.cast_unsigned()));
                let client = reached.client;
                witnesses.push(Witness { name, id, client });
            }
            Ok(_) => obstacles.push(format!("{name}: another cluster responds at its address")),
            Err(error) => obstacles.push(format!("{name}: {error}")),
        }
    }
    let collected = collect_votes(&mut witnesses, || HASH_TIMEOUT);
    let Some(collected) = collected.filter(|it| it.votes[0].member == own.member_id.0) else {
        return Ok(Agreement::Unknown(
            "it provides no hash after a linearizable read".to_owned(),
        ));
    };

    let mut votes = Vec::new();
    for (id, revision) in revisions {
        match vote_of(id, revision, &collected) {
            Ok(vote) => votes.push(vote),
            Err(why) => obstacles.push(format!("{}: {why}", name_of(id))),
        }
    }
    let own_vote = Vote {
        member: own.member_id.0,
        is_voter: !own.is_learner,
        hash: Some(Data::Hash(collected.first.hash)),
        copy_of: None,
    };
    let names = |agrees: bool| {
        let chosen = votes.iter().filter(|it| (it.hash == own_vote.hash) == agrees);
        let mut names = Vec::from_iter(chosen.map(|it| name_of(MemberId(it.member))));
        names.sort();
        names
    };
    let (agreeing, differing) = (names(true), names(false));

    let replacement = format!(
        "stop etcd, run `etcdctl member remove {}` and `etcdctl member add` through another member, move the data directory \
         aside, and start etcd with the settings that `member add` prints. Then run this again",
        own.member_id
    );
    let (verdict, hint) = match majority::judge(&own_vote, &votes, voters) {
        Verdict::Confirmed => return Ok(Agreement::Confirmed { agreeing, differing }),
        Verdict::Unconfirmed if obstacles.is_empty() => {
            return Ok(Agreement::Unknown(
                "the others have their data from unconfirmed snapshots".to_owned(),
            ));
        }
        Verdict::Unconfirmed => return Ok(Agreement::Unknown(obstacles.join("; "))),
        Verdict::Outvoted => (
            "they are a majority",
            format!("rebuild this member from the others: {replacement}"),
        ),
        Verdict::Disputed | Verdict::Contested => (
            "no majority says which is right",
            format!("start all members, or compare their keys, and rebuild the wrong one. For this one, {replacement}"),
        ),
    };
    let cause = format!(
        "this etcd is not taken over: at revision {}, its data differs from that of {}, and {verdict}",
        collected.first.revision,
        list_words(&differing)
    );
    Err(CommandError::refused(cause).hint(Hint::text(hint)))
}

/// The vote of a member that had reached `revision` before the hashes were requested, or why it has none.
fn vote_of(id: MemberId, revision: u64, collected: &HashVotes) -> Result<Vote<Data>, String> {
    let vote = collected.votes.iter().find(|it| it.member == id.0);
    let abstention = collected.abstentions.iter().find(|(member, _)| *member == id);
    let data = match abstention.map(|(_, why)| why) {
        // Lost revisions at the end of the history change no hash.
        _ if revision > collected.first.revision => Some(Data::MoreRevisions),
        None => vote.and_then(|it| it.hash).map(Data::Hash),
        Some(Abstention::LacksRevision) => Some(Data::FewerRevisions),
        Some(Abstention::OtherCompaction) => return Err("it has compacted at another revision".to_owned()),
        Some(Abstention::Failed(error)) => return Err(error.to_string()),
    };
    Ok(Vote {
        member: id.0,
        is_voter: true,
        hash: data,
        copy_of: vote.and_then(|it| it.copy_of),
    })
}

#[cfg(test)]
mod tests {
    use holdfast_tests::cluster::{Cluster, retry};
    use holdfast_tests::damage::{Bit, flip, lose_newest_revision};
    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;
    use holdfast_tests::tools::EtcdVersion;

    use super::*;
    use crate::client::test_server::spec_of;
    use crate::command::ErrorKind;

    fn compare_member(cluster: &Cluster, index: usize) -> Result<Agreement, CommandError> {
        let spec = spec_of(&cluster.members[index]);
        compare(&spec, &MemberAddress::local(&spec))
    }

    fn confirmed(agreeing: &[&str], differing: &[&str]) -> Agreement {
        let owned = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        Agreement::Confirmed {
            agreeing: owned(agreeing),
            differing: owned(differing),
        }
    }

    fn assert_refused(cluster: &Cluster, index: usize, expected: &str) {
        let error = compare_member(cluster, index).expect_err("it differs");
        assert_eq!(error.kind(), ErrorKind::RefusedForSafety);
        assert!(error.to_string().contains(expected), "{error}");
    }

    fn mixed_cluster() -> Cluster {
        let etcd = Product::reference();
        let cluster = block_on(PRODUCTION.cluster(&[etcd, Product::Holdfast, etcd], &[]));
        block_on(retry(async || {
            cluster.members[2].client().put("limit", "replicas=1000").await
        }));
        cluster
    }

    #[test]
    #[ignore = "needs etcd"]
    fn only_the_member_with_another_value_is_refused() {
        prerequisites::require!(EtcdVersion::reference());
        let mut cluster = mixed_cluster();
        assert_eq!(
            compare_member(&cluster, 2).expect("it agrees"),
            confirmed(&["n1", "n2"], &[])
        );

        block_on(async {
            cluster.members[2].terminate();
            flip(&cluster.members[2].dir().database(), "replicas=1000", Bit::InText);
            cluster.members[2].launch();
            cluster.wait_until_ready().await;
        });
        assert_refused(&cluster, 2, "differs from that of n1 and n2, and they are a majority");
        assert_eq!(
            compare_member(&cluster, 0).expect("it agrees"),
            confirmed(&["n2"], &["n3"])
        );

        cluster.members[1].terminate();
        block_on(retry(async || cluster.members[0].client().put("other", "").await));
        assert_refused(&cluster, 0, "no majority says which is right");

        cluster.members[2].terminate();
        assert!(matches!(compare_member(&cluster, 0), Ok(Agreement::Unknown(_))));
    }

    #[test]
    #[ignore = "needs etcd"]
    fn member_that_has_lost_its_newest_revision_is_refused() {
        prerequisites::require!(EtcdVersion::reference());
        let mut cluster = mixed_cluster();
        block_on(lose_newest_revision(&mut cluster.members[2]));
        assert_refused(&cluster, 2, "they are a majority");
        assert_eq!(
            compare_member(&cluster, 0).expect("it agrees"),
            confirmed(&["n2"], &["n3"])
        );
    }
}
