//! Ends a stream from outside: when it requires a leader and has none, or when its user is gone.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::select_all;
use http::{HeaderMap, Response};
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::rpc::methods::RpcMethod;
use crate::threads::requests::SubmitError;

/// A stream ends after this many election timeouts without a leader, as in etcd.
const ELECTIONS_MAX: u32 = 3;

/// Completes with the status that ends a stream.
pub(super) type StreamEnd = Pin<Box<dyn Future<Output = Status> + Send>>;

/// The reasons for which this call must end early, if there are any.
pub(super) fn for_call(
    member: &LocalMember,
    call: &RpcMethod,
    requires_leader: bool,
    credentials: &Credentials,
) -> Option<StreamEnd> {
    let mut ends: Vec<StreamEnd> = Vec::new();
    if requires_leader && call.is_stream() {
        let lost = leaderless_for(
            member.consensus.watch_leader(),
            member.limits().election_timeout * ELECTIONS_MAX,
        );
        ends.push(lost.map(|()| SubmitError::NoLeader.into()).boxed());
    }
    // The other streams check their permissions for each message.
    if matches!(call.method.as_str(), "Watch" | "Observe" | "Log" | "Snapshot") {
        ends.extend(member.logout(credentials).map(FutureExt::boxed));
    }
    (!ends.is_empty()).then(|| select_all(ends).map(|(status, ..)| status).boxed())
}

/// Makes `response` end with `end`.
pub(super) fn wrap(response: Response<Body>, end: StreamEnd) -> Response<Body> {
    response.map(|body| Body::new(EndingBody { body, end: Some(end) }))
}

struct EndingBody {
    body: Body,
    end: Option<StreamEnd>,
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

impl HttpBody for EndingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(end) = &mut self.end else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(status) = end.as_mut().poll(context) {
            self.end = None;

            let mut trailers = HeaderMap::new();
            let encoded = status.add_header(&mut trailers);
            return Poll::Ready(Some(encoded.map(|()| Frame::trailers(trailers))));
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.end.is_none() || self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::BodyExt;

    use super::*;

    fn stream(leaders: &watch::Sender<u64>) -> EndingBody {
        let lost = leaderless_for(leaders.subscribe(), Duration::from_secs(3));
        EndingBody {
            body: Body::new(http_body_util::StreamBody::new(tokio_stream::pending::<
                Result<Frame<Bytes>, Infallible>,
            >())),
            end: Some(lost.map(|()| SubmitError::NoLeader.into()).boxed()),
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
