//! Faults, injected one after the other during the first part of a run.

use clap::ValueEnum;
use consensus::ConfigurationChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use consensus::{ConfigurationChange, NodeId};
use holdfast_tests::random::Choices;
use member::ProposalContent;
use storage::disk::simulated::FailedSync;

use crate::data_dir::conf_change;
use crate::host::{Host, random_power_loss};
use crate::member::{Member, UNTRACKED_ID};
use crate::scenario::{CrashPoint, Fault, MILLISECOND, Micros};
use crate::world::{Failure, MemberInstance, World};

/// The power fails within this many calls to the disk.
const CALLS_MAX: u64 = 40;
/// A sync fails within this many syncs.
const SYNCS_MAX: u64 = 10;
/// The number of writes in a flood.
const FLOOD: u64 = 15;
/// The maximum number of hosts in a run.
const HOSTS_MAX: u64 = 9;
/// The longest sync of a slow disk.
const SLOW_SYNC: Micros = 800 * MILLISECOND;

impl World {
    pub(crate) fn inject_fault(&mut self) -> Result<(), Failure> {
        if self.faults_stopped {
            return Ok(());
        }
        let wait = self.random_delay(self.scenario.fault_interval);
        self.after(wait, World::inject_fault);
        let fault = self.rng.pick(&self.scenario.faults);
        let running = self.running();
        if running.is_empty() {
            return Ok(());
        }
        let id = self.rng.pick(&running);
        self.log(|| format!("{fault:?} ({id})"));
        match fault {
            Fault::PowerLoss => self.lose_power(id),
            Fault::PowerLossAtCall => self.schedule_power_loss(id),
            Fault::PowerLossAtMoment => {
                let moment = self.rng.pick(CrashPoint::value_variants());
                self.host(id).crash_point = Some(moment);
            }
            Fault::Blackout => running.into_iter().for_each(|id| self.lose_power(id)),
            Fault::Kill => {
                self.kill_process(id);
                self.on_host_down(id);
            }
            Fault::FailedSync => self.schedule_failed_sync(id),
            Fault::Pause => {
                let pause = self.random_delay(1_500 * MILLISECOND);
                self.host(id).paused_until = self.now + pause;
            }
            Fault::SlowDisk => {
                self.host(id).sync_time = SLOW_SYNC;
                let wait = self.random_delay(2_000 * MILLISECOND);
                self.after(wait, move |world| {
                    world.host(id).sync_time = world.scenario.sync_time;
                    Ok(())
                });
            }
            Fault::StalledDisk => {
                let id = self.maybe_leader().unwrap_or(id);
                let stall = self.random_delay(1_500 * MILLISECOND);
                self.host(id).disk_stalled_until = self.now + stall;
            }
            Fault::SlowApply => {
                let id = self.maybe_leader().unwrap_or(id);
                return self.pause_apply(id);
            }
            Fault::Growth => return self.grow(),
            Fault::Partition => self.partition(),
            Fault::OneWayCut => self.cut_one_way(),
            Fault::SlowLinks => {
                let from = self.maybe_leader().unwrap_or(id);
                self.network.slow_down(from);
                self.heal_later();
            }
            Fault::Flood => return self.flood(),
            Fault::HandOver => return self.transfer_leadership(),
            Fault::Membership => return self.change_members(),
        }
        Ok(())
    }

    pub(crate) fn lose_power(&mut self, id: u64) {
        let loss = random_power_loss(&mut self.rng);
        self.host(id).lose_power(loss);
        self.on_host_down(id);
    }

    /// Schedules a power loss. It may strike during startup, since recovery must survive a crash too.
    fn schedule_power_loss(&mut self, id: u64) {
        if self.rng.one_in(4) {
            self.lose_power(id);
        }
        let calls = 1 + self.rng.u64(..CALLS_MAX);
        let host = self.host(id);
        host.is_fault_scheduled = true;
        host.disk.stop_at(host.disk.calls() + calls);
    }

    fn schedule_failed_sync(&mut self, id: u64) {
        let after = 1 + self.rng.u64(..SYNCS_MAX);
        let failed = if self.rng.one_in(2) {
            FailedSync::DataPending
        } else {
            FailedSync::DataLost
        };
        let host = self.host(id);
        host.is_fault_scheduled = true;
        host.disk.fail_sync(host.disk.syncs() + after, failed);
    }

    fn pause_apply(&mut self, id: u64) -> Result<(), Failure> {
        let instance = self.running_instance(id).expect("it runs");
        let set = move |world: &mut World, is_paused| {
            world.step(instance, |member, _| {
                member.is_apply_paused = is_paused;
                Ok(())
            })
        };
        let wait = self.random_delay(500 * MILLISECOND);
        self.at_host(wait, id, move |world| set(world, false));
        set(self, true)
    }

    /// Promotes the learner, or adds one if there is none.
    pub(crate) fn grow(&mut self) -> Result<(), Failure> {
        let Some(leader) = self.leader() else {
            return Ok(());
        };
        let (instance, learner) = (leader.instance, leader.raft.status().learners.pop());
        let new_id = self.hosts.keys().max().expect("a host") + 1;
        let change = match learner {
            Some(NodeId(id)) => conf_change(AddNode, id, true),
            None if new_id <= HOSTS_MAX => {
                self.add_host(new_id);
                conf_change(AddLearnerNode, new_id, false)
            }
            None => return Ok(()),
        };
        self.propose_change(instance, change)
    }

    /// Partitions the network, often by isolating a leader.
    fn partition(&mut self) {
        let alone = self.maybe_leader();
        let ids = self.host_ids();
        let mut side = |id| alone.map_or_else(|| self.rng.one_in(2), |alone| alone == id);
        let sides: Vec<(u64, bool)> = ids.into_iter().map(|id| (id, side(id))).collect();
        for (from, one) in &sides {
            for (to, other) in &sides {
                if one != other {
                    self.network.cut(*from, *to);
                }
            }
        }
        self.heal_later();
    }

    fn cut_one_way(&mut self) {
        let ids = self.host_ids();
        let (from, to) = (self.rng.pick(&ids), self.rng.pick(&ids));
        self.network.cut(from, to);
        if self.rng.one_in(2) {
            self.report_dead(from, to);
        }
        self.heal_later();
    }

    fn heal_later(&mut self) {
        let wait = self.random_delay(1_500 * MILLISECOND);
        self.after(wait, |world| {
            world.log(|| "the network is healed".to_owned());
            world.network.heal();
            Ok(())
        });
    }

    /// Sends a burst of writes, usually to a host that believes it is the leader, possibly of an old term.
    fn flood(&mut self) -> Result<(), Failure> {
        let leaders: Vec<u64> = self.leaders().map(|member| member.instance.id).collect();
        let at = if leaders.is_empty() {
            self.rng.pick(&self.running())
        } else {
            self.rng.pick(&leaders)
        };
        let instance = self.running_instance(at).expect("it runs");
        for _ in 0..FLOOD {
            let (id, write) = self.clients.flood_write(&mut self.rng);
            self.send_input(instance, move |member| member.propose(id, write, None))?;
        }
        Ok(())
    }

    fn transfer_leadership(&mut self) -> Result<(), Failure> {
        let ids = self.host_ids();
        let to = NodeId(self.rng.pick(&ids));
        match self.leader().map(|leader| leader.instance) {
            Some(instance) => self.send_input(instance, move |member| member.raft.transfer_leader(to)),
            None => Ok(()),
        }
    }

    /// The members that believe they are the leader.
    fn leaders(&self) -> impl Iterator<Item = &Member> {
        self.hosts
            .values()
            .filter_map(|it| it.member.as_deref())
            .filter(|member| member.is_leader())
    }

    /// The leader with the highest term.
    pub(crate) fn leader(&self) -> Option<&Member> {
        self.leaders().max_by_key(|member| member.raft.status().term)
    }

    fn maybe_leader(&mut self) -> Option<u64> {
        self.leader()
            .map(|leader| leader.instance.id)
            .filter(|_| self.rng.one_in(2))
    }

    /// Proposes a random membership change, which may be unreasonable, through any member. At least two of the initial
    /// members always remain.
    fn change_members(&mut self) -> Result<(), Failure> {
        let new_id = self.hosts.keys().max().expect("a host") + 1;
        let any_id = 1 + self.rng.u64(..new_id);
        let change = match self.rng.u64(..6) {
            0 | 1 if new_id <= HOSTS_MAX => {
                self.add_host(new_id);
                conf_change(AddLearnerNode, new_id, false)
            }
            2 if new_id <= HOSTS_MAX => {
                self.add_host(new_id);
                conf_change(AddNode, new_id, false)
            }
            3 if self.may_remove(any_id) => conf_change(RemoveNode, any_id, false),
            _ => conf_change(AddNode, any_id, true),
        };
        let running = self.running();
        let target = self.rng.pick(&running);
        self.log(|| format!("{target} receives {:?} of {}", change.kind, change.node_id));
        let instance = self.running_instance(target).expect("it runs");
        self.propose_change(instance, change)
    }

    fn propose_change(&mut self, at: MemberInstance, change: ConfigurationChange) -> Result<(), Failure> {
        let change = ProposalContent::Configuration(change);
        self.send_input(at, |member| member.propose(UNTRACKED_ID, change, None))
    }

    fn may_remove(&mut self, id: u64) -> bool {
        if self.scenario.members == 1 {
            // This removal is not allowed: if the leader of a two-member cluster removes itself and stops, the other
            // member may never learn of the removal, and then cannot be elected.
            return false;
        }
        if id > self.scenario.members || self.removals.contains(&id) {
            return true;
        }
        let may = self.removals.len() as u64 + 2 < self.scenario.members;
        if may {
            self.removals.push(id);
        }
        may
    }

    fn add_host(&mut self, id: u64) {
        let host = Host::new(id, true, &self.scenario, &mut self.rng);
        self.hosts.insert(id, host);
        let wait = self.random_delay(300 * MILLISECOND);
        self.after(wait, move |world| world.start(id));
    }

    pub(crate) fn stop_faults(&mut self) {
        self.log(|| "no more faults".to_owned());
        self.faults_stopped = true;
        self.network.stop_faults();
        for host in self.hosts.values_mut() {
            host.sync_time = self.scenario.sync_time;
            host.paused_until = 0;
            host.disk_stalled_until = 0;
            host.crash_point = None;
            host.is_fault_scheduled = false;
            host.disk.resume();
        }
        // Starting a running host is a no-op.
        for id in self.host_ids() {
            self.after(0, move |world| world.start(id));
        }
    }
}
