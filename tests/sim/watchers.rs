//! The clients that watch the cluster, and what they can rely on: every event once and in order, and none after a
//! progress notification that covers it. This holds across crashes, changes of host and snapshots from the leader.

use bytes::Bytes;
use mvcc::{KeyRange, KeyValue, Revision};

use crate::model::Model;
use crate::scenario::{MILLISECOND, Scenario};
use crate::watches::Told;
use crate::world::{Failure, Who, World};

/// A watcher and its position.
pub(crate) struct Watcher {
    pub(crate) keys: KeyRange,
    at: Option<Who>,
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
        let watchers = wanted.into_iter().map(|(keys, next)| Watcher {
            keys,
            at: None,
            next,
            events: 0,
        });
        watchers.take(scenario.watchers).collect()
    }

    /// Handles one response.
    fn take(&mut self, told: Told, model: &Model) -> Result<(), String> {
        match told {
            Told::Events(events) => self.take_events(&events, model),
            Told::Progress(Revision(revision)) => {
                let missed = model.changes(self.next, &self.keys).next();
                if let Some(missed) = missed.filter(|missed| missed.mod_revision.0 <= revision) {
                    return Err(format!("received progress {revision} without {missed:?}"));
                }
                self.next = self.next.max(revision + 1);
                Ok(())
            }
            // [W3] Only compacted events may be missing, and the watcher must be notified of that.
            Told::Compacted(Revision(oldest)) => {
                if oldest > model.compacted || oldest <= self.next {
                    return Err(format!("received {oldest} as the start of history"));
                }
                (self.next, self.at) = (oldest, None);
                Ok(())
            }
        }
    }

    /// A response never contains a part of a revision.
    fn take_events(&mut self, events: &[KeyValue], model: &Model) -> Result<(), String> {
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
        let is_slow = self.dice.one_in(20) && !self.is_calm;
        let wait = self.around(if is_slow { 1000 } else { 20 } * MILLISECOND);
        self.after(wait, move |world| world.watcher_turn(number));
        let at = self.watchers[number].at;
        let at = at.filter(|who| self.hosts[&who.id].paused_until <= self.now);
        let Some(member) = at.and_then(|who| self.member(who)) else {
            self.watch_elsewhere(number);
            return Ok(());
        };
        let applier = &mut member.applier;
        for told in applier.watches.tell(number, &applier.view)? {
            let watcher = &mut self.watchers[number];
            let taken = watcher.take(told, &self.model);
            taken.map_err(|what| format!("watcher {number} at {}: {what}", watcher.next))?;
        }
        Ok(())
    }

    fn watch_elsewhere(&mut self, number: usize) {
        let running = self.running();
        if running.is_empty() {
            return;
        }
        let host = self.dice.pick(&running);
        let next = self.who(host);
        let watcher = &mut self.watchers[number];
        let last = std::mem::replace(&mut watcher.at, next);
        let (keys, from) = (watcher.keys.clone(), Revision(watcher.next));
        if let Some(member) = last.and_then(|who| self.member(who)) {
            member.applier.watches.close(number);
        }
        if let Some(member) = next.and_then(|who| self.member(who)) {
            let applier = &mut member.applier;
            applier.watches.open(number, keys, from, &applier.view);
        }
    }
}
