//! Forwards the requests that only the leader can serve: lease renewals, lease TTLs and promotions. All other requests
//! reach the leader through the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use mvcc::LeaseId;
use prost::Message;
use proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest};
use proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use state_machine::{MemberId, RequestError};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::lease::NOT_PRIMARY;
use crate::handle::local_member::LocalMember;
use crate::handle::status::{BadRequest, from_join_error, from_request_error};
use crate::peer::PeerRequest;
use crate::threads::requests::SubmitError;

/// Pause between attempts to reach a leader; etcd's value.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const PROTOBUF: &str = "application/protobuf";

/// The leader's response.
pub(super) enum LeaderReply {
    Ok(Bytes),
    /// A non-retryable error, with its message.
    Rejected(StatusCode, String),
}

impl LeaderReply {
    /// Interprets a member's HTTP response. Returns `None` if the request should be retried, because the member may
    /// just have lost its leadership.
    fn from_response(response: Response<Bytes>) -> Option<Result<LeaderReply, Status>> {
        let (head, body) = response.into_parts();
        if head.status == StatusCode::OK {
            return Some(Ok(LeaderReply::Ok(body)));
        }
        // A Holdfast leader adds the gRPC status that a directly connected client would get, so pass that status on. An
        // etcd leader adds no status.
        if let Some(status) = Status::from_header_map(&head.headers) {
            return Some(Err(Status::new(status.code(), status.message())));
        }
        let text = String::from_utf8_lossy(&body).trim().to_owned();
        let is_final = !head.status.is_server_error() && text != NOT_PRIMARY;
        is_final.then_some(Ok(LeaderReply::Rejected(head.status, text)))
    }
}

impl LocalMember {
    /// Renews a lease at the leader; returns its TTL in whole seconds, 0 if there is no such lease.
    pub(crate) async fn forward_renewal(self: &Arc<Self>, id: LeaseId) -> Result<i64, Status> {
        let renewed = async {
            match self.renew_in_batch(id).await {
                Some(ttl) => Ok(ttl),
                None => self.forward_single_renewal(id).await,
            }
        };
        let renewed = tokio::time::timeout(self.requests.timeout(), renewed).await;
        renewed.map_err(|_| SubmitError::TimedOut)?
    }

    async fn forward_single_renewal(self: &Arc<Self>, id: LeaseId) -> Result<i64, Status> {
        let peer_request = PeerRequest {
            path: PeerRequest::RENEWAL.to_owned(),
            content_type: PROTOBUF,
            authorization: None,
            body: LeaseKeepAliveRequest { id: id.0 }.encode_to_vec().into(),
        };
        // Run the request in a task of its own. A stream is not polled while its client does not read, so the request
        // would otherwise hold a pooled connection that other clients need.
        let member = self.clone();
        let task = tokio::spawn(async move { member.send_to_leader(&peer_request).await });
        let reply = AbortOnDropHandle::new(task).await;
        match reply.map_err(|lost| from_join_error(&lost))?? {
            LeaderReply::Ok(body) => Ok(decode_response::<LeaseKeepAliveResponse>(body)?.ttl),
            LeaderReply::Rejected(StatusCode::NOT_FOUND, _) => Ok(0),
            LeaderReply::Rejected(status, text) => Err(lease_error(status, text)),
        }
    }

    /// Asks the leader for the remaining and the granted seconds of a lease; `None` if there is no such lease.
    pub(crate) async fn forward_time_to_live(&self, id: LeaseId) -> Result<Option<(i64, i64)>, Status> {
        let ttl_request = LeaseTimeToLiveRequest { id: id.0, keys: false };
        let request = LeaseInternalRequest {
            lease_time_to_live_request: Some(ttl_request),
        };
        let peer_request = PeerRequest {
            path: "/leases/internal".to_owned(),
            content_type: PROTOBUF,
            authorization: None,
            body: request.encode_to_vec().into(),
        };
        match self.send_to_leader(&peer_request).await? {
            LeaderReply::Ok(body) => {
                let response = decode_response::<LeaseInternalResponse>(body)?
                    .lease_time_to_live_response
                    .ok_or_else(|| Status::unknown("the leader sent an empty response"))?;
                Ok(Some((response.ttl, response.granted_ttl)))
            }
            LeaderReply::Rejected(StatusCode::NOT_FOUND, _) => Ok(None),
            LeaderReply::Rejected(status, text) => Err(lease_error(status, text)),
        }
    }

    /// Asks the leader to promote a learner, and waits until the local member has applied the promotion. `token`
    /// identifies the client.
    pub(crate) async fn forward_promotion(&self, id: MemberId, token: Option<&str>) -> Result<(), Status> {
        let peer_request = PeerRequest {
            path: format!("/members/promote/{}", id.0),
            content_type: "",
            authorization: token.map(str::to_owned),
            body: Bytes::new(),
        };
        match self.send_to_leader(&peer_request).await? {
            LeaderReply::Ok(_) => {
                // The promotion has taken effect even if this wait fails, so the error is ignored. The caller then gets
                // an outdated member list.
                let _ = self.linearizable_state().await;
                Ok(())
            }
            LeaderReply::Rejected(StatusCode::NOT_FOUND, _) => Err(from_request_error(RequestError::MemberNotFound)),
            LeaderReply::Rejected(StatusCode::PRECONDITION_FAILED, text) => Err(match text.trim() {
                "etcdserver: can only promote a learner member which is in sync with leader" => {
                    BadRequest::LearnerNotReady.into()
                }
                _ => from_request_error(RequestError::MemberNotLearner),
            }),
            LeaderReply::Rejected(_, text) => Err(Status::unknown(text)),
        }
    }

    /// Sends a request to the leader, trying its URLs in turn and following leader changes. Stops when a URL responds,
    /// when all URLs have failed with permanent errors, or when the request times out.
    pub(super) async fn send_to_leader(&self, peer_request: &PeerRequest) -> Result<LeaderReply, Status> {
        let mut leaders = self.consensus.watch_leader();
        let attempts = async {
            loop {
                leaders.mark_unchanged();
                let urls = self.leader_urls();
                let mut permanent_errors = 0;
                for url in &urls {
                    let result = tokio::select! {
                        result = self.peer_client.post(url, peer_request) => result,
                        // The leader has changed and the old leader may never respond, so abandon this attempt.
                        _ = leaders.changed() => break,
                    };
                    match result.map(LeaderReply::from_response) {
                        Ok(Some(reply)) => return reply,
                        Err(error) if error.is_permanent => {
                            permanent_errors += 1;
                            if permanent_errors == urls.len() {
                                return Err(Status::unavailable(format!(
                                    "etcdserver: cannot forward the request to the leader: {error}"
                                )));
                            }
                        }
                        Ok(None) | Err(_) => {}
                    }
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let result = tokio::time::timeout(self.requests.timeout(), attempts).await;
        result.map_err(|_| SubmitError::TimedOut)?
    }

    fn leader_urls(&self) -> Vec<String> {
        let state = self.state();
        let leader = state.members.get(MemberId(self.leader()));
        leader.map_or_else(Vec::new, |leader| self.peer_client.ordered(&leader.peer_urls))
    }
}

/// The error for a lease request that the leader has rejected.
fn lease_error(status: StatusCode, text: String) -> Status {
    match status {
        StatusCode::REQUEST_TIMEOUT => SubmitError::NotAppliedInTime.into(),
        _ => Status::unknown(text),
    }
}

fn decode_response<M: Message + Default>(body: Bytes) -> Result<M, Status> {
    M::decode(body).map_err(|error| Status::unknown(format!("cannot decode the leader's response: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [LE-9]
    #[test]
    fn only_errors_caused_by_leader_change_are_retried() {
        let reply = |code: u16, text: &'static str, status: Option<Status>| {
            let mut response = Response::new(Bytes::from(text));
            *response.status_mut() = StatusCode::from_u16(code).expect("valid");
            if let Some(status) = status {
                status.add_header(response.headers_mut()).expect("text");
            }
            LeaderReply::from_response(response)
        };
        assert!(reply(400, "not a primary lessor\n", None).is_none());
        assert!(reply(500, "Internal Server Error", None).is_none());
        assert!(reply(503, "starting", None).is_none());
        for code in [400, 404, 405, 413] {
            assert!(matches!(reply(code, "no", None), Some(Ok(LeaderReply::Rejected(..)))));
        }
        let denied = from_request_error(RequestError::PermissionDenied);
        let Some(Err(status)) = reply(500, "Internal Server Error", Some(denied.clone())) else {
            panic!("the leader's error is not returned");
        };
        assert_eq!((status.code(), status.message()), (denied.code(), denied.message()));
    }
}
