//! Checks progress: one member has a lasting fault, and then catches up, while writes arrive at a fixed rate.
//!
//! There are no other faults meanwhile, so a quorum can communicate and the bounds can be tight.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;
use consensus::{NodeId, Status, Term};
use holdfast_tests::random::Choices;
use member::ProposalFailure;

use crate::member::Member;
use crate::scenario::{MILLISECOND, Micros, SECOND, TICK};
use crate::world::{Failure, World};

/// Delayed messages and repairs of the earlier faults are over after this time.
const SETTLING_TIME: Micros = 4 * SECOND;
const WRITE_INTERVAL: Micros = 25 * MILLISECOND;
/// After a failover, the fault lasts for this many seconds. Writes must commit in each of them.
const FAULT_SECONDS: u64 = 4;
/// A transfer takes several election timeouts, in which more is written than a leader normally keeps.
const SNAPSHOT_TIME: Micros = 3 * SECOND;
/// The time limit for a failover, and for a catch-up.
const WAIT_MAX: Micros = 20 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LastingFault {
    /// A member does not run.
    Down,
    /// A member reaches no other member.
    Isolated,
    /// A member's disk completes nothing, and the leader changes meanwhile.
    StalledDisk,
    /// A member's appends are lost, but not its heartbeats.
    AppendsLost,
    /// A new member has no data yet.
    Joining,
}

pub(crate) struct ProgressCheck {
    /// The voters without a fault, which receive the writes.
    healthy: Vec<u64>,
    /// The receivers of snapshots. A new leader cannot know of a transfer, so each term counts separately.
    snapshots: BTreeSet<(u64, Term)>,
    /// The writes, and when each began. None may fail, and all must commit.
    writes: BTreeMap<u64, Micros>,
}

impl World {
    pub(crate) fn check_progress(&mut self, fault: LastingFault) -> Result<(), Failure> {
        self.run_until(self.now + SETTLING_TIME)?;
        self.wait_until("a leader", |world| world.leader().is_some())?;
        let leader = self.leader().expect("awaited").raft.status();
        let mut healthy: Vec<u64> = leader.voters.iter().map(|id| id.0).collect();
        let victim = if self.rng.one_in(2) {
            leader.id.0
        } else {
            self.rng.pick(&healthy)
        };
        // Fewer voters have no quorum without the victim.
        let fault = if healthy.len() < 3 {
            LastingFault::Joining
        } else {
            fault
        };
        healthy.retain(|id| *id != victim || fault == LastingFault::Joining);
        self.progress = Some(ProgressCheck {
            healthy: healthy.clone(),
            snapshots: BTreeSet::new(),
            writes: BTreeMap::new(),
        });
        self.network.snapshot_min = SNAPSHOT_TIME;
        self.write_steadily()?;

        self.begin_fault(fault, victim)?;
        self.run_until(self.now + SECOND)?;
        self.wait_until_current(&healthy)?;
        for second in 0..FAULT_SECONDS {
            if fault == LastingFault::StalledDisk && second == FAULT_SECONDS / 2 {
                self.move_leader(&healthy)?;
            }
            self.check_one_second(&healthy, (fault == LastingFault::StalledDisk).then_some(victim))?;
        }

        self.log(|| format!("the fault of {victim} ends"));
        self.network.heal();
        self.host(victim).disk_stalled_until = 0;
        self.start(victim)?;
        self.wait_until_current(&self.member_ids())?;
        self.check_one_second(&self.member_ids(), None)?;
        let writes = self.progress.take().expect("set above").writes;
        let is_lost = |(id, began): &(&u64, &Micros)| **began + SECOND < self.now && self.model.effect(**id).is_none();
        if let Some((id, began)) = writes.iter().find(is_lost) {
            return Err(format!("the write {id:x} from {began} us was not committed").into());
        }
        self.network.snapshot_min = 0;
        Ok(())
    }

    fn begin_fault(&mut self, fault: LastingFault, victim: u64) -> Result<(), Failure> {
        self.log(|| format!("lasting fault {fault:?} ({victim})"));
        match fault {
            LastingFault::Down => self.stop_host(victim),
            LastingFault::Isolated => {
                for other in self.host_ids() {
                    self.network.cut(victim, other);
                    self.network.cut(other, victim);
                }
            }
            LastingFault::StalledDisk => self.host(victim).disk_stalled_until = Micros::MAX,
            LastingFault::AppendsLost => self.network.drops_appends_from = Some(victim),
            LastingFault::Joining => self.grow()?,
        }
        Ok(())
    }

    fn write_steadily(&mut self) -> Result<(), Failure> {
        let Some(progress) = &self.progress else {
            return Ok(());
        };
        let through = self.rng.pick(&progress.healthy);
        let instance = self.running_instance(through).expect("it is healthy");
        self.after(WRITE_INTERVAL, World::write_steadily);
        let (id, write) = self.clients.flood_write(&mut self.rng);
        self.progress
            .as_mut()
            .expect("checked above")
            .writes
            .insert(id, self.now);
        self.send_input(instance, move |member| {
            member.waiting.insert(id);
            member.propose(id, write, None);
        })
    }

    /// No write through a healthy member fails.
    pub(crate) fn check_failure(&self, id: u64, failure: ProposalFailure) -> Result<(), String> {
        if self.progress.as_ref().is_some_and(|it| it.writes.contains_key(&id)) {
            return Err(format!("the write {id:x} has failed: {failure:?}"));
        }
        Ok(())
    }

    fn move_leader(&mut self, healthy: &[u64]) -> Result<(), Failure> {
        let Some(leader) = self.leader().map(|leader| leader.instance) else {
            return Ok(());
        };
        let to = *healthy.iter().find(|id| **id != leader.id).expect("a quorum");
        self.send_input(leader, move |member| {
            member.raft.transfer_leader(NodeId(to));
        })
    }

    /// Within a second, the `healthy` members apply new writes. So does one with a `stalled` disk, unless its backlog
    /// is full. It must then refuse requests.
    fn check_one_second(&mut self, healthy: &[u64], stalled: Option<u64>) -> Result<(), Failure> {
        let committed = self.model.last_index();
        self.run_until(self.now + SECOND)?;
        let is_excused = |member: &Member| {
            let status = member.raft.status();
            member.is_refusing && status.unsynced_bytes >= status.unsynced_bytes_max
        };
        let stalled = stalled.filter(|id| !self.member_on(*id).is_some_and(is_excused));
        match healthy
            .iter()
            .chain(&stalled)
            .find(|id| !self.has_applied(**id, committed + 1))
        {
            Some(id) => Err(format!("member {id} has applied no new write for a second").into()),
            None => Ok(()),
        }
    }

    /// Waits until these members have applied a write that is not committed yet.
    fn wait_until_current(&mut self, ids: &[u64]) -> Result<(), Failure> {
        let next = self.model.last_index() + 1;
        self.wait_until(&format!("entry {next} on {ids:?}"), |world| {
            let recent = world.model.last_index().saturating_sub(SECOND / 2 / WRITE_INTERVAL);
            ids.iter().all(|id| world.has_applied(*id, next.max(recent)))
        })
    }

    fn wait_until(&mut self, goal: &str, is_reached: impl Fn(&World) -> bool) -> Result<(), Failure> {
        let deadline = self.now + WAIT_MAX;
        while !is_reached(self) {
            if self.now >= deadline {
                return Err(format!("no progress: still waiting for {goal}").into());
            }
            self.run_until(self.now + TICK)?;
        }
        Ok(())
    }

    fn member_on(&self, id: u64) -> Option<&Member> {
        self.hosts.get(&id)?.member.as_deref()
    }

    fn has_applied(&self, id: u64, index: u64) -> bool {
        self.member_on(id)
            .is_some_and(|member| member.applier.published_index >= index)
    }

    /// Checks a leader's decision to send a snapshot: the follower lacks entries, and needs only this one.
    pub(crate) fn check_snapshot(&mut self, leader: &Status, to: u64) -> Result<(), String> {
        let commit = self.member_on(to).map(|follower| follower.raft.status().commit);
        let Some(progress) = &mut self.progress else {
            return Ok(());
        };
        if commit.is_some_and(|commit| commit >= leader.first_index) {
            return Err(format!("{to} gets a snapshot although it has the entries"));
        }
        if !progress.snapshots.insert((to, leader.term)) {
            return Err(format!("{to} gets a second snapshot"));
        }
        Ok(())
    }
}
