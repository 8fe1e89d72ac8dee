//! Publishes member attributes and the cluster version through the log.
//!
//! etcd 3.4 exits when it finds these requests in their current form in its log. While the cluster version is below
//! 3.5, the cluster may have 3.4 members, so the requests use the form of the v2 API, which etcd reads up to 3.6.

use proto::etcdserverpb::{InternalRaftRequest, Request};
use proto::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest};
use serde_json::json;
use state_machine::{MemberId, go_json};
use tonic::Status;

use crate::config::CURRENT_ENTRY_FORMAT_SINCE;
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;

/// An update that is replicated to all members.
#[derive(Debug, Clone)]
pub(crate) enum ClusterUpdate {
    /// The name and the client URLs of a member.
    Attributes {
        id: MemberId,
        name: String,
        client_urls: Vec<String>,
    },
    /// The cluster version, `X.Y.0`.
    Version(String),
}

/// Publishes an update through the log. `oldest` is the version of the oldest member, if known.
pub(crate) async fn publish_update(
    member: &LocalMember,
    update: ClusterUpdate,
    oldest: Option<(u64, u64)>,
) -> Result<(), Status> {
    if oldest.is_some_and(|oldest| oldest < CURRENT_ENTRY_FORMAT_SINCE) {
        member.submit_v2(update.into_v2_request()).await
    } else {
        let caller = Caller::member();
        let submitted = member.submit(&caller, update.into_v3_request());
        submitted.await.map(|_| ())
    }
}

impl ClusterUpdate {
    fn into_v3_request(self) -> InternalRaftRequest {
        match self {
            ClusterUpdate::Attributes { id, name, client_urls } => InternalRaftRequest {
                cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
                    member_id: id.0,
                    member_attributes: Some(Attributes { name, client_urls }),
                }),
                ..Default::default()
            },
            ClusterUpdate::Version(ver) => InternalRaftRequest {
                cluster_version_set: Some(ClusterVersionSetRequest { ver }),
                ..Default::default()
            },
        }
    }

    fn into_v2_request(self) -> Request {
        let (path, value) = match self {
            ClusterUpdate::Attributes { id, name, client_urls } => {
                let attributes = json!({ "name": name, "clientURLs": client_urls });
                (format!("/0/members/{id}/attributes"), go_json(&attributes))
            }
            ClusterUpdate::Version(version) => ("/0/version".to_owned(), version),
        };
        Request {
            method: Some("PUT".to_owned()),
            path: Some(path),
            val: Some(value),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use state_machine::{Command, Request};

    use super::*;

    #[test]
    fn attribute_and_version_updates_decode_the_same_from_v2_and_v3_requests() {
        let attributes = ClusterUpdate::Attributes {
            id: MemberId(0xabc),
            name: "a<b>".to_owned(),
            client_urls: vec!["http://a:2379".to_owned()],
        };
        for update in [attributes, ClusterUpdate::Version("3.4.0".to_owned())] {
            let read = |bytes: Vec<u8>| -> Request { Command::decode(&bytes.into()).expect("a request").request };
            let old = read(update.clone().into_v2_request().encode_to_vec());
            let v3 = read(update.into_v3_request().encode_to_vec());
            assert_eq!(old, v3);
        }
    }
}
