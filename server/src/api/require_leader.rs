//! Ends streams that require a leader once this member has no leader, so that their clients can switch to a member that
//! has a leader.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response};
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

use crate::threads::requests::SubmitError;

/// A stream ends after this many election timeouts without a leader, as in etcd.
const ELECTIONS_MAX: u32 = 3;

/// The response body of a stream that requires a leader.
pub(super) struct RequireLeaderBody {
    body: Body,
    leader_lost: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl RequireLeaderBody {
    /// Wraps `response` so that it ends with etcd's "no leader" status once there has been no leader for a while.
    /// `leaders` holds the leader's id, or 0 if there is no leader.
    pub(super) fn wrap(
        response: Response<Body>,
        leaders: watch::Receiver<u64>,
        election_timeout: Duration,
    ) -> Response<Body> {
        response.map(|body| {
            let lost = await_leader_loss(leaders, election_timeout);
            Body::new(RequireLeaderBody {
                body,
                leader_lost: Some(Box::pin(lost)),
            })
        })
    }
}

/// Returns once there has been no leader for so long that a stream should end.
pub(super) async fn await_leader_loss(leaders: watch::Receiver<u64>, election_timeout: Duration) {
    leaderless_for(leaders, election_timeout * ELECTIONS_MAX).await;
}

/// Returns once there has been no leader for `timeout`.
async fn leaderless_for(mut leaders: watch::Receiver<u64>, timeout: Duration) {
    loop {
        // The sender is dropped only when the member stops, which ends its streams anyway.
        if leaders.wait_for(|leader| *leader == 0).await.is_err() {
            return;
        }
        let elected = leaders.wait_for(|leader| *leader != 0);
        if tokio::time::timeout(timeout, elected).await.is_err() {
            return;
        }
    }
}

impl HttpBody for RequireLeaderBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(lost) = &mut self.leader_lost else {
            return Poll::Ready(None);
        };
        if lost.as_mut().poll(context).is_ready() {
            self.leader_lost = None;
            let status = Status::from(SubmitError::NoLeader);
            let mut trailers = HeaderMap::new();
            let encoded = status.add_header(&mut trailers);
            return Poll::Ready(Some(encoded.map(|()| Frame::trailers(trailers))));
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.leader_lost.is_none() || self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::BodyExt;

    use super::*;

    fn stream(leaders: &watch::Sender<u64>) -> RequireLeaderBody {
        let lost = leaderless_for(leaders.subscribe(), Duration::from_secs(3));
        RequireLeaderBody {
            body: Body::new(http_body_util::StreamBody::new(tokio_stream::pending::<
                Result<Frame<Bytes>, Infallible>,
            >())),
            leader_lost: Some(Box::pin(lost)),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_survives_election_but_ends_after_prolonged_leader_loss() {
        let leaders = watch::Sender::new(1);
        let mut stream = stream(&leaders);
        for _ in 0..3 {
            leaders.send_replace(0);
            let early = tokio::time::timeout(Duration::from_secs(2), stream.frame()).await;
            assert!(early.is_err(), "an election does not end the stream");
            leaders.send_replace(2);
            let calm = tokio::time::timeout(Duration::from_secs(60), stream.frame()).await;
            assert!(calm.is_err(), "there is a leader");
        }
        leaders.send_replace(0);
        let frame = stream.frame().await.expect("the end").expect("in order");
        let trailers = frame.into_trailers().expect("trailers");
        assert_eq!(trailers["grpc-message"], "etcdserver:%20no%20leader");
        assert!(stream.frame().await.is_none());
    }
}
