//! The watchers of one client's stream, and what each of them has received.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use mvcc::Revision;

use crate::catch_up::{Behind, CatchUp, Step};
use crate::event::Encoded;
use crate::groups::StreamId;
use crate::interest::Interest;
use crate::queue::{Delivery, Mark, Queue};
use crate::watchers::Watchers;

/// Receives the responses that a stream sends to its client.
pub trait Client {
    /// Sends the same events to each of these watchers. Always sends to the first, and takes further IDs only while the
    /// sink is not full.
    fn events(&mut self, events: Events<'_>, ids: impl Iterator<Item = i64>);

    /// Whether further responses should wait (backpressure).
    fn is_full(&self) -> bool;

    /// A watcher has received everything up to this revision; without an id, all of them have.
    fn progress(&mut self, id: Option<i64>, revision: Revision);

    /// Events that a watcher needs were compacted, so it gets no more. `oldest` is the oldest remaining revision.
    fn compacted(&mut self, id: i64, oldest: Revision);
}

/// Events on their way to a client.
#[derive(Clone, Copy)]
pub struct Events<'a> {
    /// The revision of the state that they are from.
    pub revision: Revision,
    /// The events.
    pub encoded: &'a Encoded,
    /// Whether they may be split into several responses.
    pub fragment: bool,
}

/// The parameters of a watch create request.
pub struct NewWatcher {
    /// Selects the events to send.
    pub interest: Interest,
    /// Its first revision; 0 for the next one.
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
pub struct Stream {
    all: Arc<Watchers>,
    id: StreamId,
    queue: Arc<Queue>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// Number of watchers fed from history.
    behind: usize,
    /// Number of watchers that want progress notifications.
    notified: usize,
    /// Deliveries up to this revision may be for watchers that have left.
    left_at: Revision,
    unsent: Option<Unsent>,
}

/// Responses that wait because the client became full between two watchers.
enum Unsent {
    Events {
        revision: Revision,
        encoded: Encoded,
        ids: Arc<[i64]>,
        fragment: bool,
        /// How many of `ids` are done.
        sent: usize,
    },
    Step(Step),
}

struct Watcher {
    interest: Arc<Interest>,
    /// Its first revision.
    start: Revision,
    phase: Phase,
    progress_notify: bool,
    /// Whether it has received nothing since the last tick.
    silent: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// It receives deliveries from this revision on.
    Joined(Revision),
    /// It is fed from history, from this revision on.
    Behind(Revision),
    /// Its next revision has been compacted, and the client has not cancelled it yet.
    Compacted,
}

impl Phase {
    /// Whether deliveries of this revision are for it.
    fn is_joined_at(self, revision: Revision) -> bool {
        matches!(self, Phase::Joined(first) if first <= revision)
    }
}

impl Stream {
    /// Opens a stream without watchers.
    #[must_use]
    pub fn open(all: Arc<Watchers>) -> Stream {
        let (id, queue) = all.open();
        Stream {
            all,
            id,
            queue,
            watchers: BTreeMap::new(),
            next_id: 0,
            behind: 0,
            notified: 0,
            left_at: Revision(0),
            unsent: None,
        }
    }

    /// The number of watchers.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.watchers.len()
    }

    /// The number of watchers that miss events which are only in history.
    #[must_use]
    pub fn behind(&self) -> usize {
        self.behind
    }

    /// Whether any watcher wants progress notifications.
    #[must_use]
    pub fn is_notified(&self) -> bool {
        self.notified > 0
    }

    /// The member's limit on watchers, if it has been reached.
    #[must_use]
    pub fn limit_reached(&self) -> Option<usize> {
        self.all.is_at_limit().then_some(self.all.limits().watchers)
    }

    /// An id for a new watcher: the one that the client wants, or any if that is 0. `None` if it is taken.
    pub fn free_id(&mut self, wanted: i64) -> Option<i64> {
        if wanted != 0 {
            return (!self.watchers.contains_key(&wanted)).then_some(wanted);
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    /// Adds a watcher with a free id. `revision` is the store's.
    pub fn add(&mut self, id: i64, new: NewWatcher, revision: Revision) {
        let next = match new.start {
            Revision(0) => revision.next(),
            start => start,
        };
        let watcher = Watcher {
            interest: Arc::new(new.interest),
            start: new.start,
            phase: Phase::Behind(next),
            progress_notify: new.progress_notify,
            silent: true,
        };
        self.notified += usize::from(watcher.progress_notify);
        self.behind += 1;
        self.watchers.insert(id, watcher);
        self.all.count_added();
        if next > revision {
            self.join(id, next);
        }
    }

    /// Removes a watcher; returns whether there was one.
    pub fn cancel(&mut self, id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else {
            return false;
        };
        self.all.count_removed(1);
        self.notified -= usize::from(watcher.progress_notify);
        match watcher.phase {
            Phase::Joined(_) => self.left_at = self.all.leave(self.id, id),
            Phase::Behind(_) => self.behind -= 1,
            Phase::Compacted => {}
        }
        true
    }

    /// Requests a progress mark after all events up to `revision`.
    pub fn mark(&self, revision: Revision, mark: Mark) {
        self.all.mark(self.id, revision, mark);
    }

    /// The next delivery, for [`Stream::deliver`].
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
    pub fn deliver(&mut self, delivery: Delivery, to: &mut impl Client) -> Result<(), Stopped> {
        assert!(!self.has_unsent());
        match delivery {
            Delivery::Events {
                revision,
                encoded,
                ids,
                fragment,
            } => {
                self.unsent = Some(Unsent::Events {
                    revision,
                    encoded,
                    ids,
                    fragment,
                    sent: 0,
                });
                self.send_unsent(to);
            }
            Delivery::Mark(revision, Mark::Asked) => self.tell_progress(revision, to),
            Delivery::Mark(revision, Mark::Tick) => self.tell_silent_ones(revision, to),
            Delivery::Lost(from) => self.fall_behind(from),
            Delivery::Stop => return Err(Stopped),
        }
        Ok(())
    }

    /// Whether responses wait for [`Stream::send_unsent`].
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        self.unsent.is_some()
    }

    /// Continues with the last delivery or step, until it is done or the client is full.
    pub fn send_unsent(&mut self, to: &mut impl Client) {
        let Some(mut unsent) = self.unsent.take() else {
            return;
        };
        let is_done = match &mut unsent {
            Unsent::Events {
                revision,
                encoded,
                ids,
                fragment,
                sent,
            } => {
                let events = Events {
                    revision: *revision,
                    encoded,
                    fragment: *fragment,
                };
                let mut rest = ids[*sent..].iter().copied();
                if *revision > self.left_at && self.notified == 0 {
                    to.events(events, &mut rest);
                } else {
                    to.events(
                        events,
                        (&mut rest).filter(|id| self.receives(*id, *revision)),
                    );
                }
                *sent = ids.len() - rest.len();
                *sent == ids.len()
            }
            Unsent::Step(step) => self.send_step(step, to),
        };
        if !is_done {
            self.unsent = Some(unsent);
        }
    }

    /// Whether a delivery is for the watcher that has this id now: the one that it was for may have left.
    fn receives(&mut self, id: i64, revision: Revision) -> bool {
        match self.watchers.get_mut(&id) {
            Some(watcher) if watcher.phase.is_joined_at(revision) => {
                watcher.silent = false;
                true
            }
            _ => false,
        }
    }

    /// Responds to a progress request as etcd does: one response for all watchers, if all have reached the
    /// revision.
    fn tell_progress(&self, revision: Revision, to: &mut impl Client) {
        let all_there = self
            .watchers
            .values()
            .all(|watcher| watcher.has_reached(revision));
        if all_there && !self.watchers.is_empty() {
            to.progress(None, revision);
        }
    }

    fn tell_silent_ones(&mut self, revision: Revision, to: &mut impl Client) {
        for (id, watcher) in &mut self.watchers {
            let was_silent = std::mem::replace(&mut watcher.silent, true);
            if watcher.progress_notify && was_silent && watcher.has_reached(revision) {
                to.progress(Some(*id), revision);
            }
        }
    }

    /// Deliveries from `from` on did not fit: all watchers continue from there in history.
    fn fall_behind(&mut self, from: Revision) {
        self.all.resume(self.id);
        for watcher in self.watchers.values_mut() {
            if let Phase::Joined(first) = watcher.phase {
                watcher.phase = Phase::Behind(from.max(first));
                self.behind += 1;
            }
        }
    }

    /// The next catch-up read from history.
    #[must_use]
    pub fn catch_up(&self) -> CatchUp {
        let behind = |(id, watcher): (&i64, &Watcher)| match watcher.phase {
            Phase::Behind(next) => Some(Behind {
                id: *id,
                interest: watcher.interest.clone(),
                next,
            }),
            Phase::Joined(_) | Phase::Compacted => None,
        };
        CatchUp {
            behind: self.watchers.iter().filter_map(behind).collect(),
            limits: *self.all.limits(),
        }
    }

    /// Sends the events read from history, and joins the watchers that have caught up.
    ///
    /// # Panics
    /// If there are unsent responses.
    pub fn caught_up(&mut self, step: Step, to: &mut impl Client) {
        assert!(!self.has_unsent());
        self.unsent = Some(Unsent::Step(step));
        self.send_unsent(to);
    }

    /// Returns whether the step is done.
    fn send_step(&mut self, step: &mut Step, to: &mut impl Client) -> bool {
        while !to.is_full()
            && let Some(missed) = step.compacted.pop_front()
        {
            if let Some(watcher) = self.behind_still(&missed) {
                watcher.phase = Phase::Compacted;
                self.behind -= 1;
                to.compacted(missed.id, step.compact_revision);
            }
        }
        while !to.is_full()
            && let Some((told, encoded)) = step.told.pop_front()
        {
            let Some(watcher) = self.behind_still(&told) else {
                continue;
            };
            let next = step.up_to.next().max(told.next);
            watcher.phase = Phase::Behind(next);
            if encoded.events > 0 {
                watcher.silent = false;
                let events = Events {
                    revision: step.revision,
                    encoded: &encoded,
                    fragment: told.interest.fragment,
                };
                to.events(events, std::iter::once(told.id));
            }
            if next > step.revision {
                self.join(told.id, next);
            }
        }
        step.compacted.is_empty() && step.told.is_empty()
    }

    /// The watcher that a step was read for, unless it has left; a new one may have its id by now.
    fn behind_still(&mut self, told: &Behind) -> Option<&mut Watcher> {
        let watcher = self.watchers.get_mut(&told.id)?;
        let same = Arc::ptr_eq(&watcher.interest, &told.interest);
        (same && watcher.phase == Phase::Behind(told.next)).then_some(watcher)
    }

    /// Requests deliveries from `next` on, unless some of those have already been made.
    fn join(&mut self, id: i64, next: Revision) {
        let watcher = self
            .watchers
            .get_mut(&id)
            .expect("the watcher belongs to this stream");
        if self.all.join(self.id, id, &watcher.interest, next) {
            watcher.phase = Phase::Joined(next);
            self.behind -= 1;
        }
    }
}

impl Watcher {
    /// Whether its deliveries cover everything up to `revision`, and that is not before its start.
    fn has_reached(&self, revision: Revision) -> bool {
        self.phase.is_joined_at(revision.next()) && self.start <= revision
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.all.count_removed(self.watchers.len());
        self.all.close(self.id);
    }
}
