//! Cluster and member ids, derived from the list of initial members as etcd does.

use std::collections::{BTreeMap, BTreeSet};

use sha1::{Digest, Sha1};

use crate::config::{ClusterToken, ListedMember};

/// The id of the cluster that these members create. Another list or token results in another id.
pub(crate) fn initial_cluster_id(members: &[ListedMember], token: &ClusterToken) -> u64 {
    let list: Vec<String> = members.iter().map(ListedMember::to_string).collect();
    cluster_id_from_flags(&list.join(","), token.as_str())
}

/// Like [`initial_cluster_id`], for a list in the form of `--initial-cluster`: `NAME=URL,…`, with a member's name
/// repeated for each of its URLs.
pub(crate) fn cluster_id_from_flags(initial_cluster: &str, token: &str) -> u64 {
    let mut members: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for member in initial_cluster.split(',') {
        let (name, peer) = member.split_once('=').unwrap_or((member, ""));
        members.entry(name).or_default().insert(peer);
    }
    let mut ids: Vec<u64> = members.values().map(|peers| member_id(peers, token)).collect();
    ids.sort_unstable();
    let bytes: Vec<[u8; 8]> = ids.iter().map(|id| id.to_be_bytes()).collect();
    sha1_prefix(&bytes.iter().map(<[u8; 8]>::as_slice).collect::<Vec<_>>())
}

/// The id of the initial member with these peer URLs.
pub(crate) fn member_id(peers: &BTreeSet<&str>, token: &str) -> u64 {
    sha1_prefix(
        &peers
            .iter()
            .chain([&token])
            .map(|part| part.as_bytes())
            .collect::<Vec<_>>(),
    )
}

fn sha1_prefix(parts: &[&[u8]]) -> u64 {
    let mut hash = Sha1::new();
    for part in parts {
        hash.update(part);
    }
    let digest = hash.finalize();
    let first: [u8; 8] = digest[..8].try_into().expect("a SHA-1 has 20 bytes");
    u64::from_be_bytes(first)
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
        assert_eq!(initial_cluster_id(&[member], &token), 0x2d73_8815_55f9_6ed9);
    }
}
