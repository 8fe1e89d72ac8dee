//! The simulated network: messages may be lost, delayed, duplicated or reordered.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_tests::dice::Dice;

use crate::scenario::{MILLISECOND, Micros, Scenario};

/// The longest delay of a late message: longer than an election, or the retry of a read.
const LATE_MAX: Micros = 1_500 * MILLISECOND;
/// The factor by which a snapshot is slower than another message.
const SNAPSHOT_FACTOR: Micros = 20;
/// The sender times out on a snapshot that takes longer.
const SNAPSHOT_MAX: Micros = 4_000 * MILLISECOND;

pub(crate) struct Network {
    scenario: Arc<Scenario>,
    /// Pairs (from, to) between which all messages are lost.
    cuts: BTreeSet<(u64, u64)>,
    /// Hosts whose messages are all delayed.
    slow: BTreeSet<u64>,
    is_calm: bool,
}

impl Network {
    pub(crate) fn new(scenario: &Arc<Scenario>) -> Network {
        Network {
            scenario: scenario.clone(),
            cuts: BTreeSet::new(),
            slow: BTreeSet::new(),
            is_calm: false,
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
    }

    pub(crate) fn calm_down(&mut self) {
        self.heal();
        self.is_calm = true;
    }

    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cuts.contains(&(from, to))
    }

    /// Whether a fault with this frequency happens to a message.
    fn befalls(&self, permille: u64, dice: &mut Dice) -> bool {
        !self.is_calm && dice.below(1000) < permille
    }

    /// The delays of all copies of a message.
    pub(crate) fn carry(&self, from: u64, to: u64, dice: &mut Dice) -> Vec<Micros> {
        if self.is_cut(from, to) || self.befalls(self.scenario.lost_permille, dice) {
            return Vec::new();
        }
        let is_doubled = self.befalls(self.scenario.doubled_permille, dice);
        let copies = 1 + usize::from(is_doubled);
        (0..copies).map(|_| self.delay(from, dice)).collect()
    }

    /// The delay of a snapshot, which is sent on its own connection: it arrives once or not at all.
    pub(crate) fn carry_snapshot(&self, from: u64, to: u64, dice: &mut Dice) -> Option<Micros> {
        let is_lost = self.is_cut(from, to) || self.befalls(2 * self.scenario.lost_permille, dice);
        (!is_lost).then(|| (SNAPSHOT_FACTOR * self.delay(from, dice)).min(SNAPSHOT_MAX))
    }

    fn delay(&self, from: u64, dice: &mut Dice) -> Micros {
        match self.slow.contains(&from) || self.befalls(self.scenario.late_permille, dice) {
            true => dice.below(LATE_MAX),
            false => 100 + dice.below(self.scenario.delay),
        }
    }
}
