//! The plan of an undo: the target value of each key, and the state of each step. No I/O.

use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use proto::mvccpb::KeyValue;

use super::arguments::Arguments;
use crate::keys::changes::ChangeOrigin;
use crate::keys::kubernetes;
use crate::keys::pages::{KeyVersions, detached, is_same};

pub(super) struct Plan {
    /// The revision at which the keys were compared with the target.
    pub(super) revision: i64,
    /// The steps, in key order.
    pub(super) steps: Vec<Step>,
    /// The number of keys that differ but that --exclude or --only-deleted leaves out.
    pub(super) excluded: usize,
    /// Whether the target has any of the selected keys.
    pub(super) has_target_keys: bool,
    /// Whether a step concerns an object of Kubernetes.
    pub(super) has_kubernetes_objects: bool,
    /// Keys that needed no step, but were written after the plan revision.
    pub(super) written_later: BTreeSet<Bytes>,
    /// The last change of each key up to the plan revision, if the server knows it.
    pub(super) last_changes: HashMap<Bytes, ChangeOrigin>,
}

/// A key that differs from the target.
pub(super) struct Step {
    pub(super) key: Bytes,
    /// The key's `mod_revision` at the plan revision; 0 if the key did not exist.
    pub(super) observed_revision: i64,
    /// The key-value pair in the target; `None` if the target does not have the key.
    pub(super) desired: Option<KeyValue>,
    pub(super) state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Pending,
    /// The key matches the target, regardless of which client wrote it.
    Done,
    /// Skipped by the plan: the key had or has a lease.
    Leased,
    /// Skipped by the plan: the key's lease has ended, and without a lease the key would never expire.
    LeaseEnded,
    /// Not undone: the key was written after the plan revision.
    Conflict,
    /// Not undone: the lease ended after the plan was made.
    LeaseLost,
    /// Not undone: the value exceeds the server's request limit.
    TooLarge,
}

impl Step {
    /// The size of the key and the value that the step writes.
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.desired.as_ref().map_or(0, |pair| pair.value.len())
    }

    pub(super) fn lease(&self) -> i64 {
        self.desired.as_ref().map_or(0, |pair| pair.lease)
    }

    pub(super) fn is_unchanged(&self, current: Option<&KeyValue>) -> bool {
        current.map_or(0, |pair| pair.mod_revision) == self.observed_revision
    }

    /// Returns the state of this step, given that its key was written after the plan revision. That write may have come
    /// from an earlier attempt of the same undo.
    pub(super) fn state_after_write(&self, current: Option<&KeyValue>) -> State {
        if is_same(self.desired.as_ref(), current) {
            State::Done
        } else {
            State::Conflict
        }
    }
}

impl Plan {
    pub(super) fn new(revision: i64) -> Plan {
        Plan {
            revision,
            steps: Vec::new(),
            excluded: 0,
            has_target_keys: false,
            has_kubernetes_objects: false,
            written_later: BTreeSet::new(),
            last_changes: HashMap::new(),
        }
    }

    /// Adds the step from a key's state at the plan revision to that in the target. Keys must come in order.
    pub(super) fn add(&mut self, versions: &KeyVersions, arguments: &Arguments) {
        let (desired, seen) = (versions.then.as_ref(), versions.now.as_ref());
        self.has_target_keys |= desired.is_some();
        if versions.is_same() {
            return;
        }
        if arguments.excludes(&versions.key) || (arguments.only_deleted && seen.is_some()) {
            self.excluded += 1;
            return;
        }
        let pairs = || desired.into_iter().chain(seen);
        let is_skipped = pairs().any(|pair| pair.lease != 0) && !arguments.include_leased;
        let is_in_namespace = arguments.namespace.is_some();
        // In a namespace only Events have leases. They expire anyway, and would fill most of the plan.
        if is_skipped && is_in_namespace {
            return;
        }

        self.has_kubernetes_objects |=
            is_in_namespace || pairs().any(|pair| kubernetes::is_object(&pair.key, &pair.value));
        self.steps.push(Step {
            key: Bytes::copy_from_slice(&versions.key),
            observed_revision: seen.map_or(0, |pair| pair.mod_revision),
            desired: desired.map(detached),
            state: if is_skipped { State::Leased } else { State::Pending },
        });
    }

    /// The part of a current pair that [`Plan::recheck`] needs, if any.
    pub(super) fn needed_part(&self, current: KeyValue) -> Option<KeyValue> {
        let has_step = self.steps.binary_search_by(|step| step.key.cmp(&current.key)).is_ok();
        let is_later = current.mod_revision > self.revision;
        let value = if has_step && is_later {
            current.value
        } else {
            Bytes::new()
        };
        (has_step || is_later).then(|| detached(&KeyValue { value, ..current }))
    }

    /// Whether the target and the present both lack all selected keys.
    pub(super) fn has_no_keys(&self) -> bool {
        !self.has_target_keys && self.steps.is_empty() && self.excluded == 0
    }

    pub(super) fn pending(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(|step| step.state == State::Pending)
    }

    /// The steps that were planned but could not be executed.
    pub(super) fn failed(&self) -> impl Iterator<Item = &Step> {
        let states = [State::Conflict, State::LeaseLost, State::TooLarge];
        self.steps.iter().filter(move |step| states.contains(&step.state))
    }

    pub(super) fn count(&self, state: State) -> usize {
        self.steps.iter().filter(|step| step.state == state).count()
    }

    /// The leases to which the pending steps attach their keys.
    pub(super) fn leases(&self) -> BTreeSet<i64> {
        self.pending().map(Step::lease).filter(|lease| *lease != 0).collect()
    }

    pub(super) fn skip_lease(&mut self, lease: i64) {
        for step in self.steps.iter_mut().filter(|step| step.lease() == lease) {
            step.state = State::LeaseEnded;
        }
    }

    /// Resolves the steps whose keys were written after the plan revision, according to the `current` keys or the
    /// history (`written`).
    pub(super) fn recheck(&mut self, current: Vec<KeyValue>, written: &HashSet<Bytes>, arguments: &Arguments) {
        let current: HashMap<Bytes, KeyValue> = current.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
        let later = current
            .values()
            .filter(|pair| pair.mod_revision > self.revision)
            .map(|pair| &pair.key)
            .chain(written)
            .filter(|key| !arguments.excludes(key));
        self.written_later = later.cloned().collect();
        for step in &mut self.steps {
            let current = current.get(&step.key);
            let is_written = self.written_later.remove(&step.key) || !step.is_unchanged(current);
            if is_written && step.state == State::Pending {
                step.state = step.state_after_write(current);
            }
        }
        if arguments.only_deleted {
            // No key that exists is a candidate, so writes to such keys are not worth a line.
            self.written_later.retain(|key| !current.contains_key(key));
        }
    }
}
