//! Many watchers of one key on one connection: each put reaches all of them before the next put.

use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_tests::member::Member;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

const KEY: &str = "watched";
const VALUE_BYTES: usize = 100;

/// Watchers of one key on one stream.
pub(crate) struct FanOut {
    watchers: usize,
    events: Streaming<WatchResponse>,
    /// The sender is kept only because dropping it would end the stream.
    _requests: mpsc::UnboundedSender<WatchRequest>,
}

impl FanOut {
    /// Creates `watchers` watchers.
    pub(crate) async fn open(member: &Member, watchers: usize) -> FanOut {
        let endpoint = Endpoint::from_shared(member.url()).expect("a URL");
        let channel: Channel = endpoint.connect().await.expect("a connection");
        let (requests, receiver) = mpsc::unbounded_channel();
        for _ in 0..watchers {
            let create = WatchCreateRequest {
                key: KEY.into(),
                ..Default::default()
            };
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            requests.send(request).expect("the receiver is here");
        }
        let mut client = WatchClient::new(channel);
        let stream = UnboundedReceiverStream::new(receiver);
        let mut events = client.watch(stream).await.expect("a stream").into_inner();
        for _ in 0..watchers {
            let response = events.message().await.expect("no error");
            let created = response.expect("the stream is open");
            assert!(created.created, "{created:?}");
        }
        FanOut {
            watchers,
            events,
            _requests: requests,
        }
    }

    /// Puts until `end`; returns the time from each put to each of its events.
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    pub(crate) async fn run_until(&mut self, end: Instant, member: &Member) -> Vec<Duration> {
        let client = member.client();
        let mut latencies = Vec::new();
        let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
        loop {
            let start = Instant::now();
            if start >= end {
                return latencies;
            }
            let put = client.put(KEY, value.clone());
            let all_events = async {
                let mut left = self.watchers;
                while left > 0 {
                    let response = self.events.message().await.expect("no error");
                    left -= response.expect("the stream is open").events.len();
                    latencies.push(start.elapsed());
                }
            };
            let (put, ()) = tokio::join!(put, all_events);
            put.expect("a put");
        }
    }
}
