//! The watch of an API server: all objects, with the options of kube-apiserver 1.38.

use std::thread::{self, JoinHandle};
use std::time::Instant;

use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use prost::Message;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

use crate::connection::{self, ServerAddress};
use crate::prefixes::WATCH;

const END_MARKER: &str = "/registry/end";

pub(super) struct Watcher(JoinHandle<Events>);

/// The events that a watcher has received. Each revision has exactly one.
pub(super) struct Events {
    first_revision: i64,
    /// When each event arrived.
    times: Vec<Instant>,
    /// Whether the watcher fell so far behind that a compaction ended its watch.
    pub(super) is_compacted: bool,
}

impl Watcher {
    pub(super) fn start(address: &ServerAddress, first_revision: i64) -> Watcher {
        let address = address.clone();
        Watcher(thread::spawn(move || watch(&address, first_revision)))
    }

    /// Waits until the watcher has seen the end marker.
    ///
    /// # Panics
    /// If an event was missing, repeated or out of order.
    pub(super) fn finish(self) -> Events {
        self.0.join().expect("no event is missing")
    }
}

impl Events {
    /// When the event of an acknowledged revision arrived, unless the watch had ended by then.
    pub(super) fn received(&self, revision: i64) -> Option<Instant> {
        let time = self.times.get((revision - self.first_revision) as usize).copied();
        assert!(time.is_some() || self.is_compacted, "revision {revision} has no event");
        time
    }
}

pub(super) async fn write_end_marker(client: &Client) {
    retry(async || client.put(END_MARKER, "").await).await;
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
fn watch(address: &ServerAddress, first_revision: i64) -> Events {
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "/registry/".into(),
            range_end: "/registry0".into(),
            start_revision: first_revision,
            progress_notify: true,
            ..Default::default()
        })),
    };
    let mut events = Events {
        first_revision,
        times: Vec::new(),
        is_compacted: false,
    };
    connection::listen(address, WATCH, 1, [request.encode_to_vec()], |response| {
        let response = WatchResponse::decode(response).expect("a response");
        let now = Instant::now();
        for event in response.events {
            let pair = event.kv.expect("a pair");
            let expected = first_revision + events.times.len() as i64;
            assert_eq!(pair.mod_revision, expected, "revisions are consecutive");
            if pair.key == END_MARKER {
                return false;
            }
            events.times.push(now);
        }
        events.is_compacted = response.compact_revision > 0;
        assert!(events.is_compacted || !response.canceled, "{}", response.cancel_reason);
        !events.is_compacted
    });
    events
}
