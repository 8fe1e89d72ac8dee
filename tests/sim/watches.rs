//! The watches of one member: the server's [`Watchers`] and [`WatcherStream`]s, with a stream for each watcher.
//!
//! The `watch` thread takes a batch in one simulation step and delivers it in a later one. Events that a stream reads
//! from history are delayed in the same way, so other steps can run in between.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use ::watchers::{
    CatchUp, Delivery, Limits, NewWatcher, OutgoingEvents, PendingDeliveries, ProgressMark, WatchFilter, WatchSink,
    WatcherStream, Watchers,
};
use mvcc::{KeyRange, KeyValue, Revision, RevisionEvents, View};
use prost::Message;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;

use crate::planted_bugs::Bug;
use crate::scenario::Scenario;
use crate::world::Failure;

/// A response for a watcher's client.
pub(crate) enum WatchMessage {
    /// The changes of complete revisions.
    Events(Vec<KeyValue>),
    /// Progress: all events up to this revision were sent.
    Progress(Revision),
    /// The watcher's next revision is compacted. The value is the oldest remaining revision.
    Compacted(Revision),
}

pub(crate) struct Watches {
    all: Arc<Watchers>,
    taken: Option<PendingDeliveries>,
    /// Keyed by the watcher's number, which is stable across member restarts.
    clients: BTreeMap<usize, Watch>,
    bug: Option<Bug>,
}

struct Watch {
    stream: WatcherStream,
    /// The history read in progress, and the state to read from.
    reading: Option<(CatchUp, View)>,
}

impl Watches {
    pub(crate) fn new(scenario: &Scenario, revision: Revision) -> Watches {
        let (queued, read) = (scenario.watch_queue, scenario.watch_step);
        let limits = Limits {
            pending_bytes: queued << 10,
            queued_deliveries: queued,
            queued_bytes: queued << 8,
            catch_up_revisions: read,
            catch_up_bytes: read as usize * 100,
            ..Limits::default()
        };
        Watches {
            all: Arc::new(Watchers::new(revision, limits)),
            taken: None,
            clients: BTreeMap::new(),
            bug: scenario.bug,
        }
    }

    pub(crate) fn open(&mut self, id: usize, keys: KeyRange, from: Revision, view: &View) {
        let interest = WatchFilter {
            keys,
            puts: true,
            deletes: true,
            prev_kv: false,
            fragment: false,
        };
        let new = NewWatcher {
            interest,
            start: from,
            progress_notify: id != 2,
        };
        let mut stream = WatcherStream::open(self.all.clone());
        stream.add(0, new, view.revision());
        let reading = None;
        self.clients.insert(id, Watch { stream, reading });
    }

    pub(crate) fn close(&mut self, id: usize) {
        self.clients.remove(&id);
    }

    /// Whether a watcher is catching up from history.
    pub(crate) fn reads_history(&self, id: usize) -> bool {
        self.clients.get(&id).is_some_and(|watch| watch.reading.is_some())
    }

    pub(crate) fn publish(&mut self, view: View, changes: Vec<RevisionEvents>) {
        self.all.publish(view, changes);
        self.deliver();
    }

    /// One step of the `watch` thread.
    fn deliver(&mut self) {
        match self.taken.take() {
            Some(taken) => drop(self.all.deliver(taken)),
            None => self.taken = self.all.take(Waker::noop()),
        }
    }

    /// Changes after `seen` and up to `revision` were not published: they must be read from history.
    pub(crate) fn skip_to(&mut self, seen: Revision, revision: Revision) {
        if self.bug != Some(Bug::WatchNotMoved) {
            self.all.skip_to(seen.next(), revision);
        }
    }

    /// The next responses for a watcher.
    pub(crate) fn next_messages(&mut self, id: usize, view: &View) -> Result<Vec<WatchMessage>, Failure> {
        self.deliver();
        let mut received = Received::default();
        let Some(Watch { stream, reading }) = self.clients.get_mut(&id) else {
            return Ok(received.0);
        };
        let mut next = match self.bug {
            Some(Bug::ProgressEarly) => Some(Delivery::Mark(view.revision(), ProgressMark::Requested)),
            _ => stream.try_next(),
        };
        while let Some(mut delivery) = next {
            if let (Delivery::Lost(from), Some(Bug::SlowWatcherMisses)) = (&mut delivery, self.bug) {
                *from = from.next();
            }
            let delivered = stream.deliver(delivery, &mut received);
            delivered.map_err(|stopped| format!("{stopped:?}"))?;
            next = stream.try_next();
        }
        if let Some((missed, state)) = reading.take() {
            let found = missed.plan(&state, usize::MAX)?.read(|bytes| bytes)?;
            stream.apply_catch_up(found, &mut received);
        }
        if stream.unsynced_count() > 0 {
            *reading = Some((stream.catch_up(), view.clone()));
        }
        // The first watcher gets periodic notifications, the second follows the revision, and the third requests each one.
        if id == 0 {
            stream.mark(view.revision(), ProgressMark::Periodic);
        } else if stream.can_follow_progress() {
            stream.follow_progress();
        } else {
            stream.mark(view.revision(), ProgressMark::Requested);
        }
        Ok(received.0)
    }
}

/// What the client of a stream has received.
#[derive(Default)]
struct Received(Vec<WatchMessage>);

impl WatchSink for Received {
    fn send_events(&mut self, events: OutgoingEvents<'_>, ids: impl Iterator<Item = i64>) {
        let fields = events.encoded.chunks.concat();
        let response = WatchResponse::decode(&fields[..]).expect("complete fields");
        let change = |event: &Event| {
            let pair = event.kv.as_ref().expect("every event has a pair");
            let is_deletion = event.r#type() == EventType::Delete;
            assert_eq!(is_deletion, pair.create_revision == 0, "{event:?}");
            KeyValue::decode(pair.encode_to_vec().into()).expect("a valid pair")
        };
        let changes: Vec<KeyValue> = response.events.iter().map(change).collect();
        self.0.extend(ids.map(|_| WatchMessage::Events(changes.clone())));
    }

    fn is_full(&self) -> bool {
        false
    }

    fn send_progress(&mut self, _id: Option<i64>, revision: Revision) {
        self.0.push(WatchMessage::Progress(revision));
    }

    fn send_compacted(&mut self, _id: i64, oldest: Revision) {
        self.0.push(WatchMessage::Compacted(oldest));
    }
}
