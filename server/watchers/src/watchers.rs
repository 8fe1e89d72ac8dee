//! The watchers of a member, and the changes awaiting delivery.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use mvcc::{Changed, Fault, Revision, View};

use crate::groups::{Command, Groups, StreamId};
use crate::interest::Interest;
use crate::limits::Limits;
use crate::queue::{Mark, Queue};

/// The size of an event in addition to its record.
const EVENT_BYTES: usize = 64;
/// Readers are woken after this many events. A wakeup costs more than delivering a few events, and events that arrive
/// together are sent in one batch.
const WAKE_AFTER: usize = 256;

/// The watchers of a member. One thread publishes changes, one delivers them, and any number of streams receive them.
/// They share only the inbox and the queues, whose locks are held for constant time.
pub struct Watchers {
    inbox: Mutex<Inbox>,
    /// Locked for a whole delivery, so only the delivering thread may take it. Streams send it a [`Command`].
    groups: Mutex<Groups>,
    /// The number of watchers on all streams.
    count: AtomicUsize,
    limits: Limits,
}

#[derive(Default)]
struct Inbox {
    /// The last revision that was taken for delivery, or that needed none. Commands take effect right after it.
    revision: Revision,
    /// The requests of streams during one delivery. Executing one costs less than receiving it did.
    commands: Vec<(StreamId, Command)>,
    batches: VecDeque<Batch>,
    bytes: usize,
    /// The first and the last revision that were dropped.
    lost: Option<(Revision, Revision)>,
    /// The number of open streams.
    streams: usize,
    next_stream: u64,
    /// Wakes the delivering thread, which has found nothing to take.
    idle: Option<Waker>,
}

/// The commands and changes taken from the inbox for the next delivery.
pub struct Taken {
    /// The revision before these changes.
    after: Revision,
    commands: Vec<(StreamId, Command)>,
    batches: VecDeque<Batch>,
    lost: Option<(Revision, Revision)>,
}

/// Revisions that were applied together, and the state after them.
struct Batch {
    view: View,
    changes: Vec<Changed>,
}

/// The result of a delivery.
#[derive(Debug, Default)]
pub struct Told {
    /// The events, counted once per watcher.
    pub events: usize,
    /// The error from reading an event's previous key-value pair. Its watchers read the event from history.
    pub fault: Option<Fault>,
}

impl Watchers {
    /// Starts after `revision`.
    #[must_use]
    pub fn new(revision: Revision, limits: Limits) -> Watchers {
        Watchers {
            inbox: Mutex::new(Inbox {
                revision,
                ..Inbox::default()
            }),
            groups: Mutex::new(Groups::new(revision, limits)),
            count: AtomicUsize::new(0),
            limits,
        }
    }

    /// Queues the changes that were applied.
    pub fn publish(&self, view: View, changes: Vec<Changed>) {
        let (Some(first), Some(last)) = (changes.first(), changes.last()) else {
            return;
        };
        let (first, last) = (first.revision, last.revision);
        if self.is_unheard(last) {
            return;
        }
        let events = changes.iter().flat_map(|changed| &changed.events);
        let bytes: usize = events
            .map(|event| event.pair.record().len() + EVENT_BYTES)
            .sum();
        let mut inbox = self.lock_inbox();
        let is_full = inbox.bytes > 0 && inbox.bytes + bytes > self.limits.waiting_bytes;
        if inbox.lost.is_some() || is_full {
            inbox.lost.get_or_insert((first, last)).1 = last;
        } else {
            inbox.bytes += bytes;
            inbox.batches.push_back(Batch { view, changes });
        }
        unlock_and_wake(inbox);
    }

    /// Skips delivery if no stream is open: the next stream starts after `last`.
    fn is_unheard(&self, last: Revision) -> bool {
        let mut inbox = self.lock_inbox();
        let is_unheard = inbox.streams == 0 && inbox.batches.is_empty() && inbox.lost.is_none();
        if is_unheard {
            inbox.revision = last;
        }
        is_unheard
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
    pub fn take(&self, waker: &Waker) -> Option<Taken> {
        let mut inbox = self.lock_inbox();
        if inbox.commands.is_empty() && inbox.batches.is_empty() && inbox.lost.is_none() {
            inbox.idle = Some(waker.clone());
            return None;
        }
        let after = inbox.revision;
        let last = inbox.batches.back().and_then(|batch| batch.changes.last());
        let last = last.map_or(after, |changed| changed.revision);
        inbox.revision = inbox.lost.map_or(last, |(_, to)| to);
        inbox.bytes = 0;
        Some(Taken {
            after,
            commands: std::mem::take(&mut inbox.commands),
            batches: std::mem::take(&mut inbox.batches),
            // Nothing is queued before the dropped revisions are handled.
            lost: inbox.lost.take(),
        })
    }

    /// Executes the commands that were taken, and then puts the changes into the queues of the streams.
    pub fn deliver(&self, taken: Taken) -> Told {
        let mut told = Told::default();
        let mut groups = self.groups();
        groups.execute(taken.after, taken.commands);
        let mut woken = 0;
        for batch in taken.batches {
            for changed in &batch.changes {
                groups.deliver(&batch.view, changed, &mut told);
                if told.events - woken >= WAKE_AFTER {
                    woken = told.events;
                    groups.wake_readers();
                }
            }
        }
        groups.wake_readers();
        if let Some((from, to)) = taken.lost {
            groups.lose(from, to);
        }
        told
    }

    /// Ends all streams. Only the delivering thread may call this.
    pub fn stop(&self) {
        if let Some(taken) = self.take(Waker::noop()) {
            self.deliver(taken);
        }
        self.groups().stop();
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Whether the member has as many watchers as it allows.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.count.load(Ordering::Relaxed) >= self.limits.watchers
    }

    pub(crate) fn count_added(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_removed(&self, watchers: usize) {
        self.count.fetch_sub(watchers, Ordering::Relaxed);
    }

    /// Opens the queue of a new stream.
    pub(crate) fn open(&self) -> (StreamId, Arc<Queue>) {
        let queue = Arc::new(Queue::new(&self.limits));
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

    /// Subscribes watcher `id` of a stream to events from revision `from` on. Returns false if delivery of some of them
    /// has already started: the watcher must first read those from history.
    pub(crate) fn join(
        &self,
        stream: StreamId,
        id: i64,
        interest: &Arc<Interest>,
        from: Revision,
    ) -> bool {
        let inbox = self.lock_inbox();
        let is_in_time = from > inbox.revision;
        if is_in_time {
            let interest = interest.clone();
            send(inbox, stream, Command::Join { id, interest, from });
        }
        is_in_time
    }

    /// Removes watcher `id` of a stream; returns the revision up to which it may still receive deliveries.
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

    /// Puts a mark into a stream's queue, after everything up to `revision`.
    pub(crate) fn mark(&self, stream: StreamId, revision: Revision, mark: Mark) {
        send(self.lock_inbox(), stream, Command::Mark(revision, mark));
    }

    pub(crate) fn groups(&self) -> MutexGuard<'_, Groups> {
        // A panic of the delivering thread stops the member.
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
    let idle = inbox.idle.take();
    drop(inbox);
    idle.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mvcc::KeyRange;

    use super::*;
    use crate::queue::Delivery;

    const ALL: Interest = Interest {
        keys: KeyRange::All,
        puts: true,
        deletes: true,
        previous: false,
        fragment: false,
    };

    /// The changes of revisions 2 to 4, and the state after them.
    fn changes() -> (View, [Vec<Changed>; 3]) {
        let disk = Arc::new(storage::disk::simulated::SimulatedDisk::new());
        let store = storage::Store::create(disk, Path::new("/db")).expect("a store");
        let store = mvcc::Store::open(store.committed().clone());
        let mut store = store.expect("open").store;
        let changes = [2, 3, 4].map(|revision| {
            let mut change = store.change();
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

    fn take(watchers: &Watchers) -> Option<Taken> {
        watchers.take(Waker::noop())
    }

    /// A watcher that joins receives no event twice, and misses none.
    #[test]
    fn a_stream_may_come_while_changes_for_the_last_one_are_delivered() {
        let (view, [second, third, fourth]) = changes();
        let (watchers, all) = (watchers(), Arc::new(ALL));
        let (gone, _queue) = watchers.open();
        watchers.publish(view.clone(), second);
        let taken = take(&watchers).expect("a change");
        watchers.close(gone);
        watchers.publish(view.clone(), third);
        let (stream, queue) = watchers.open();
        assert!(!watchers.join(stream, 1, &all, Revision(3)));
        assert!(watchers.join(stream, 2, &all, Revision(4)));
        watchers.deliver(taken);
        watchers.publish(view, fourth);
        watchers.deliver(take(&watchers).expect("the next change"));
        assert!(!watchers.join(stream, 3, &all, Revision(4)));
        let Some(Delivery::Events { revision, ids, .. }) = queue.try_next() else {
            panic!("no events");
        };
        assert_eq!((revision, &ids[..]), (Revision(4), &[2][..]));
    }

    #[test]
    fn what_a_leaders_state_skipped_is_read_from_history() {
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
