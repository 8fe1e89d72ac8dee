//! A host: its disk, its clock, and its member, if one runs.

use std::sync::Arc;

use holdfast_tests::dice::Dice;
use storage::disk::Disk;
use storage::disk::simulated::{PowerLoss, SimulatedDisk};

use crate::directory;
use crate::member::Member;
use crate::scenario::{Micros, Moment, Scenario, TICK};
use crate::world::{Failure, Who};

pub(crate) struct Host {
    /// The host's id, and how many times a member has started on it.
    pub(crate) who: Who,
    /// Whether its first member joins a running cluster.
    joins: bool,
    pub(crate) disk: SimulatedDisk,
    pub(crate) member: Option<Box<Member>>,
    /// The real time between two ticks of its clock.
    pub(crate) tick: Micros,
    pub(crate) paused_until: Micros,
    pub(crate) sync_time: Micros,
    /// Whether its disk will lose power in a call, or fail a sync.
    pub(crate) is_fault_arranged: bool,
    /// The host loses power soon after its member reaches this point.
    pub(crate) awaited: Option<Moment>,
    /// The member knows that it was removed, and never starts again.
    pub(crate) is_removed: bool,
}

impl Host {
    pub(crate) fn new(id: u64, joins: bool, scenario: &Scenario, dice: &mut Dice) -> Host {
        let rate = match scenario.clocks_differ {
            true => 90 + dice.below(21),
            false => 100,
        };
        Host {
            who: Who { id, life: 0 },
            joins,
            disk: SimulatedDisk::new(),
            member: None,
            tick: TICK * 100 / rate,
            paused_until: 0,
            sync_time: scenario.sync_time,
            is_fault_arranged: false,
            awaited: None,
            is_removed: false,
        }
    }

    pub(crate) fn shared_disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    pub(crate) fn start(&mut self, scenario: &Arc<Scenario>) -> Result<(), Failure> {
        self.who.life += 1;
        let member = directory::open(self.shared_disk(), self.who, self.joins, scenario)?;
        self.member = Some(Box::new(member));
        Ok(())
    }

    /// Kills the process; the disk keeps everything that was written, synced or not.
    pub(crate) fn kill(&mut self) {
        self.member = None;
        self.is_fault_arranged = false;
        self.disk.resume();
    }

    /// Kills the process, and loses unsynced data.
    pub(crate) fn lose_power(&mut self, loss: PowerLoss) {
        self.kill();
        self.disk = self.disk.crash(loss);
    }
}

/// Chooses at random which unsynced data survives.
pub(crate) fn any_loss(dice: &mut Dice) -> PowerLoss {
    match dice.below(4) {
        0 => PowerLoss::NothingKept,
        1 => PowerLoss::AllKept,
        2 => PowerLoss::LastWriteTorn(dice.word()),
        _ => PowerLoss::Random(dice.word()),
    }
}
