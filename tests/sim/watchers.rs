//! The clients that watch the cluster, and what they can rely on: every event once and in order, and none after a
//! progress notification that covers it. This holds across crashes, changes of host and snapshots from the leader.

use bytes::Bytes;
use holdfast_tests::random::Choices;
use mvcc::{KeyRange, KeyValue, Revision};

use crate::model::Model;
use crate::scenario::{MILLISECOND, Micros, SECOND, Scenario};
use crate::watches::WatchMessage;
use crate::world::{Failure, MemberInstance, World};

/// A watcher and its position.
pub(crate) struct Watcher {
    pub(crate) keys: KeyRange,
    at: Option<MemberInstance>,
    /// The first revision that the watcher has not received.
    pub(crate) next: i64,
    pub(crate) events: u64,
}

impl Watcher {
    /// Some watchers cover all keys, some a part; some start at a future revision [W6].
    pub(crate) fn all(scenario: &Scenario) -> Vec<Watcher> {
        let (from, to) = ("k1".into(), "k3".into());
        let wanted = [
            (KeyRange::All, 2),
            (KeyRange::Range { from, to }, 20),
            (KeyRange::Single(Bytes::from_static(b"k0")), 2),
        ];
        wanted
            .into_iter()
            .map(|(keys, next)| Watcher {
                keys,
                at: None,
                next,
                events: 0,
            })
            .take(scenario.watchers)
            .collect()
    }

    /// Handles one response.
    fn on_message(&mut self, message: WatchMessage, model: &Model) -> Result<(), String> {
        match message {
            WatchMessage::Events(events) => self.on_events(&events, model),
            WatchMessage::Progress(Revision(revision)) => {
                let missed = model.changes(self.next, &self.keys).next();
                if let Some(missed) = missed.filter(|missed| missed.mod_revision.0 <= revision) {
                    return Err(format!("received progress {revision} without {missed:?}"));
                }
                self.next = self.next.max(revision + 1);
                Ok(())
            }
            // [W3] Only compacted events may be missing, and the watcher must be notified of that.
            WatchMessage::Compacted(Revision(oldest)) => {
                if oldest > model.compacted || oldest <= self.next {
                    return Err(format!("received {oldest} as the start of history"));
                }
                (self.next, self.at) = (oldest, None);
                Ok(())
            }
        }
    }

    /// Checks the events of one response against the model. A response must contain only complete revisions.
    fn on_events(&mut self, events: &[KeyValue], model: &Model) -> Result<(), String> {
        let mut due = model.changes(self.next, &self.keys);
        for event in events {
            let expected = due.next();
            if expected != Some(event) {
                return Err(format!("received {event:?} instead of {expected:?}"));
            }
        }
        let last = events.last().map_or(0, |last| last.mod_revision.0);
        if due.next().is_some_and(|next| next.mod_revision.0 == last) {
            return Err(format!("received only a part of revision {last}"));
        }
        drop(due);
        self.next = last + 1;
        self.events += events.len() as u64;
        Ok(())
    }
}

impl World {
    pub(crate) fn watcher_turn(&mut self, number: usize) -> Result<(), Failure> {
        let mean = self.watcher_interval(number);
        let wait = self.random_delay(mean);
        self.after(wait, move |world| world.watcher_turn(number));
        let at = self.watchers[number]
            .at
            .filter(|instance| self.hosts[&instance.id].paused_until <= self.now);
        let Some(member) = at.and_then(|instance| self.member(instance)) else {
            self.move_watcher(number);
            return Ok(());
        };
        let applier = &mut member.applier;
        for message in applier.watches.next_messages(number, &applier.view)? {
            let watcher = &mut self.watchers[number];
            let taken = watcher.on_message(message, &self.model);
            taken.map_err(|error| format!("watcher {number} at {}: {error}", watcher.next))?;
        }
        Ok(())
    }

    /// The mean time until a watcher's next turn.
    fn watcher_interval(&mut self, number: usize) -> Micros {
        if self.rng.one_in(20) && !self.faults_stopped {
            return SECOND;
        }
        // A turn may read only one revision of history. At the normal interval, reading the history of a whole run would
        // then take longer than the time limit for recovery.
        let member = self.watchers[number].at.and_then(|instance| self.member(instance));
        let reads_history = member.is_some_and(|member| member.applier.watches.reads_history(number));
        if reads_history && self.faults_stopped {
            return 2 * MILLISECOND;
        }
        20 * MILLISECOND
    }

    fn move_watcher(&mut self, number: usize) {
        let running = self.running();
        if running.is_empty() {
            return;
        }
        let host = self.rng.pick(&running);
        let next = self.running_instance(host);
        let watcher = &mut self.watchers[number];
        let last = std::mem::replace(&mut watcher.at, next);
        let (keys, from) = (watcher.keys.clone(), Revision(watcher.next));
        if let Some(member) = last.and_then(|instance| self.member(instance)) {
            member.applier.watches.close(number);
        }
        if let Some(member) = next.and_then(|instance| self.member(instance)) {
            let applier = &mut member.applier;
            applier.watches.open(number, keys, from, &applier.view);
        }
    }
}
