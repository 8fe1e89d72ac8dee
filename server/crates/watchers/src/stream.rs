//! The watchers of one client's stream, and what each of them has received.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use mvcc::{KeyRange, Revision};

use crate::catch_up::{CatchUp, CatchUpStep};
use crate::cohorts::UnsyncedWatcher;
use crate::event::EncodedEvents;
use crate::filter::WatchFilter;
use crate::groups::StreamId;
use crate::queue::{Delivery, DeliveryQueue, ProgressMark};
use crate::watchers::Watchers;

/// Receives the responses that a stream sends to its client.
pub trait WatchSink {
    /// Sends the same events to the watchers in `ids`. The first watcher is always served. Further IDs are taken from
    /// the iterator only while the sink is not full.
    fn send_events(&mut self, events: OutgoingEvents<'_>, ids: impl Iterator<Item = i64>);

    /// Whether further responses should wait (backpressure).
    fn is_full(&self) -> bool;

    /// Tells the client that watcher `id` has received all events up to `revision`. If `id` is `None`, the notification
    /// applies to all watchers of the stream.
    fn send_progress(&mut self, id: Option<i64>, revision: Revision);

    /// Tells the client that events needed by watcher `id` were compacted, so the watcher gets no more events. `oldest`
    /// is the oldest remaining revision.
    fn send_compacted(&mut self, id: i64, oldest: Revision);
}

/// Events on their way to a client.
#[derive(Clone, Copy)]
pub struct OutgoingEvents<'a> {
    /// The store revision at which the events were read.
    pub revision: Revision,
    /// The events.
    pub encoded: &'a EncodedEvents,
    /// Whether the events may be split into several responses.
    pub fragment: bool,
}

/// The parameters of a watch create request.
pub struct NewWatcher {
    /// Selects the events to send.
    pub interest: WatchFilter,
    /// The first revision to watch; 0 means the revision after the current one.
    pub start: Revision,
    /// Whether to send progress notifications while the watcher is idle.
    pub progress_notify: bool,
}

/// The member is stopping, which ends its streams.
#[derive(Debug)]
pub struct Stopped;

/// The watchers of one client.
///
/// The caller passes the results of [`WatcherStream::poll_next`] to `deliver`, and reads history while
/// [`WatcherStream::unsynced_count`] is not 0. Both pause while the stream [has unsent
/// responses](WatcherStream::has_unsent).
pub struct WatcherStream {
    registry: Arc<Watchers>,
    id: StreamId,
    queue: Arc<DeliveryQueue>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// Number of watchers that are catching up from history.
    unsynced_count: usize,
    /// Number of watchers that want progress notifications.
    progress_notify_count: usize,
    /// Deliveries up to this revision may still be addressed to watchers that have been cancelled.
    left_at: Revision,
    unsent: Option<PendingSend>,
    /// The revision of the last notification about all watchers.
    notified: Revision,
    /// Whether no mark waits for the revision after `notified`.
    can_follow: bool,
}

/// Responses that are still to be sent, because the sink became full before all watchers were served.
enum PendingSend {
    Events {
        revision: Revision,
        encoded: EncodedEvents,
        ids: Arc<[i64]>,
        fragment: bool,
        /// Number of watchers in `ids` that have already been handled.
        sent: usize,
    },
    Step(CatchUpStep),
}

struct Watcher {
    interest: Arc<WatchFilter>,
    /// The first revision that the watcher asked for.
    start: Revision,
    phase: SyncState,
    progress_notify: bool,
    /// Whether the watcher has received no events since the last tick of the progress timer.
    is_idle: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyncState {
    /// The watcher receives deliveries from this revision on.
    Synced(Revision),
    /// The watcher is catching up from history, starting at this revision.
    Unsynced(Revision),
    /// The watcher's next revision has been compacted, and the client has not cancelled the watcher yet.
    Compacted,
}

impl SyncState {
    /// Whether a watcher in this state accepts deliveries of `revision`.
    fn is_synced_at(self, revision: Revision) -> bool {
        matches!(self, SyncState::Synced(first) if first <= revision)
    }
}

impl WatcherStream {
    /// Opens a stream without watchers.
    #[must_use]
    pub fn open(registry: Arc<Watchers>) -> WatcherStream {
        let (id, queue) = registry.open();
        WatcherStream {
            registry,
            id,
            queue,
            watchers: BTreeMap::new(),
            next_id: 0,
            unsynced_count: 0,
            progress_notify_count: 0,
            left_at: Revision(0),
            unsent: None,
            notified: Revision(0),
            can_follow: false,
        }
    }

    /// The number of watchers.
    #[must_use]
    pub fn watcher_count(&self) -> usize {
        self.watchers.len()
    }

    /// The ID and the keys of each watcher that can still receive events.
    pub fn watched_keys(&self) -> impl Iterator<Item = (i64, &KeyRange)> {
        self.watchers
            .iter()
            .filter(|(_, watcher)| watcher.phase != SyncState::Compacted)
            .map(|(id, watcher)| (*id, &watcher.interest.keys))
    }

    /// The number of watchers that are behind and must read their missed events from history.
    #[must_use]
    pub fn unsynced_count(&self) -> usize {
        self.unsynced_count
    }

    /// Whether any watcher wants progress notifications.
    #[must_use]
    pub fn wants_progress_notify(&self) -> bool {
        self.progress_notify_count > 0
    }

    /// Chooses the ID for a new watcher: `requested`, or any unused ID if `requested` is 0. Returns `None` if the
    /// requested ID is already in use.
    pub fn allocate_id(&mut self, requested: i64) -> Option<i64> {
        if requested != 0 {
            return (!self.watchers.contains_key(&requested)).then_some(requested);
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    /// Adds a watcher under an unused id. `revision` is the store's current revision.
    pub fn add(&mut self, id: i64, new: NewWatcher, revision: Revision) {
        let next = match new.start {
            Revision(0) => revision.next(),
            start => start,
        };
        let watcher = Watcher {
            interest: Arc::new(new.interest),
            start: new.start,
            phase: SyncState::Unsynced(next),
            progress_notify: new.progress_notify,
            is_idle: true,
        };
        self.progress_notify_count += usize::from(watcher.progress_notify);
        self.unsynced_count += 1;
        self.watchers.insert(id, watcher);
        if next > revision {
            self.join(id, next);
        }
    }

    /// Removes a watcher. Returns whether the watcher existed.
    pub fn cancel(&mut self, id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else {
            return false;
        };
        self.progress_notify_count -= usize::from(watcher.progress_notify);
        match watcher.phase {
            SyncState::Synced(_) => self.left_at = self.registry.leave(self.id, id),
            SyncState::Unsynced(_) => self.unsynced_count -= 1,
            SyncState::Compacted => {}
        }
        true
    }

    /// Requests a progress mark after all events up to `revision`.
    pub fn mark(&self, revision: Revision, mark: ProgressMark) {
        self.registry.mark(self.id, revision, mark);
    }

    /// Whether [`WatcherStream::follow_progress`] may be called: once after each notification about all watchers.
    ///
    /// Each watcher must have asked for progress notifications. Other clients can expect one response to one request.
    #[must_use]
    pub fn can_follow_progress(&self) -> bool {
        self.can_follow && self.all_want_progress()
    }

    /// Notifies all watchers again, as soon as the revision has moved since their last notification.
    pub fn follow_progress(&mut self) {
        self.can_follow = false;
        self.mark(self.notified.next(), ProgressMark::Followed);
    }

    fn all_want_progress(&self) -> bool {
        self.progress_notify_count == self.watchers.len()
    }

    /// The next delivery, for [`WatcherStream::deliver`].
    pub fn poll_next(&self, context: &Context<'_>) -> Poll<Delivery> {
        self.queue.poll_next(context)
    }

    /// The next delivery, if one is queued.
    #[must_use]
    pub fn try_next(&self) -> Option<Delivery> {
        self.queue.try_next()
    }

    /// Sends a delivery to the client.
    ///
    /// # Errors
    /// When the member stops.
    ///
    /// # Panics
    /// If there are unsent responses, which the delivery would overtake.
    pub fn deliver(&mut self, delivery: Delivery, sink: &mut impl WatchSink) -> Result<(), Stopped> {
        assert!(!self.has_unsent());
        match delivery {
            Delivery::Events {
                revision,
                encoded,
                ids,
                fragment,
            } => {
                self.unsent = Some(PendingSend::Events {
                    revision,
                    encoded,
                    ids,
                    fragment,
                    sent: 0,
                });
                self.send_unsent(sink);
            }
            Delivery::Mark(revision, ProgressMark::Requested) => self.notify_all_watchers(revision, sink),
            Delivery::Mark(revision, ProgressMark::Followed) => {
                if revision > self.notified && self.all_want_progress() {
                    self.notify_all_watchers(revision, sink);
                }
            }
            Delivery::Mark(revision, ProgressMark::Periodic) => {
                self.notify_idle_watchers(revision, sink);
            }
            Delivery::Lost(from) => self.fall_behind(from),
            Delivery::Stop => return Err(Stopped),
        }
        Ok(())
    }

    /// Whether responses wait for [`WatcherStream::send_unsent`].
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        self.unsent.is_some()
    }

    /// Continues to send the responses of the last delivery or catch-up step, until all are sent or the sink is full.
    pub fn send_unsent(&mut self, sink: &mut impl WatchSink) {
        let Some(mut unsent) = self.unsent.take() else {
            return;
        };
        let is_done = match &mut unsent {
            PendingSend::Events {
                revision,
                encoded,
                ids,
                fragment,
                sent,
            } => {
                let events = OutgoingEvents {
                    revision: *revision,
                    encoded,
                    fragment: *fragment,
                };
                let mut rest = ids[*sent..].iter().copied();
                if *revision > self.left_at && self.progress_notify_count == 0 {
                    sink.send_events(events, &mut rest);
                } else {
                    sink.send_events(events, (&mut rest).filter(|id| self.accept_delivery(*id, *revision)));
                }
                *sent = ids.len() - rest.len();
                *sent == ids.len()
            }
            PendingSend::Step(step) => self.send_step(step, sink),
        };
        if !is_done {
            self.unsent = Some(unsent);
        }
    }

    /// Whether a delivery is meant for the current watcher with this id. The original watcher may have been cancelled
    /// and its id reused.
    fn accept_delivery(&mut self, id: i64, revision: Revision) -> bool {
        match self.watchers.get_mut(&id) {
            Some(watcher) if watcher.phase.is_synced_at(revision) => {
                watcher.is_idle = false;
                true
            }
            _ => false,
        }
    }

    /// Sends one response for all watchers if all of them have reached `revision`, and no response otherwise, as etcd
    /// does.
    fn notify_all_watchers(&mut self, revision: Revision, sink: &mut impl WatchSink) {
        let all_synced = self.watchers.values().all(|watcher| watcher.has_reached(revision));
        if all_synced && !self.watchers.is_empty() {
            sink.send_progress(None, revision);
            (self.notified, self.can_follow) = (revision, true);
        }
    }

    fn notify_idle_watchers(&mut self, revision: Revision, sink: &mut impl WatchSink) {
        for (id, watcher) in &mut self.watchers {
            let was_idle = std::mem::replace(&mut watcher.is_idle, true);
            if watcher.progress_notify && was_idle && watcher.has_reached(revision) {
                sink.send_progress(Some(*id), revision);
            }
        }
    }

    /// Handles a queue overflow that dropped deliveries from revision `from` on: all watchers continue from history at
    /// that revision.
    fn fall_behind(&mut self, from: Revision) {
        self.registry.resume(self.id);
        for watcher in self.watchers.values_mut() {
            if let SyncState::Synced(first) = watcher.phase {
                watcher.phase = SyncState::Unsynced(from.max(first));
                self.unsynced_count += 1;
            }
        }
    }

    /// The next catch-up read from history.
    #[must_use]
    pub fn catch_up(&self) -> CatchUp {
        let behind = |(id, watcher): (&i64, &Watcher)| match watcher.phase {
            SyncState::Unsynced(next) => Some(UnsyncedWatcher {
                id: *id,
                interest: watcher.interest.clone(),
                next,
            }),
            SyncState::Synced(_) | SyncState::Compacted => None,
        };
        CatchUp {
            unsynced: self.watchers.iter().filter_map(behind).collect(),
            limits: *self.registry.limits(),
        }
    }

    /// Sends the events read from history, and subscribes the watchers that have caught up to live deliveries.
    ///
    /// # Panics
    /// If there are unsent responses.
    pub fn apply_catch_up(&mut self, step: CatchUpStep, sink: &mut impl WatchSink) {
        assert!(!self.has_unsent());
        self.unsent = Some(PendingSend::Step(step));
        self.send_unsent(sink);
    }

    /// Sends the responses of a catch-up step until the sink is full. Returns whether the step is done.
    fn send_step(&mut self, step: &mut CatchUpStep, sink: &mut impl WatchSink) -> bool {
        while !sink.is_full()
            && let Some(missed) = step.compacted.pop_front()
        {
            if let Some(watcher) = self.unsynced_watcher(&missed) {
                watcher.phase = SyncState::Compacted;
                self.unsynced_count -= 1;
                sink.send_compacted(missed.id, step.compact_revision);
            }
        }
        while !sink.is_full()
            && let Some((target, encoded)) = step.deliveries.pop_front()
        {
            let Some(watcher) = self.unsynced_watcher(&target) else {
                continue;
            };
            let next = step.up_to.next().max(target.next);
            watcher.phase = SyncState::Unsynced(next);
            if encoded.events > 0 {
                watcher.is_idle = false;
                let events = OutgoingEvents {
                    revision: step.revision,
                    encoded: &encoded,
                    fragment: target.interest.fragment,
                };
                sink.send_events(events, std::iter::once(target.id));
            }
            if next > step.revision {
                self.join(target.id, next);
            }
        }
        step.compacted.is_empty() && step.deliveries.is_empty()
    }

    /// Returns the watcher for which a catch-up step was read, or `None` if that watcher has been cancelled. A new
    /// watcher may have reused its ID in the meantime.
    fn unsynced_watcher(&mut self, target: &UnsyncedWatcher) -> Option<&mut Watcher> {
        let watcher = self.watchers.get_mut(&target.id)?;
        let same = Arc::ptr_eq(&watcher.interest, &target.interest);
        (same && watcher.phase == SyncState::Unsynced(target.next)).then_some(watcher)
    }

    /// Subscribes the watcher to deliveries from revision `next` on, unless delivery of that revision has already
    /// started.
    fn join(&mut self, id: i64, next: Revision) {
        let watcher = self.watchers.get_mut(&id).expect("the watcher belongs to this stream");
        if self.registry.join(self.id, id, &watcher.interest, next) {
            watcher.phase = SyncState::Synced(next);
            self.unsynced_count -= 1;
        }
    }
}

impl Watcher {
    /// Whether the watcher's deliveries cover all events up to `revision`, and `revision` is not before the watcher's
    /// start revision.
    fn has_reached(&self, revision: Revision) -> bool {
        self.phase.is_synced_at(revision.next()) && self.start <= revision
    }
}

impl Drop for WatcherStream {
    fn drop(&mut self) {
        self.registry.close(self.id);
    }
}
