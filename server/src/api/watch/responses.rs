//! Encodes the notifications of a watch stream as responses.

use mvcc::Revision;
use proto::etcdserverpb::WatchResponse;
use watchers::WatchSink;

use super::frames::{self, WatchHeader};
use crate::handle::local_member::{LocalMember, MESSAGE_OVERHEAD};
use crate::http::ResponseSink;

/// The watch id in responses about the stream as a whole, or about a watcher that was not created.
pub(super) const NO_WATCHER: i64 = -1;

/// Writes the responses of one stream.
pub(super) struct ResponseWriter<'a> {
    member: &'a LocalMember,
    /// The encoded cluster and member ids for the headers.
    ids: &'a [u8],
    /// The raft term for the headers of events.
    term: u64,
    sink: &'a mut dyn ResponseSink,
    /// The number of events sent. An event counts once for each watcher that receives it.
    pub(super) events: usize,
}

impl<'a> ResponseWriter<'a> {
    pub(super) fn new(
        member: &'a LocalMember,
        ids: &'a [u8],
        term: u64,
        sink: &'a mut dyn ResponseSink,
    ) -> ResponseWriter<'a> {
        ResponseWriter {
            member,
            ids,
            term,
            sink,
            events: 0,
        }
    }
}

impl WatchSink for ResponseWriter<'_> {
    fn send_events(&mut self, events: watchers::OutgoingEvents<'_>, ids: impl Iterator<Item = i64>) {
        let part_bytes_max = self.member.limits().request_bytes + MESSAGE_OVERHEAD;
        let response = frames::EventBatch {
            header: WatchHeader {
                ids: self.ids,
                revision: events.revision.0,
                term: self.term,
            },
            encoded: events.encoded,
            fragment_bytes_max: events.fragment.then_some(part_bytes_max),
        };
        let mut watchers = 0;
        for id in ids {
            response.send(id, self.sink);
            watchers += 1;
            if self.sink.is_full() {
                break;
            }
        }
        self.events += watchers * events.encoded.events;
    }

    fn is_full(&self) -> bool {
        self.sink.is_full()
    }

    fn send_progress(&mut self, id: Option<i64>, revision: Revision) {
        let response = WatchResponse {
            header: self.member.header(revision),
            watch_id: id.unwrap_or(NO_WATCHER),
            ..Default::default()
        };
        frames::send(&response, self.sink);
    }

    fn send_compacted(&mut self, id: i64, oldest: Revision) {
        let response = WatchResponse {
            header: self.member.header(Revision(0)),
            watch_id: id,
            canceled: true,
            compact_revision: oldest.0,
            ..Default::default()
        };
        frames::send(&response, self.sink);
    }
}
