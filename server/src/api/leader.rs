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
use state_machine::{MemberId, Refusal};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::lease::NOT_PRIMARY;
use crate::peer::Question;
use crate::requests::NoAnswer;
use crate::status::{BadRequest, of_lost_task, of_refusal};
use crate::this_member::Member;

/// Pause between attempts to reach a leader; etcd's value.
const RETRY: Duration = Duration::from_millis(50);
const PROTOBUF: &str = "application/protobuf";

/// The leader's response.
pub(super) enum Reply {
    Ok(Bytes),
    /// A non-retryable error, with its text.
    Refused(StatusCode, String),
}

impl Reply {
    /// `None` if the request should be repeated: the member that responded may just have lost its leadership.
    fn of(response: Response<Bytes>) -> Option<Result<Reply, Status>> {
        let (head, body) = response.into_parts();
        if head.status == StatusCode::OK {
            return Some(Ok(Reply::Ok(body)));
        }
        // Holdfast adds the error that its own client would get; etcd does not.
        if let Some(status) = Status::from_header_map(&head.headers) {
            return Some(Err(Status::new(status.code(), status.message())));
        }
        let text = String::from_utf8_lossy(&body).trim().to_owned();
        let is_final = !head.status.is_server_error() && text != NOT_PRIMARY;
        is_final.then_some(Ok(Reply::Refused(head.status, text)))
    }
}

impl Member {
    /// Renews a lease at the leader; returns its TTL in whole seconds, 0 if there is no such lease.
    pub(crate) async fn renew_elsewhere(self: &Arc<Self>, id: LeaseId) -> Result<i64, Status> {
        let renewed = async {
            match self.renew_in_batch(id).await {
                Some(ttl) => Ok(ttl),
                None => self.renew_singly(id).await,
            }
        };
        let renewed = tokio::time::timeout(self.requests.timeout(), renewed).await;
        renewed.map_err(|_| NoAnswer::TimedOut)?
    }

    async fn renew_singly(self: &Arc<Self>, id: LeaseId) -> Result<i64, Status> {
        let question = Question {
            path: Question::RENEWAL.to_owned(),
            content_type: PROTOBUF,
            authorization: None,
            body: LeaseKeepAliveRequest { id: id.0 }.encode_to_vec().into(),
        };
        // A stream is not polled while its client does not read. Without a task of its own, the request would hold a
        // pooled connection that other clients need.
        let member = self.clone();
        let task = tokio::spawn(async move { member.ask_leader(&question).await });
        let reply = AbortOnDropHandle::new(task).await;
        match reply.map_err(|lost| of_lost_task(&lost))?? {
            Reply::Ok(body) => Ok(decoded::<LeaseKeepAliveResponse>(body)?.ttl),
            Reply::Refused(StatusCode::NOT_FOUND, _) => Ok(0),
            Reply::Refused(StatusCode::REQUEST_TIMEOUT, _) => {
                Err(NoAnswer::NotAppliedInTime.into())
            }
            Reply::Refused(_, text) => Err(Status::unknown(text)),
        }
    }

    /// Asks the leader for the remaining and the granted seconds of a lease; `None` if there is no such lease.
    pub(crate) async fn time_to_live_elsewhere(
        &self,
        id: LeaseId,
    ) -> Result<Option<(i64, i64)>, Status> {
        let asked = LeaseTimeToLiveRequest {
            id: id.0,
            keys: false,
        };
        let request = LeaseInternalRequest {
            lease_time_to_live_request: Some(asked),
        };
        let question = Question {
            path: "/leases/internal".to_owned(),
            content_type: PROTOBUF,
            authorization: None,
            body: request.encode_to_vec().into(),
        };
        match self.ask_leader(&question).await? {
            Reply::Ok(body) => {
                let answer = decoded::<LeaseInternalResponse>(body)?;
                let answer = answer.lease_time_to_live_response;
                let answer =
                    answer.ok_or_else(|| Status::unknown("the leader sent an empty response"))?;
                Ok(Some((answer.ttl, answer.granted_ttl)))
            }
            Reply::Refused(StatusCode::NOT_FOUND, _) => Ok(None),
            Reply::Refused(StatusCode::REQUEST_TIMEOUT, _) => {
                Err(NoAnswer::NotAppliedInTime.into())
            }
            Reply::Refused(_, text) => Err(Status::unknown(text)),
        }
    }

    /// Has the leader promote a learner, and waits until that is applied here. `token` identifies the client.
    pub(crate) async fn promote_elsewhere(
        &self,
        id: MemberId,
        token: Option<&str>,
    ) -> Result<(), Status> {
        let question = Question {
            path: format!("/members/promote/{}", id.0),
            content_type: "",
            authorization: token.map(str::to_owned),
            body: Bytes::new(),
        };
        match self.ask_leader(&question).await? {
            Reply::Ok(_) => {
                // The promotion stands even if this fails; the caller's list of members is then out of date.
                let _ = self.linearizable_state().await;
                Ok(())
            }
            Reply::Refused(StatusCode::NOT_FOUND, _) => Err(of_refusal(Refusal::MemberNotFound)),
            Reply::Refused(StatusCode::PRECONDITION_FAILED, text) => Err(match text.trim() {
                "etcdserver: can only promote a learner member which is in sync with leader" => {
                    BadRequest::LearnerNotReady.into()
                }
                _ => of_refusal(Refusal::MemberNotLearner),
            }),
            Reply::Refused(_, text) => Err(Status::unknown(text)),
        }
    }

    /// Sends a request to the leader, trying its URLs in turn and following leader changes, until one responds, all
    /// fail with permanent errors, or the request times out.
    pub(super) async fn ask_leader(&self, question: &Question) -> Result<Reply, Status> {
        let mut leaders = self.consensus.leaders();
        let asked = async {
            loop {
                leaders.mark_unchanged();
                let urls = self.leader_urls();
                let mut lasting_errors = 0;
                for url in &urls {
                    let answered = tokio::select! {
                        answered = self.peer_client.ask(url, question) => answered,
                        // The old leader may hang forever; there is a new one now.
                        _ = leaders.changed() => break,
                    };
                    match answered.map(Reply::of) {
                        Ok(Some(reply)) => return reply,
                        Err(error) if error.is_lasting => {
                            lasting_errors += 1;
                            if lasting_errors == urls.len() {
                                return Err(Status::unavailable(format!(
                                    "etcdserver: cannot forward the request to the leader: {error}"
                                )));
                            }
                        }
                        Ok(None) | Err(_) => {}
                    }
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        let answered = tokio::time::timeout(self.requests.timeout(), asked).await;
        answered.map_err(|_| NoAnswer::TimedOut)?
    }

    fn leader_urls(&self) -> Vec<String> {
        let state = self.state();
        let leader = state.members.get(MemberId(self.leader()));
        leader.map_or_else(Vec::new, |leader| leader.peer_urls.clone())
    }
}

fn decoded<M: Message + Default>(body: Bytes) -> Result<M, Status> {
    M::decode(body)
        .map_err(|error| Status::unknown(format!("cannot decode the leader's response: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [LE-9]
    #[test]
    fn only_errors_of_a_changing_leader_are_retried() {
        let reply = |code: u16, text: &'static str, status: Option<Status>| {
            let mut response = Response::new(Bytes::from(text));
            *response.status_mut() = StatusCode::from_u16(code).expect("valid");
            if let Some(status) = status {
                status.add_header(response.headers_mut()).expect("text");
            }
            Reply::of(response)
        };
        assert!(reply(400, "not a primary lessor\n", None).is_none());
        assert!(reply(500, "Internal Server Error", None).is_none());
        assert!(reply(503, "starting", None).is_none());
        for code in [400, 404, 405, 413] {
            assert!(matches!(
                reply(code, "no", None),
                Some(Ok(Reply::Refused(..)))
            ));
        }
        let denied = of_refusal(Refusal::PermissionDenied);
        let Some(Err(status)) = reply(500, "Internal Server Error", Some(denied.clone())) else {
            panic!("the leader's error is not returned");
        };
        assert_eq!(
            (status.code(), status.message()),
            (denied.code(), denied.message())
        );
    }
}
