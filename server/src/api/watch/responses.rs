//! Encodes the notifications of a watch stream as responses.

use mvcc::Revision;
use proto::etcdserverpb::WatchResponse;
use watchers::Client;

use super::frames::{self, Header};
use crate::http::Answers;
use crate::this_member::{MESSAGE_OVERHEAD, Member};

/// The watch id in responses about the stream as a whole, or about a watcher that was not created.
pub(super) const NO_WATCHER: i64 = -1;

/// Writes the responses of one stream.
pub(super) struct Responses<'a> {
    member: &'a Member,
    /// The encoded cluster and member ids for the headers.
    ids: &'a [u8],
    to: &'a mut dyn Answers,
    /// The events sent, counted once per watcher.
    pub(super) events: usize,
}

impl<'a> Responses<'a> {
    pub(super) fn new(member: &'a Member, ids: &'a [u8], to: &'a mut dyn Answers) -> Responses<'a> {
        Responses {
            member,
            ids,
            to,
            events: 0,
        }
    }
}

impl Client for Responses<'_> {
    fn events(&mut self, events: watchers::Events<'_>, ids: impl Iterator<Item = i64>) {
        let part_bytes_max = self.member.limits().request_bytes + MESSAGE_OVERHEAD;
        let response = frames::Events {
            header: Header {
                ids: self.ids,
                revision: events.revision.0,
                term: self.member.consensus.term(),
            },
            encoded: events.encoded,
            part_bytes_max: events.fragment.then_some(part_bytes_max),
        };
        let mut watchers = 0;
        for id in ids {
            response.send(id, self.to);
            watchers += 1;
            if self.to.are_full() {
                break;
            }
        }
        self.events += watchers * events.encoded.events;
    }

    fn is_full(&self) -> bool {
        self.to.are_full()
    }

    fn progress(&mut self, id: Option<i64>, revision: Revision) {
        let response = WatchResponse {
            header: self.member.header(revision),
            watch_id: id.unwrap_or(NO_WATCHER),
            ..Default::default()
        };
        frames::send(&response, self.to);
    }

    fn compacted(&mut self, id: i64, oldest: Revision) {
        let response = WatchResponse {
            header: self.member.header(Revision(0)),
            watch_id: id,
            canceled: true,
            compact_revision: oldest.0,
            ..Default::default()
        };
        frames::send(&response, self.to);
    }
}
