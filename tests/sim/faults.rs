//! Faults, injected one after the other during the first part of a run.

use clap::ValueEnum;
use consensus::{ConfigurationChangeKind, NodeId};
use member::Content;
use storage::disk::simulated::FailedSync;

use crate::directory::change_of;
use crate::host::{Host, any_loss};
use crate::member::{Member, NOBODY};
use crate::scenario::{Fault, MILLISECOND, Micros, Moment};
use crate::world::{Failure, World};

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
    pub(crate) fn fault(&mut self) -> Result<(), Failure> {
        if self.is_calm {
            return Ok(());
        }
        let wait = self.around(self.scenario.fault_gap);
        self.after(wait, World::fault);
        let fault = self.dice.pick(&self.scenario.faults);
        let running = self.running();
        if running.is_empty() {
            return Ok(());
        }
        let id = self.dice.pick(&running);
        self.note(|| format!("{fault:?} ({id})"));
        match fault {
            Fault::PowerLoss => self.lose_power(id),
            Fault::PowerLossAtCall => self.arrange_power_loss(id),
            Fault::PowerLossAtMoment => {
                let moment = self.dice.pick(Moment::value_variants());
                self.host(id).awaited = Some(moment);
            }
            Fault::Blackout => running.into_iter().for_each(|id| self.lose_power(id)),
            Fault::Kill => {
                self.host(id).kill();
                self.went_down(id);
            }
            Fault::FailedSync => self.arrange_failed_sync(id),
            Fault::Pause => {
                let pause = self.around(1_500 * MILLISECOND);
                self.host(id).paused_until = self.now + pause;
            }
            Fault::SlowDisk => {
                self.host(id).sync_time = SLOW_SYNC;
                let wait = self.around(2_000 * MILLISECOND);
                self.after(wait, move |world| {
                    world.host(id).sync_time = world.scenario.sync_time;
                    Ok(())
                });
            }
            Fault::SlowApply => {
                let id = self.often_the_leader().unwrap_or(id);
                return self.pause_apply(id);
            }
            Fault::Growth => return self.grow(),
            Fault::Partition => self.partition(),
            Fault::OneWayCut => self.cut_one_way(),
            Fault::SlowLinks => {
                let from = self.often_the_leader().unwrap_or(id);
                self.network.slow_down(from);
                self.heal_later();
            }
            Fault::Flood => return self.flood(),
            Fault::HandOver => return self.hand_over(),
            Fault::Membership => return self.change_members(),
        }
        Ok(())
    }

    pub(crate) fn lose_power(&mut self, id: u64) {
        let loss = any_loss(&mut self.dice);
        self.host(id).lose_power(loss);
        self.went_down(id);
    }

    /// This includes startup: recovery must survive a crash.
    fn arrange_power_loss(&mut self, id: u64) {
        if self.dice.one_in(4) {
            self.lose_power(id);
        }
        let calls = 1 + self.dice.below(CALLS_MAX);
        let host = self.host(id);
        host.is_fault_arranged = true;
        host.disk.stop_at(host.disk.calls() + calls);
    }

    fn arrange_failed_sync(&mut self, id: u64) {
        let after = 1 + self.dice.below(SYNCS_MAX);
        let failed = match self.dice.one_in(2) {
            true => FailedSync::DataWait,
            false => FailedSync::DataLost,
        };
        let host = self.host(id);
        host.is_fault_arranged = true;
        host.disk.fail_sync(host.disk.syncs() + after, failed);
    }

    fn pause_apply(&mut self, id: u64) -> Result<(), Failure> {
        let who = self.who(id).expect("it runs");
        let set = move |world: &mut World, is_paused| {
            world.step(who, |member, _| {
                member.is_apply_paused = is_paused;
                Ok(())
            })
        };
        let wait = self.around(500 * MILLISECOND);
        self.at_host(wait, id, move |world| set(world, false));
        set(self, true)
    }

    /// Promotes the learner, or adds one if there is none.
    fn grow(&mut self) -> Result<(), Failure> {
        let Some(leader) = self.leader() else {
            return Ok(());
        };
        let (who, learner) = (leader.who, leader.raft.status().learners.pop());
        let new_id = self.hosts.keys().max().expect("a host") + 1;
        let change = match learner {
            Some(NodeId(id)) => change_of(ConfigurationChangeKind::AddNode, id, true),
            None if new_id <= HOSTS_MAX => {
                self.add_host(new_id);
                change_of(ConfigurationChangeKind::AddLearnerNode, new_id, false)
            }
            None => return Ok(()),
        };
        let change = Content::Configuration(change);
        self.ask(who, |member| member.propose(NOBODY, change, None))
    }

    /// Often isolates a leader.
    fn partition(&mut self) {
        let alone = self.often_the_leader();
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let side = |id| {
            (
                id,
                alone.map_or_else(|| self.dice.one_in(2), |alone| alone == id),
            )
        };
        let sides: Vec<(u64, bool)> = ids.into_iter().map(side).collect();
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
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let (from, to) = (self.dice.pick(&ids), self.dice.pick(&ids));
        self.network.cut(from, to);
        self.heal_later();
    }

    fn heal_later(&mut self) {
        let wait = self.around(1_500 * MILLISECOND);
        self.after(wait, |world| {
            world.note(|| "the network is healed".to_owned());
            world.network.heal();
            Ok(())
        });
    }

    /// Usually floods a host that believes it is the leader, possibly of an old term.
    fn flood(&mut self) -> Result<(), Failure> {
        let leaders: Vec<u64> = self.leaders().map(|member| member.who.id).collect();
        let at = match leaders.is_empty() {
            true => self.dice.pick(&self.running()),
            false => self.dice.pick(&leaders),
        };
        let who = self.who(at).expect("it runs");
        for _ in 0..FLOOD {
            let (id, write) = self.clients.thrown_write(&mut self.dice);
            self.ask(who, move |member| member.propose(id, write, None))?;
        }
        Ok(())
    }

    fn hand_over(&mut self) -> Result<(), Failure> {
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let to = NodeId(self.dice.pick(&ids));
        match self.leader().map(|leader| leader.who) {
            Some(who) => self.ask(who, move |member| member.raft.hand_over(to)),
            None => Ok(()),
        }
    }

    /// The members that believe they are the leader.
    fn leaders(&self) -> impl Iterator<Item = &Member> {
        let members = self
            .hosts
            .values()
            .filter_map(|host| host.member.as_deref());
        members.filter(|member| member.is_leader())
    }

    /// The leader with the highest term.
    pub(crate) fn leader(&self) -> Option<&Member> {
        self.leaders()
            .max_by_key(|member| member.raft.status().term)
    }

    fn often_the_leader(&mut self) -> Option<u64> {
        let leader = self.leader().map(|leader| leader.who.id);
        leader.filter(|_| self.dice.one_in(2))
    }

    /// Proposes a membership change through any member, sensible or not. At least two of the initial members always
    /// remain.
    fn change_members(&mut self) -> Result<(), Failure> {
        let new_id = self.hosts.keys().max().expect("a host") + 1;
        let any_id = 1 + self.dice.below(new_id);
        let change = match self.dice.below(6) {
            0 | 1 if new_id <= HOSTS_MAX => {
                self.add_host(new_id);
                change_of(ConfigurationChangeKind::AddLearnerNode, new_id, false)
            }
            2 if new_id <= HOSTS_MAX => {
                self.add_host(new_id);
                change_of(ConfigurationChangeKind::AddNode, new_id, false)
            }
            3 if self.may_remove(any_id) => {
                change_of(ConfigurationChangeKind::RemoveNode, any_id, false)
            }
            _ => change_of(ConfigurationChangeKind::AddNode, any_id, true),
        };
        let running = self.running();
        let asked = self.dice.pick(&running);
        self.note(|| format!("{asked} receives {:?} of {}", change.kind, change.node_id));
        let who = self.who(asked).expect("it runs");
        let change = Content::Configuration(change);
        self.ask(who, |member| member.propose(NOBODY, change, None))
    }

    fn may_remove(&mut self, id: u64) -> bool {
        if self.scenario.members == 1 {
            // If the leader of two removes itself and stops, the other may never learn of it and cannot be elected.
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
        let host = Host::new(id, true, &self.scenario, &mut self.dice);
        self.hosts.insert(id, host);
        let wait = self.around(300 * MILLISECOND);
        self.after(wait, move |world| world.start(id));
    }

    pub(crate) fn calm_down(&mut self) {
        self.note(|| "no more faults".to_owned());
        self.is_calm = true;
        self.network.calm_down();
        for host in self.hosts.values_mut() {
            host.sync_time = self.scenario.sync_time;
            host.paused_until = 0;
            host.awaited = None;
            host.is_fault_arranged = false;
            host.disk.resume();
        }
        // Starting a running host is a no-op.
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.after(0, move |world| world.start(id));
        }
    }
}
