//! Writes entries to a member's log through its peer endpoint, as another member does when it forwards a proposal. In
//! this way tests can log requests that no client can send.

use prost::Message;

use crate::http::post;
use crate::member::Member;

#[derive(Clone, PartialEq, Message)]
struct RaftMessage {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(uint64, tag = "3")]
    from: u64,
    #[prost(message, repeated, tag = "7")]
    entries: Vec<Entry>,
}

#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

/// The type of a message with which a member forwards a proposal to the leader.
const PROPOSAL: i32 = 2;
/// A sender id that belongs to no member.
const FROM: u64 = 77;

/// Writes a request to a leader's log. The request may not be applied yet when this function returns.
///
/// # Panics
/// If the member rejects the proposal.
pub async fn propose_request(member: &Member, data: &[u8]) {
    propose(member, 0, data).await;
}

/// Writes a membership change to a leader's log. The change may not be applied yet when this function returns.
///
/// # Panics
/// If the member rejects the proposal.
pub async fn propose_change(member: &Member, data: &[u8]) {
    propose(member, 1, data).await;
}

async fn propose(member: &Member, kind: i32, data: &[u8]) {
    let status = member.client().status().await;
    let header = status.header.expect("a header");
    let message = RaftMessage {
        kind: PROPOSAL,
        to: header.member_id,
        from: FROM,
        entries: vec![Entry {
            kind,
            data: data.to_vec(),
        }],
    };
    let cluster = format!("{:x}", header.cluster_id);
    let from = format!("{FROM:x}");
    let headers = [
        ("X-Server-From", from.as_str()),
        ("X-Server-Version", "3.5.30"),
        ("X-Min-Cluster-Version", "3.0.0"),
        ("X-Etcd-Cluster-ID", cluster.as_str()),
    ];
    let endpoint = member.peer_endpoint();
    let response = post(&endpoint, "/raft", &headers, &message.encode_to_vec());
    assert_eq!(response.status, 204, "{}", response.body);
}
