//! The watches of one member: the server's [`Watchers`] and [`Stream`]s, with a stream for each watcher.
//!
//! A batch that the `watch` thread takes is delivered in a later step, and so are events that a stream reads from
//! history. Other steps interleave with them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use ::watchers::{
    CatchUp, Client, Delivery, Events, Interest, Limits, Mark, NewWatcher, Stream, Taken, Watchers,
};
use mvcc::{Changed, KeyRange, KeyValue, Revision, View};
use prost::Message;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::Event;
use proto::mvccpb::event::EventType;

use crate::planted::Bug;
use crate::scenario::Scenario;
use crate::world::Failure;

/// A response for a watcher's client.
pub(crate) enum Told {
    /// The changes of complete revisions.
    Events(Vec<KeyValue>),
    /// Progress: all events up to this revision were sent.
    Progress(Revision),
    /// The next revision is compacted; this is the oldest one left.
    Compacted(Revision),
}

pub(crate) struct Watches {
    all: Arc<Watchers>,
    taken: Option<Taken>,
    /// Keyed by the watcher's number, which is stable across member restarts.
    clients: BTreeMap<usize, Watch>,
    bug: Option<Bug>,
}

struct Watch {
    stream: Stream,
    /// The history read in progress, and the state to read from.
    reading: Option<(CatchUp, View)>,
}

impl Watches {
    pub(crate) fn new(scenario: &Scenario, revision: Revision) -> Watches {
        let (queued, read) = (scenario.watch_queue, scenario.watch_step);
        let limits = Limits {
            waiting_bytes: queued << 10,
            queued,
            queued_bytes: queued << 8,
            read,
            read_bytes: read as usize * 100,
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
        let interest = Interest {
            keys,
            puts: true,
            deletes: true,
            previous: false,
            fragment: false,
        };
        let new = NewWatcher {
            interest,
            start: from,
            progress_notify: id == 0,
        };
        let mut stream = Stream::open(self.all.clone());
        stream.add(0, new, view.revision());
        let reading = None;
        self.clients.insert(id, Watch { stream, reading });
    }

    pub(crate) fn close(&mut self, id: usize) {
        self.clients.remove(&id);
    }

    pub(crate) fn publish(&mut self, view: View, changes: Vec<Changed>) {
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
    pub(crate) fn tell(&mut self, id: usize, view: &View) -> Result<Vec<Told>, Failure> {
        self.deliver();
        let mut told = Received::default();
        let Some(Watch { stream, reading }) = self.clients.get_mut(&id) else {
            return Ok(told.0);
        };
        let mut next = match self.bug {
            Some(Bug::ProgressEarly) => Some(Delivery::Mark(view.revision(), Mark::Asked)),
            _ => stream.try_next(),
        };
        while let Some(mut delivery) = next {
            if let (Delivery::Lost(from), Some(Bug::SlowWatcherMisses)) = (&mut delivery, self.bug)
            {
                *from = from.next();
            }
            let delivered = stream.deliver(delivery, &mut told);
            delivered.map_err(|stopped| format!("{stopped:?}"))?;
            next = stream.try_next();
        }
        if let Some((missed, state)) = reading.take() {
            let found = missed.plan(&state, usize::MAX)?.read(|bytes| bytes)?;
            stream.caught_up(found, &mut told);
        }
        if stream.behind() > 0 {
            *reading = Some((stream.catch_up(), view.clone()));
        }
        let mark = match stream.is_notified() {
            true => Mark::Tick,
            false => Mark::Asked,
        };
        stream.mark(view.revision(), mark);
        Ok(told.0)
    }
}

/// What the client of a stream has received.
#[derive(Default)]
struct Received(Vec<Told>);

impl Client for Received {
    fn events(&mut self, events: Events<'_>, ids: impl Iterator<Item = i64>) {
        let fields = events.encoded.pieces.concat();
        let response = WatchResponse::decode(&fields[..]).expect("complete fields");
        let change = |event: &Event| {
            let pair = event.kv.as_ref().expect("every event has a pair");
            let is_deletion = event.r#type() == EventType::Delete;
            assert_eq!(is_deletion, pair.create_revision == 0, "{event:?}");
            KeyValue::decode(pair.encode_to_vec().into()).expect("a valid pair")
        };
        let changes: Vec<KeyValue> = response.events.iter().map(change).collect();
        self.0.extend(ids.map(|_| Told::Events(changes.clone())));
    }

    fn is_full(&self) -> bool {
        false
    }

    fn progress(&mut self, _id: Option<i64>, revision: Revision) {
        self.0.push(Told::Progress(revision));
    }

    fn compacted(&mut self, _id: i64, oldest: Revision) {
        self.0.push(Told::Compacted(oldest));
    }
}
