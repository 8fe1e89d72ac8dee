//! The ID that a list of initial members gives to its cluster.

use std::collections::BTreeMap;

use crate::config::{ClusterId, ClusterToken, ListedMember, MemberId};

/// The id of the cluster that these members create. Another list or token results in another id.
pub(crate) fn initial_cluster_id(members: &[ListedMember], token: &ClusterToken) -> ClusterId {
    let list: Vec<String> = members.iter().map(ListedMember::to_string).collect();
    cluster_id_from_flags(&list.join(","), token.as_str())
}

/// Like [`initial_cluster_id`], for a list in the form of `--initial-cluster`: `NAME=URL,…`, with a member's name
/// repeated for each of its URLs.
pub(crate) fn cluster_id_from_flags(initial_cluster: &str, token: &str) -> ClusterId {
    let mut members: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in initial_cluster.split(',') {
        let (name, peer) = member.split_once('=').unwrap_or((member, ""));
        members.entry(name).or_default().push(peer);
    }
    let ids: Vec<MemberId> = members
        .values()
        .map(|peers| MemberId::from_peer_urls(peers, token))
        .collect();
    ClusterId::from_members(&ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_matches_etcd() {
        let name = |text: &str| text.to_owned().try_into().expect("a name");
        let member = ListedMember {
            name: name("n1"),
            peer: "http://127.0.0.1:21002".parse().expect("url"),
        };
        let token = ClusterToken::try_from("tok1".to_owned()).expect("token");
        // The expected id was taken from etcd 3.5.30.
        assert_eq!(initial_cluster_id(&[member], &token), ClusterId(0x2d73_8815_55f9_6ed9));
    }
}
