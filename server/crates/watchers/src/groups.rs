//! Groups watchers with the same filter across streams, so that an event is matched and encoded once for all of them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;

use mvcc::{Event, MvccError, Revision, RevisionEvents, View};

use crate::event::{Encoder, Recipient};
use crate::filter::WatchFilter;
use crate::key_index::KeyIndex;
use crate::limits::Limits;
use crate::queue::{Delivery, DeliveryQueue, ProgressMark};
use crate::unsent::TrackedBytes;
use crate::watchers::DeliveryStats;

/// Identifies a stream while it is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct StreamId(pub(crate) u64);

/// A request from a stream to the delivering thread, which executes the request between two revisions.
pub(crate) enum Command {
    Open(Arc<DeliveryQueue>),
    Close,
    Join {
        id: i64,
        interest: Arc<WatchFilter>,
        from: Revision,
    },
    Leave(i64),
    /// Removes all watchers of the stream, and makes its queue accept deliveries again.
    Resume,
    Mark(Revision, ProgressMark),
}

/// Watchers with the same filter.
struct Group {
    interest: Arc<WatchFilter>,
    /// The group's watchers, keyed by stream and start revision. The revision is 0 for watchers that have already
    /// started.
    members: BTreeMap<(StreamId, Revision), StreamWatchers>,
}

/// Watchers of one stream.
struct StreamWatchers {
    ids: BTreeSet<i64>,
    /// A copy of `ids` that deliveries share. It is rebuilt at the first event after `ids` changes.
    shared: Option<Arc<[i64]>>,
    queue: Arc<DeliveryQueue>,
}

struct StreamEntry {
    queue: Arc<DeliveryQueue>,
    /// For each watcher ID, the watcher's group and the revision under which it is listed in [`Group::members`].
    joined: HashMap<i64, (GroupId, Revision)>,
}

type GroupId = usize;

/// All watcher groups, indexed by their key ranges.
pub(crate) struct Groups {
    /// The revision up to which all events have been delivered.
    revision: Revision,
    groups: Vec<Option<Group>>,
    free: Vec<GroupId>,
    by_interest: HashMap<Arc<WatchFilter>, GroupId>,
    by_key: KeyIndex,
    streams: HashMap<StreamId, StreamEntry>,
    /// Progress marks, each of which is queued once all events up to its revision have been delivered.
    marks: BTreeMap<StreamId, Vec<(Revision, ProgressMark)>>,
    limits: Limits,
    /// Bytes of encoded events that queues or connections still hold.
    unsent: Arc<AtomicUsize>,
    /// Wakers of the streams whose queues received deliveries. They are woken together, so that the task of a
    /// connection with many streams runs only once.
    readers: Vec<Waker>,
}

impl Groups {
    pub(crate) fn new(revision: Revision, limits: Limits) -> Groups {
        Groups {
            revision,
            groups: Vec::new(),
            free: Vec::new(),
            by_interest: HashMap::new(),
            by_key: KeyIndex::default(),
            streams: HashMap::new(),
            marks: BTreeMap::new(),
            limits,
            unsent: Arc::default(),
            readers: Vec::new(),
        }
    }

    /// Executes commands that were sent while `revision` was the last revision taken for delivery. Any revisions
    /// between the last delivered revision and `revision` were published while no stream was open, so they need no
    /// delivery.
    pub(crate) fn execute(&mut self, revision: Revision, commands: Vec<(StreamId, Command)>) {
        self.revision = revision;
        for (stream, command) in commands {
            match command {
                Command::Open(queue) => {
                    let opened = StreamEntry {
                        queue,
                        joined: HashMap::new(),
                    };
                    self.streams.insert(stream, opened);
                }
                Command::Close => {
                    self.leave_all(stream);
                    self.streams.remove(&stream);
                    self.marks.remove(&stream);
                }
                Command::Join { id, interest, from } => self.join(stream, id, interest, from),
                Command::Leave(id) => {
                    let (group, from) = self
                        .stream(stream)
                        .joined
                        .remove(&id)
                        .expect("only a joined watcher leaves");
                    self.leave(stream, id, group, from);
                }
                Command::Resume => {
                    self.leave_all(stream);
                    self.stream(stream).queue.resume();
                }
                Command::Mark(revision, mark) => self.mark(stream, revision, mark),
            }
        }
        self.wake_readers();
    }

    fn stream(&mut self, stream: StreamId) -> &mut StreamEntry {
        self.streams.get_mut(&stream).expect("an open stream")
    }

    fn join(&mut self, stream: StreamId, id: i64, interest: Arc<WatchFilter>, from: Revision) {
        let is_future = from > self.revision.next();
        let from = if is_future { from } else { Revision(0) };
        let group = self.find_or_create_group(interest);
        let joining = self.stream(stream);
        joining.joined.insert(id, (group, from));
        let queue = joining.queue.clone();
        let members = &mut self.groups[group].as_mut().expect("just found").members;
        let of_stream = members.entry((stream, from)).or_insert_with(|| StreamWatchers {
            ids: BTreeSet::new(),
            shared: None,
            queue,
        });
        of_stream.ids.insert(id);
        of_stream.shared = None;
    }

    fn leave_all(&mut self, stream: StreamId) {
        for (id, (group, from)) in std::mem::take(&mut self.stream(stream).joined) {
            self.leave(stream, id, group, from);
        }
    }

    fn leave(&mut self, stream: StreamId, id: i64, group: GroupId, from: Revision) {
        let members = &mut self.groups[group].as_mut().expect("listed").members;
        let of_stream = members.get_mut(&(stream, from)).expect("listed");
        of_stream.ids.remove(&id);
        of_stream.shared = None;
        if of_stream.ids.is_empty() {
            members.remove(&(stream, from));
        }
        if members.is_empty() {
            self.drop_group(group);
        }
    }

    fn mark(&mut self, stream: StreamId, revision: Revision, mark: ProgressMark) {
        let delivered = self.revision;
        if revision <= delivered {
            let delivery = Delivery::Mark(delivered, mark);
            let reader = self.stream(stream).queue.push(delivered.next(), delivery);
            self.readers.extend(reader);
        } else {
            // While the revision stands still, each progress request would leave one more mark that follows it.
            let marks = self.marks.entry(stream).or_default();
            marks.retain(|(_, earlier)| *earlier != ProgressMark::Followed || *earlier != mark);
            marks.push((revision, mark));
        }
    }

    /// Puts the changes of a revision into the queues of the streams that want them, without waking their readers.
    pub(crate) fn deliver(&mut self, view: &View, changed: &RevisionEvents, stats: &mut DeliveryStats) {
        debug_assert!(changed.revision > self.revision);
        match self.encode(view, changed) {
            Ok(Some(encoder)) => stats.events += self.push(changed.revision, encoder),
            Ok(None) => self.defer_to_history(changed),
            Err(fault) => {
                // Leave the revision to be read from history. The streams will hit the same error there and fail with
                // it.
                stats.fault = Some(fault);
                self.defer_to_history(changed);
            }
        }
        self.revision = changed.revision;
    }

    /// Encodes the events of a revision for the groups that match them. Returns `None` if the encoded events exceed the
    /// limit `pending_bytes`.
    fn encode(&self, view: &View, changed: &RevisionEvents) -> Result<Option<Encoder>, MvccError> {
        let (mut encoder, mut recipients) = (Encoder::default(), Vec::new());
        for event in &changed.events {
            recipients.clear();
            self.find(event, |recipient| recipients.push(recipient));
            encoder.add(view, event, &recipients)?;
            if encoder.bytes() > self.limits.pending_bytes {
                return Ok(None);
            }
        }
        Ok(Some(encoder))
    }

    /// Queues an encoded revision. Returns the number of events, counted once per watcher.
    fn push(&mut self, revision: Revision, encoder: Encoder) -> usize {
        let mut events = 0;
        let unsent = self.unsent.load(Ordering::Relaxed);
        let is_memory_low = unsent + encoder.bytes() > self.limits.unsent_bytes;
        for (group, encoded) in encoder.finish(|bytes| TrackedBytes::track(bytes, &self.unsent)) {
            let group = self.groups[group].as_mut().expect("listed");
            for ((_, from), StreamWatchers { ids, shared, queue }) in &mut group.members {
                if *from > revision {
                    continue;
                }
                if is_memory_low && !queue.fits_low_memory_limit(revision, encoded.bytes) {
                    self.readers.extend(queue.mark_lost(revision));
                    continue;
                }
                events += encoded.events * ids.len();
                let ids = shared.get_or_insert_with(|| ids.iter().copied().collect());
                let delivery = Delivery::Events {
                    revision,
                    encoded: encoded.clone(),
                    ids: ids.clone(),
                    fragment: group.interest.fragment,
                };
                self.readers.extend(queue.push(revision, delivery));
            }
        }
        events
    }

    /// Makes every stream that watches a key changed in this revision read the revision from history instead of from
    /// its queue.
    fn defer_to_history(&mut self, changed: &RevisionEvents) {
        let mut groups = BTreeSet::new();
        for event in &changed.events {
            self.find(event, |recipient| {
                groups.insert(recipient.group_id);
            });
        }
        for group in groups {
            let members = &self.groups[group].as_ref().expect("listed").members;
            let queues = members.values().map(|members| &members.queue);
            self.readers
                .extend(queues.filter_map(|queue| queue.mark_lost(changed.revision)));
        }
    }

    /// Wakes the readers whose queues were filled since the last call.
    pub(crate) fn wake_readers(&mut self) {
        self.readers.drain(..).for_each(Waker::wake);
    }

    /// Records that the changes from revision `from` to `to` were dropped, so that all streams read them from history.
    pub(crate) fn mark_lost(&mut self, from: Revision, to: Revision) {
        self.revision = to;
        let queues = self.streams.values().map(|stream| &stream.queue);
        self.readers.extend(queues.filter_map(|queue| queue.mark_lost(from)));
    }

    pub(crate) fn stop(&mut self) {
        let queues = self.streams.values().map(|stream| &stream.queue);
        self.readers.extend(queues.filter_map(|queue| queue.stop()));
        self.wake_readers();
    }

    /// Queues the marks whose revision has been delivered, without waking their readers.
    pub(crate) fn deliver_marks(&mut self) {
        self.marks.retain(|stream, marks| {
            let queue = &self.streams[stream].queue;
            for (_, mark) in marks.extract_if(.., |(at, _)| *at <= self.revision) {
                let delivery = Delivery::Mark(self.revision, mark);
                self.readers.extend(queue.push(self.revision.next(), delivery));
            }
            !marks.is_empty()
        });
    }

    /// Finds the groups that want an event.
    fn find(&self, event: &Event, mut found: impl FnMut(Recipient)) {
        self.by_key.find(&event.pair.key_bytes(), |group_id| {
            let interest = &self.groups[group_id].as_ref().expect("listed").interest;
            if interest.matches_kind(event) {
                let prev_kv = interest.prev_kv;
                found(Recipient { group_id, prev_kv });
            }
        });
    }

    fn find_or_create_group(&mut self, interest: Arc<WatchFilter>) -> GroupId {
        if let Some(&group) = self.by_interest.get(&interest) {
            return group;
        }
        let new = Some(Group {
            interest: interest.clone(),
            members: BTreeMap::new(),
        });
        let group = match self.free.pop() {
            Some(group) => {
                self.groups[group] = new;
                group
            }
            None => {
                self.groups.push(new);
                self.groups.len() - 1
            }
        };
        self.by_key.insert(&interest.keys, group);
        self.by_interest.insert(interest, group);
        group
    }

    fn drop_group(&mut self, group: GroupId) {
        let Group { interest, .. } = self.groups[group].take().expect("listed");
        self.free.push(group);
        self.by_interest.remove(&interest);
        self.by_key.remove(&interest.keys, group);
    }
}
