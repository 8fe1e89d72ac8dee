//! Publishes member attributes and the cluster version through the log.
//!
//! etcd 3.4 exits when it finds these requests in their current form. While the cluster version is below 3.5,
//! there may be such members, and the requests use the form of the v2 API, which versions up to 3.6 read.

use proto::etcdserverpb::{InternalRaftRequest, Request};
use proto::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest};
use serde_json::json;
use state_machine::{MemberId, go_json};
use tonic::Status;

use crate::caller::Caller;
use crate::config::FORM_OF_TODAY_SINCE;
use crate::this_member::Member;

/// An update that is replicated to all members.
#[derive(Debug, Clone)]
pub enum News {
    /// The name and the client URLs of a member.
    Attributes {
        /// The member.
        id: MemberId,
        /// Its name.
        name: String,
        /// Its client URLs.
        client_urls: Vec<String>,
    },
    /// The cluster version, `X.Y.0`.
    Version(String),
}

/// Publishes an update through the log. `oldest` is the version of the oldest member, if known.
pub async fn tell(member: &Member, news: News, oldest: Option<(u64, u64)>) -> Result<(), Status> {
    match oldest.is_some_and(|oldest| oldest < FORM_OF_TODAY_SINCE) {
        true => member.submit_old(news.in_old_form()).await,
        false => {
            let caller = Caller::member();
            let submitted = member.submit(&caller, news.in_form_of_today());
            submitted.await.map(|_| ())
        }
    }
}

impl News {
    fn in_form_of_today(self) -> InternalRaftRequest {
        match self {
            News::Attributes {
                id,
                name,
                client_urls,
            } => InternalRaftRequest {
                cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
                    member_id: id.0,
                    member_attributes: Some(Attributes { name, client_urls }),
                }),
                ..Default::default()
            },
            News::Version(ver) => InternalRaftRequest {
                cluster_version_set: Some(ClusterVersionSetRequest { ver }),
                ..Default::default()
            },
        }
    }

    fn in_old_form(self) -> Request {
        let (path, value) = match self {
            News::Attributes {
                id,
                name,
                client_urls,
            } => {
                let attributes = json!({ "name": name, "clientURLs": client_urls });
                (format!("/0/members/{id}/attributes"), go_json(&attributes))
            }
            News::Version(version) => ("/0/version".to_owned(), version),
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
    fn both_forms_say_the_same() {
        let attributes = News::Attributes {
            id: MemberId(0xabc),
            name: "a<b>".to_owned(),
            client_urls: vec!["http://a:2379".to_owned()],
        };
        for news in [attributes, News::Version("3.4.0".to_owned())] {
            let read = |bytes: Vec<u8>| -> Request {
                Command::decode(&bytes.into()).expect("a request").request
            };
            let old = read(news.clone().in_old_form().encode_to_vec());
            let of_today = read(news.in_form_of_today().encode_to_vec());
            assert_eq!(old, of_today);
        }
    }
}
