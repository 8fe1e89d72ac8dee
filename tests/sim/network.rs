//! The simulated network: messages may be lost, delayed, duplicated or reordered.

use std::collections::BTreeSet;
use std::sync::Arc;

use fastrand::Rng;

use crate::scenario::{MILLISECOND, Micros, Scenario};

/// The longest delay of a late message: longer than an election, or the retry of a read.
const LATE_MAX: Micros = 1_500 * MILLISECOND;
/// The factor by which a snapshot is slower than another message.
const SNAPSHOT_FACTOR: Micros = 20;
/// The sender times out if a snapshot transfer takes longer than this.
const SNAPSHOT_MAX: Micros = 4_000 * MILLISECOND;

pub(crate) struct Network {
    scenario: Arc<Scenario>,
    /// Pairs (from, to) between which all messages are lost.
    cuts: BTreeSet<(u64, u64)>,
    /// Hosts whose messages are all delayed.
    slow: BTreeSet<u64>,
    /// A host whose appends are lost while its smaller messages pass, as with a wrong MTU.
    pub(crate) drops_appends_from: Option<u64>,
    /// The shortest duration of a snapshot transfer.
    pub(crate) snapshot_min: Micros,
    faults_stopped: bool,
}

impl Network {
    pub(crate) fn new(scenario: &Arc<Scenario>) -> Network {
        Network {
            scenario: scenario.clone(),
            cuts: BTreeSet::new(),
            slow: BTreeSet::new(),
            drops_appends_from: None,
            snapshot_min: 0,
            faults_stopped: false,
        }
    }

    pub(crate) fn cut(&mut self, from: u64, to: u64) {
        self.cuts.insert((from, to));
    }

    pub(crate) fn slow_down(&mut self, from: u64) {
        self.slow.insert(from);
    }

    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        self.slow.clear();
        self.drops_appends_from = None;
    }

    pub(crate) fn stop_faults(&mut self) {
        self.heal();
        self.faults_stopped = true;
    }

    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cuts.contains(&(from, to))
    }

    /// Whether a fault with this frequency happens to a message.
    fn fault_occurs(&self, permille: u64, rng: &mut Rng) -> bool {
        !self.faults_stopped && rng.u64(..1000) < permille
    }

    /// The delays of all copies of a message.
    pub(crate) fn message_delays(&self, from: u64, to: u64, rng: &mut Rng) -> Vec<Micros> {
        if self.is_cut(from, to) || self.fault_occurs(self.scenario.lost_permille, rng) {
            return Vec::new();
        }
        let is_doubled = self.fault_occurs(self.scenario.duplicated_permille, rng);
        let copies = 1 + usize::from(is_doubled);
        (0..copies).map(|_| self.delay(from, rng)).collect()
    }

    /// The delay of a snapshot, which is sent on its own connection: it arrives once or not at all.
    pub(crate) fn snapshot_delay(&self, from: u64, to: u64, rng: &mut Rng) -> Option<Micros> {
        let is_lost = self.is_cut(from, to) || self.fault_occurs(2 * self.scenario.lost_permille, rng);
        (!is_lost).then(|| (SNAPSHOT_FACTOR * self.delay(from, rng)).clamp(self.snapshot_min, SNAPSHOT_MAX))
    }

    fn delay(&self, from: u64, rng: &mut Rng) -> Micros {
        if self.slow.contains(&from) || self.fault_occurs(self.scenario.late_permille, rng) {
            rng.u64(..LATE_MAX)
        } else {
            100 + rng.u64(..self.scenario.delay)
        }
    }
}
