//! The watchers of a member, and the changes awaiting delivery.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use mvcc::{MvccError, Revision, RevisionEvents, View};

use crate::filter::WatchFilter;
use crate::groups::{Command, Groups, StreamId};
use crate::limits::Limits;
use crate::queue::{DeliveryQueue, ProgressMark};

/// The number of bytes counted for each event in addition to the size of its record.
const EVENT_BYTES: usize = 64;
/// Readers are woken only after this many events, because a wakeup costs more than delivering a few events, and because
/// events that arrive together are sent in one batch.
const WAKE_AFTER_EVENTS: usize = 256;

/// The watchers of a member. One thread publishes changes, another thread delivers them, and any number of streams
/// receive them. The threads and streams share only the inbox and the queues, whose locks are held for constant time.
pub struct Watchers {
    inbox: Mutex<Inbox>,
    /// The watcher groups. The lock is held for a whole delivery, so only the delivering thread may take it. A stream
    /// that needs to change the groups sends a [`Command`] to that thread.
    groups: Mutex<Groups>,
    limits: Limits,
}

#[derive(Default)]
struct Inbox {
    /// The last revision that was taken for delivery or that needed no delivery. Queued commands take effect right
    /// after this revision.
    revision: Revision,
    /// The commands that streams have sent since the inbox was last drained. The list needs no limit, because executing
    /// a command costs less than receiving the client request that caused it.
    commands: Vec<(StreamId, Command)>,
    batches: VecDeque<Batch>,
    bytes: usize,
    /// The first and the last revision that were dropped.
    lost: Option<(Revision, Revision)>,
    /// The number of open streams.
    streams: usize,
    next_stream: u64,
    /// The waker of the delivering thread, set when that thread finds the inbox empty.
    idle_waker: Option<Waker>,
    /// Set while [`Watchers::publish_and_deliver`] delivers in the place of that thread.
    is_lent: bool,
}

impl Inbox {
    fn is_empty(&self) -> bool {
        self.commands.is_empty() && self.batches.is_empty() && self.lost.is_none()
    }

    fn drain(&mut self) -> PendingDeliveries {
        let after = self.revision;
        let last = self
            .batches
            .back()
            .and_then(|batch| batch.changes.last())
            .map_or(after, |changed| changed.revision);
        self.revision = self.lost.map_or(last, |(_, to)| to);
        self.bytes = 0;
        PendingDeliveries {
            after,
            commands: std::mem::take(&mut self.commands),
            batches: std::mem::take(&mut self.batches),
            // No changes are queued while `lost` is set, so the dropped revisions come after all of `batches`.
            lost: self.lost.take(),
        }
    }
}

/// The commands and changes taken from the inbox for the next delivery.
pub struct PendingDeliveries {
    /// The revision before these changes.
    after: Revision,
    commands: Vec<(StreamId, Command)>,
    batches: VecDeque<Batch>,
    lost: Option<(Revision, Revision)>,
}

/// Revisions that were applied together, and the state after them.
struct Batch {
    view: View,
    changes: Vec<RevisionEvents>,
}

/// The result of a delivery.
#[derive(Debug, Default)]
pub struct DeliveryStats {
    /// The events, counted once per watcher.
    pub events: usize,
    /// An error from reading an event's previous key-value pair. The event's watchers then read the event from history.
    pub fault: Option<MvccError>,
}

impl Watchers {
    /// Creates a registry without watchers. Delivery starts with the revision after `revision`.
    #[must_use]
    pub fn new(revision: Revision, limits: Limits) -> Watchers {
        Watchers {
            inbox: Mutex::new(Inbox {
                revision,
                ..Inbox::default()
            }),
            groups: Mutex::new(Groups::new(revision, limits)),
            limits,
        }
    }

    /// Queues applied changes for delivery.
    pub fn publish(&self, view: View, changes: Vec<RevisionEvents>) {
        if let Some(inbox) = self.enqueue(view, changes) {
            unlock_and_wake(inbox);
        }
    }

    /// Like [`Watchers::publish`], but if the delivering thread is idle, the caller delivers in its place. That saves a
    /// wake-up, which costs more than the delivery of a few events.
    pub fn publish_and_deliver(&self, view: View, changes: Vec<RevisionEvents>) -> Option<DeliveryStats> {
        let mut inbox = self.enqueue(view, changes)?;
        // Every arrival takes the waker, so these changes are all that an idle thread has to deliver.
        let idle_waker = inbox.idle_waker.take()?;
        let pending = inbox.drain();
        inbox.is_lent = true;
        drop(inbox);

        let stats = self.deliver(pending);

        let mut inbox = self.lock_inbox();
        inbox.is_lent = false;
        inbox.idle_waker = Some(idle_waker);
        if !inbox.is_empty() {
            unlock_and_wake(inbox);
        }
        Some(stats)
    }

    /// Returns the locked inbox, unless there is nothing to deliver.
    fn enqueue(&self, view: View, changes: Vec<RevisionEvents>) -> Option<MutexGuard<'_, Inbox>> {
        let (first, last) = (changes.first()?.revision, changes.last()?.revision);
        assert!(
            changes.is_sorted_by(|a, b| a.revision.next() == b.revision),
            "no revision is skipped"
        );
        assert!(last <= view.revision(), "events follow their state");
        if self.skip_if_no_streams(last) {
            return None;
        }
        let bytes: usize = changes
            .iter()
            .flat_map(|changed| &changed.events)
            .map(|event| event.pair.record().len() + EVENT_BYTES)
            .sum();
        let mut inbox = self.lock_inbox();
        let is_full = inbox.bytes > 0 && inbox.bytes + bytes > self.limits.pending_bytes;
        if inbox.lost.is_some() || is_full {
            inbox.lost.get_or_insert((first, last)).1 = last;
        } else {
            inbox.bytes += bytes;
            inbox.batches.push_back(Batch { view, changes });
        }
        Some(inbox)
    }

    /// If no stream is open, skips the delivery of all revisions up to `last`, so that the next stream starts after
    /// `last`. Returns whether delivery was skipped.
    fn skip_if_no_streams(&self, last: Revision) -> bool {
        let mut inbox = self.lock_inbox();
        let is_unwatched = inbox.streams == 0 && inbox.batches.is_empty() && inbox.lost.is_none();
        if is_unwatched {
            inbox.revision = last;
        }
        is_unwatched
    }

    /// Skips revisions that were not published: every stream reads them from history.
    pub fn skip_to(&self, from: Revision, revision: Revision) {
        if from <= revision {
            let mut inbox = self.lock_inbox();
            inbox.lost.get_or_insert((from, revision)).1 = revision;
            unlock_and_wake(inbox);
        }
    }

    /// Drains the inbox. The result of the previous call must have been delivered. If the inbox is empty, registers
    /// `waker` for the next arrival.
    pub fn take(&self, waker: &Waker) -> Option<PendingDeliveries> {
        let mut inbox = self.lock_inbox();
        if inbox.is_empty() || inbox.is_lent {
            inbox.idle_waker = Some(waker.clone());
            return None;
        }
        Some(inbox.drain())
    }

    /// Executes the commands that were taken, and then puts the changes into the queues of the streams.
    pub fn deliver(&self, pending: PendingDeliveries) -> DeliveryStats {
        let mut stats = DeliveryStats::default();
        let mut groups = self.groups();
        groups.execute(pending.after, pending.commands);
        let mut woken = 0;
        for batch in pending.batches {
            for changed in &batch.changes {
                groups.deliver(&batch.view, changed, &mut stats);
                if stats.events - woken >= WAKE_AFTER_EVENTS {
                    woken = stats.events;
                    groups.wake_readers();
                }
            }
        }
        if let Some((from, to)) = pending.lost {
            groups.mark_lost(from, to);
        }
        groups.deliver_marks();
        groups.wake_readers();
        stats
    }

    /// Ends all streams. Only the delivering thread may call this.
    pub fn stop(&self) {
        if let Some(pending) = self.take(Waker::noop()) {
            self.deliver(pending);
        }
        self.groups().stop();
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Opens the queue of a new stream.
    pub(crate) fn open(&self) -> (StreamId, Arc<DeliveryQueue>) {
        let queue = Arc::new(DeliveryQueue::new(&self.limits));
        let mut inbox = self.lock_inbox();
        let stream = StreamId(inbox.next_stream);
        inbox.next_stream += 1;
        inbox.streams += 1;
        send(inbox, stream, Command::Open(queue.clone()));
        (stream, queue)
    }

    /// Removes a stream and its watchers.
    pub(crate) fn close(&self, stream: StreamId) {
        let mut inbox = self.lock_inbox();
        inbox.streams -= 1;
        send(inbox, stream, Command::Close);
    }

    /// Subscribes watcher `id` of a stream to events from revision `from` on. Returns false if delivery of revision
    /// `from` has already started: the watcher must first catch up from history.
    pub(crate) fn join(&self, stream: StreamId, id: i64, interest: &Arc<WatchFilter>, from: Revision) -> bool {
        let inbox = self.lock_inbox();
        let is_in_time = from > inbox.revision;
        if is_in_time {
            let interest = interest.clone();
            send(inbox, stream, Command::Join { id, interest, from });
        }
        is_in_time
    }

    /// Removes watcher `id` of a stream. Returns the revision up to which the stream may still receive deliveries for
    /// that watcher.
    pub(crate) fn leave(&self, stream: StreamId, id: i64) -> Revision {
        let inbox = self.lock_inbox();
        let last = inbox.revision;
        send(inbox, stream, Command::Leave(id));
        last
    }

    /// Removes all watchers of a stream that has lost deliveries, and then lets its queue accept new ones.
    pub(crate) fn resume(&self, stream: StreamId) {
        send(self.lock_inbox(), stream, Command::Resume);
    }

    /// Puts a progress mark into a stream's queue, after all events up to `revision`.
    pub(crate) fn mark(&self, stream: StreamId, revision: Revision, mark: ProgressMark) {
        send(self.lock_inbox(), stream, Command::Mark(revision, mark));
    }

    pub(crate) fn groups(&self) -> MutexGuard<'_, Groups> {
        // A panic of the delivering thread stops the member, so poisoning can be ignored.
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn send(mut inbox: MutexGuard<'_, Inbox>, stream: StreamId, command: Command) {
    inbox.commands.push((stream, command));
    unlock_and_wake(inbox);
}

fn unlock_and_wake(mut inbox: MutexGuard<'_, Inbox>) {
    let idle_waker = inbox.idle_waker.take();
    drop(inbox);
    idle_waker.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mvcc::KeyRange;

    use super::*;
    use crate::queue::Delivery;

    const ALL: WatchFilter = WatchFilter {
        keys: KeyRange::All,
        puts: true,
        deletes: true,
        prev_kv: false,
        fragment: false,
    };

    /// The changes of revisions 2 to 4, and the state after them.
    fn changes() -> (View, [Vec<RevisionEvents>; 3]) {
        let disk = Arc::new(storage::disk::simulated::SimulatedDisk::new());
        let store = storage::Store::create(disk, Path::new("/db")).expect("a store");
        let mut store = mvcc::Store::open(store.committed().clone()).expect("open").store;
        let changes = [2, 3, 4].map(|revision| {
            let mut change = store.write_txn();
            change.put(b"k", b"v", None);
            let changed = change.finish().expect("a change");
            assert_eq!(changed.revision, Revision(revision));
            vec![changed]
        });
        (store.view(), changes)
    }

    fn watchers() -> Watchers {
        Watchers::new(Revision(1), Limits::default())
    }

    fn take(watchers: &Watchers) -> Option<PendingDeliveries> {
        watchers.take(Waker::noop())
    }

    /// A watcher that joins receives no event twice, and misses none.
    #[test]
    fn stream_opened_during_delivery_gets_each_event_once() {
        let (view, [second, third, fourth]) = changes();
        let (watchers, all) = (watchers(), Arc::new(ALL));
        let (closed, _queue) = watchers.open();
        watchers.publish(view.clone(), second);
        let pending = take(&watchers).expect("a change");
        watchers.close(closed);
        watchers.publish(view.clone(), third);
        let (stream, queue) = watchers.open();
        assert!(!watchers.join(stream, 1, &all, Revision(3)));
        assert!(watchers.join(stream, 2, &all, Revision(4)));
        watchers.deliver(pending);
        watchers.publish(view, fourth);
        watchers.deliver(take(&watchers).expect("the next change"));
        assert!(!watchers.join(stream, 3, &all, Revision(4)));
        let Some(Delivery::Events { revision, ids, .. }) = queue.try_next() else {
            panic!("no events");
        };
        assert_eq!((revision, &ids[..]), (Revision(4), &[2][..]));
    }

    #[test]
    fn publisher_delivers_only_in_the_place_of_an_idle_thread() {
        let (view, [second, third, fourth]) = changes();
        let watchers = watchers();
        let (stream, queue) = watchers.open();
        assert!(watchers.join(stream, 1, &Arc::new(ALL), Revision(2)));
        let pending = take(&watchers).expect("the commands");
        assert!(watchers.publish_and_deliver(view.clone(), second).is_none());
        watchers.deliver(pending);
        watchers.deliver(take(&watchers).expect("the queued change"));

        assert!(take(&watchers).is_none());
        for changes in [third, fourth] {
            let stats = watchers.publish_and_deliver(view.clone(), changes);
            assert_eq!(stats.expect("the thread is idle").events, 1);
        }
        let revisions = std::iter::from_fn(|| match queue.try_next()? {
            Delivery::Events { revision, .. } => Some(revision.0),
            _ => None,
        });
        assert!(revisions.eq([2, 3, 4]));
    }

    #[test]
    fn revisions_skipped_by_snapshot_come_from_history() {
        let (view, [second, ..]) = changes();
        let (watchers, all) = (watchers(), Arc::new(ALL));
        watchers.publish(view, second);
        assert!(take(&watchers).is_none(), "nobody watches");
        watchers.skip_to(Revision(3), Revision(4));
        watchers.deliver(take(&watchers).expect("skipped revisions"));
        let (stream, _queue) = watchers.open();
        assert!(!watchers.join(stream, 1, &all, Revision(4)));
        assert!(watchers.join(stream, 2, &all, Revision(5)));
    }
}
