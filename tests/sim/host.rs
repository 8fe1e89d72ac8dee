//! A host: its disk, its clock, and its member, if one runs.

use std::sync::Arc;

use fastrand::Rng;
use storage::disk::Disk;
use storage::disk::simulated::{PowerLoss, SimulatedDisk};

use crate::data_dir;
use crate::member::Member;
use crate::scenario::{CrashPoint, Micros, Scenario, TICK};
use crate::world::{Failure, MemberInstance};

pub(crate) struct Host {
    /// The host's id, and how many times a member has started on it.
    pub(crate) instance: MemberInstance,
    /// Whether the host's member joins a running cluster on its first start.
    pub(crate) joins: bool,
    pub(crate) disk: SimulatedDisk,
    pub(crate) member: Option<Box<Member>>,
    /// The real time between two ticks of the host's clock.
    pub(crate) tick: Micros,
    pub(crate) paused_until: Micros,
    pub(crate) sync_time: Micros,
    pub(crate) disk_stalled_until: Micros,
    /// Whether a disk fault is scheduled: a power loss during a disk call, or a failed sync.
    pub(crate) is_fault_scheduled: bool,
    /// The host loses power soon after its member reaches this point.
    pub(crate) crash_point: Option<CrashPoint>,
    /// The member knows that it was removed, and never starts again.
    pub(crate) is_removed: bool,
}

impl Host {
    pub(crate) fn new(id: u64, joins: bool, scenario: &Scenario, rng: &mut Rng) -> Host {
        let rate = if scenario.clock_drift { rng.u64(90..111) } else { 100 };
        Host {
            instance: MemberInstance { id, generation: 0 },
            joins,
            disk: SimulatedDisk::new(),
            member: None,
            tick: TICK * 100 / rate,
            paused_until: 0,
            sync_time: scenario.sync_time,
            disk_stalled_until: 0,
            is_fault_scheduled: false,
            crash_point: None,
            is_removed: false,
        }
    }

    pub(crate) fn shared_disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    pub(crate) fn start(&mut self, scenario: &Arc<Scenario>) -> Result<(), Failure> {
        self.instance.generation += 1;
        let member = data_dir::open(self.shared_disk(), self.instance, self.joins, scenario)?;
        self.member = Some(Box::new(member));
        Ok(())
    }

    /// Kills the process; the disk keeps everything that was written, synced or not.
    pub(crate) fn kill(&mut self) {
        self.member = None;
        self.is_fault_scheduled = false;
        self.disk.resume();
    }

    /// Kills the process, and loses unsynced data.
    pub(crate) fn lose_power(&mut self, loss: PowerLoss) {
        self.kill();
        self.disk = self.disk.crash(loss);
    }
}

/// Chooses at random which unsynced data survives.
pub(crate) fn random_power_loss(rng: &mut Rng) -> PowerLoss {
    match rng.u64(..4) {
        0 => PowerLoss::NothingKept,
        1 => PowerLoss::AllKept,
        2 => PowerLoss::LastWriteTorn(rng.u64(..)),
        _ => PowerLoss::Random(rng.u64(..)),
    }
}
