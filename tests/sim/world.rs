//! The simulated world of one run: its clock, its event queue, and the messages in flight.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensus::{DeathEvidence, Entry, Envelope, NodeId};
use fastrand::Rng;
use holdfast_tests::random::{self, Choices};
use storage::Committed;

use crate::checks::Checks;
use crate::clients::Clients;
use crate::data_dir;
use crate::host::{Host, random_power_loss};
use crate::member::Member;
use crate::model::Model;
use crate::network::Network;
use crate::progress::ProgressCheck;
use crate::scenario::{CrashPoint, MILLISECOND, Micros, Scenario};
use crate::watchers::Watcher;

/// The first bytes of a `raftpb.Message` that is a proposal (type 2). A proposal that arrived twice would take effect
/// twice, so the transport must never resend it; see `peer/pipeline.rs` of the server.
const PROPOSAL: [u8; 2] = [0x08, 2];

/// The error that stopped a member, as its operator would see it, or a violated invariant.
pub(crate) type Failure = Box<dyn std::error::Error>;

/// One run of a member on a host, from a start to the next stop.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberInstance {
    pub(crate) id: u64,
    pub(crate) generation: u64,
}

/// A scheduled event.
type Event = Box<dyn FnOnce(&mut World) -> Result<(), Failure>>;

pub(crate) struct World {
    pub(crate) scenario: Arc<Scenario>,
    pub(crate) now: Micros,
    pub(crate) rng: Rng,
    /// Events keyed by time and sequence number. An event that is bound to a host is delayed while that host is paused.
    events: BTreeMap<(Micros, u64), (Option<u64>, Event)>,
    next_event: u64,
    pub(crate) hosts: BTreeMap<u64, Host>,
    pub(crate) network: Network,
    pub(crate) model: Model,
    pub(crate) clients: Clients,
    pub(crate) watchers: Vec<Watcher>,
    pub(crate) checks: Checks,
    /// Set while progress is checked.
    pub(crate) progress: Option<ProgressCheck>,
    /// Whether clients start new requests.
    pub(crate) clients_active: bool,
    pub(crate) faults_stopped: bool,
    /// The initial members whose removal was requested.
    pub(crate) removals: Vec<u64>,
    /// Messages that have arrived for hosts of another world, each with its recipient.
    pub(crate) outbox: Vec<(u64, Bytes)>,
    /// A readable event log, if tracing is enabled.
    pub(crate) trace: Option<Vec<String>>,
}

impl World {
    /// A world in which nothing is scheduled yet.
    pub(crate) fn new(scenario: &Arc<Scenario>, is_traced: bool) -> World {
        let mut rng = random::generator(scenario.seed);
        let host = |id| (id, Host::new(id, false, scenario, &mut rng));
        World {
            now: 0,
            hosts: (1..=scenario.members).map(host).collect(),
            rng,
            events: BTreeMap::new(),
            next_event: 0,
            network: Network::new(scenario),
            model: Model::default(),
            clients: Clients::new(scenario),
            watchers: Watcher::all(scenario),
            checks: Checks::default(),
            progress: None,
            clients_active: true,
            faults_stopped: false,
            removals: Vec::new(),
            outbox: Vec::new(),
            trace: is_traced.then(Vec::new),
            scenario: scenario.clone(),
        }
    }

    /// Schedules the members, their clients and the first fault.
    pub(crate) fn start_all(&mut self) {
        for id in 1..=self.scenario.members {
            self.after(0, move |world| world.start(id));
        }
        for client in 0..self.scenario.clients {
            self.after(MILLISECOND, move |world| world.client_turn(client));
        }
        for watcher in 0..self.scenario.watchers {
            self.after(MILLISECOND, move |world| world.watcher_turn(watcher));
        }
        self.after(self.scenario.fault_interval, World::inject_fault);
    }

    /// The current simulated time as a `Duration`, which the server's code uses.
    pub(crate) fn time(&self) -> Duration {
        Duration::from_micros(self.now)
    }

    fn schedule(&mut self, wait: Micros, host: Option<u64>, event: Event) {
        self.next_event += 1;
        let at = (self.now + wait, self.next_event);
        self.events.insert(at, (host, event));
    }

    /// Schedules `action` after `wait`.
    pub(crate) fn after(&mut self, wait: Micros, action: impl FnOnce(&mut World) -> Result<(), Failure> + 'static) {
        self.schedule(wait, None, Box::new(action));
    }

    /// Schedules `action` on a host after `wait`, or once the host is no longer paused.
    pub(crate) fn at_host(
        &mut self,
        wait: Micros,
        id: u64,
        action: impl FnOnce(&mut World) -> Result<(), Failure> + 'static,
    ) {
        self.schedule(wait, Some(id), Box::new(action));
    }

    /// Schedules a step of a member after `wait`.
    pub(crate) fn step_after(
        &mut self,
        wait: Micros,
        instance: MemberInstance,
        action: impl FnOnce(&mut Member, &mut World) -> Result<(), Failure> + 'static,
    ) {
        self.at_host(wait, instance.id, move |world| world.step(instance, action));
    }

    /// A random time around `mean`.
    pub(crate) fn random_delay(&mut self, mean: Micros) -> Micros {
        1 + self.rng.u64(..2 * mean.max(1))
    }

    /// Processes events until a time.
    pub(crate) fn run_until(&mut self, end: Micros) -> Result<(), Failure> {
        while let Some(first) = self.events.first_entry()
            && first.key().0 <= end
        {
            let ((time, _), (target_host, event)) = first.remove_entry();
            self.now = time;
            let host = target_host.and_then(|id| self.hosts.get(&id));
            // A paused host does nothing; its messages wait in its sockets.
            match host.map_or(0, |host| host.paused_until) {
                wake if wake > time => {
                    let late = self.rng.u64(..20 * MILLISECOND);
                    self.schedule(wake - time + late, target_host, event);
                }
                _ => event(self)?,
            }
        }
        self.now = self.now.max(end);
        Ok(())
    }

    pub(crate) fn host(&mut self, id: u64) -> &mut Host {
        self.hosts.get_mut(&id).expect("a host")
    }

    /// Returns the member if this instance is still running.
    pub(crate) fn member(&mut self, instance: MemberInstance) -> Option<&mut Member> {
        let host = self.hosts.get_mut(&instance.id);
        let host = host.filter(|host| host.instance == instance)?;
        host.member.as_deref_mut()
    }

    /// The member that runs on a host.
    pub(crate) fn running_instance(&self, id: u64) -> Option<MemberInstance> {
        let host = self.hosts.get(&id).filter(|host| host.member.is_some())?;
        Some(host.instance)
    }

    pub(crate) fn host_ids(&self) -> Vec<u64> {
        self.hosts.keys().copied().collect()
    }

    pub(crate) fn running(&self) -> Vec<u64> {
        self.hosts
            .keys()
            .copied()
            .filter(|id| self.running_instance(*id).is_some())
            .collect()
    }

    /// Runs a step of a member, if it is still running, and checks its state.
    pub(crate) fn step(
        &mut self,
        instance: MemberInstance,
        action: impl FnOnce(&mut Member, &mut World) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if self.member(instance).is_none() {
            return Ok(());
        }
        let mut member = self.host(instance.id).member.take().expect("it runs");
        let done = action(&mut member, self).and_then(|()| member.serve_ready_reads(self));
        if let Err(failure) = done {
            drop(member);
            return self.member_failed(instance.id, &failure.to_string());
        }
        if member.is_removed {
            self.log(|| format!("{} knows that it was removed", instance.id));
            drop(member);
            self.host(instance.id).is_removed = true;
            self.stop_host(instance.id);
            return Ok(());
        }
        self.wake(&mut member);
        let new_leader = self.checks.check_member(&member, &self.model, self.now)?;
        self.host(instance.id).member = Some(member);
        if let Some(term) = new_leader {
            self.log(|| format!("{} is the leader of term {term}", instance.id));
        }
        Ok(())
    }

    /// Schedules the threads of a member that have pending work.
    fn wake(&mut self, member: &mut Member) {
        let instance = member.instance;
        if member.wants_turn() && !std::mem::replace(&mut member.is_turn_due, true) {
            let wait = self.random_delay(50);
            self.step_after(wait, instance, Member::turn);
        }
        if member.can_apply() && !std::mem::replace(&mut member.is_apply_due, true) {
            let wait = self.random_delay(self.scenario.apply_time / 2);
            self.step_after(wait, instance, Member::apply);
        }
        let due = member.applier.next_due();
        if std::mem::replace(&mut member.timer, due) != due
            && let Some(due) = due
        {
            self.step_after(due.saturating_sub(self.now), instance, Member::apply);
        }
    }

    /// Gives a member an input.
    pub(crate) fn send_input(
        &mut self,
        instance: MemberInstance,
        input: impl FnOnce(&mut Member) + 'static,
    ) -> Result<(), Failure> {
        self.step(instance, |member, _| {
            member.enqueue(input);
            Ok(())
        })
    }

    /// Gives a member an input after a short delay, as if another thread had sent the input.
    pub(crate) fn send_input_soon(&mut self, instance: MemberInstance, input: impl FnOnce(&mut Member) + 'static) {
        let wait = self.random_delay(5 * MILLISECOND);
        self.at_host(wait, instance.id, move |world| world.send_input(instance, input));
    }

    /// Runs `then` after a simulated disk delay.
    pub(crate) fn after_disk_io(
        &mut self,
        instance: MemberInstance,
        moment: CrashPoint,
        then: fn(&mut Member, &mut World) -> Result<(), Failure>,
    ) {
        let mean = self.host(instance.id).sync_time / 2;
        let wait = self.random_delay(mean);
        self.complete_disk_io(wait, instance, then);
        self.reach_crash_point(instance, moment);
    }

    /// Runs `then` after `wait`, or once the disk no longer stalls.
    fn complete_disk_io(
        &mut self,
        wait: Micros,
        instance: MemberInstance,
        then: fn(&mut Member, &mut World) -> Result<(), Failure>,
    ) {
        self.at_host(wait, instance.id, move |world| {
            if world.host(instance.id).disk_stalled_until <= world.now {
                return world.step(instance, then);
            }
            world.complete_disk_io(50 * MILLISECOND, instance, then);
            Ok(())
        });
    }

    fn reach_crash_point(&mut self, instance: MemberInstance, moment: CrashPoint) {
        let awaited = &mut self.host(instance.id).crash_point;
        if awaited.take_if(|awaited| *awaited == moment).is_some() {
            let time = self.scenario.sync_time + self.scenario.apply_time;
            let wait = self.random_delay(time / 2);
            self.log(|| format!("{} has reached {moment:?}", instance.id));
            self.after(wait, move |world| {
                if world.member(instance).is_some() {
                    world.lose_power(instance.id);
                }
                Ok(())
            });
        }
    }

    /// Records that a member considers these entries committed.
    pub(crate) fn committed(&mut self, id: u64, entries: &[Entry]) -> Result<(), Failure> {
        for (lease, expired) in self.model.commit(id, entries)? {
            self.clients.leases.end(lease, expired, self.now)?;
        }
        Ok(())
    }

    fn tick(&mut self, instance: MemberInstance) -> Result<(), Failure> {
        if self.member(instance).is_some() {
            let tick = self.host(instance.id).tick;
            self.at_host(tick, instance.id, move |world| world.tick(instance));
        }
        self.step(instance, Member::tick)
    }

    pub(crate) fn send(&mut self, envelopes: Vec<Envelope>) {
        for envelope in envelopes {
            let (from, to) = (envelope.from().0, envelope.to().0);
            if envelope.is_append() && self.network.drops_appends_from == Some(from) {
                continue;
            }
            let message = envelope.encode();
            let mut arrivals = self.network.message_delays(from, to, &mut self.rng);
            if message.starts_with(&PROPOSAL) {
                arrivals.truncate(1);
            }
            for wait in arrivals {
                let message = message.clone();
                self.at_host(wait, to, move |world| world.deliver(to, message));
            }
        }
    }

    pub(crate) fn deliver(&mut self, to: u64, message: Bytes) -> Result<(), Failure> {
        if !self.hosts.contains_key(&to) {
            self.outbox.push((to, message));
            return Ok(());
        }
        let envelope = Envelope::decode(message)?;
        match self.running_instance(to) {
            Some(instance) => self.step(instance, |member, _| {
                member.receive(envelope);
                Ok(())
            }),
            None => Ok(()),
        }
    }

    pub(crate) fn send_snapshot(&mut self, from: MemberInstance, message: Envelope, database: Committed) {
        let to = message.to().0;
        let index = message.snapshot_index();
        self.log(|| format!("{} sends {to} a snapshot at {index:?}", from.id));
        match self.network.snapshot_delay(from.id, to, &mut self.rng) {
            Some(wait) => self.at_host(wait, to, move |world| {
                let is_stored = world.deliver_snapshot(from, message, &database)?;
                world.report_snapshot_status(from, to, is_stored);
                Ok(())
            }),
            None => self.report_snapshot_status(from, to, false),
        }
    }

    fn report_snapshot_status(&mut self, sender: MemberInstance, to: u64, success: bool) {
        self.send_input_soon(sender, move |member| {
            member.raft.snapshot_sent(NodeId(to), success);
        });
    }

    /// Delivers a snapshot: stores the database first, then notifies consensus. If the sender has stopped, the snapshot
    /// is incomplete.
    fn deliver_snapshot(
        &mut self,
        from: MemberInstance,
        message: Envelope,
        database: &Committed,
    ) -> Result<bool, Failure> {
        let to = message.to().0;
        let is_sent = self.member(from).is_some() && !self.network.is_cut(from.id, to);
        let Some(instance) = self.running_instance(to).filter(|_| is_sent) else {
            return Ok(false);
        };
        let index = message.snapshot_index().expect("a snapshot has an index");
        self.log(|| format!("{to} receives a snapshot at {index}"));
        let disk = self.host(to).shared_disk();
        self.step(instance, |member, _| {
            data_dir::receive(disk, index, database, member.scenario.bug)?;
            member.receive(message);
            Ok(())
        })?;
        self.reach_crash_point(instance, CrashPoint::DatabaseReceived);
        Ok(self.member(instance).is_some())
    }

    pub(crate) fn start(&mut self, id: u64) -> Result<(), Failure> {
        let scenario = self.scenario.clone();
        let host = self.host(id);
        if host.member.is_some() || host.is_removed {
            return Ok(());
        }
        let started = host.start(&scenario);
        let (instance, tick) = (host.instance, host.tick);
        if let Err(failure) = started {
            return self.member_failed(id, &failure.to_string());
        }
        self.log(|| format!("{id} starts"));
        let first = self.random_delay(tick / 2);
        self.at_host(first, id, move |world| world.tick(instance));
        // An interrupted compaction resumes at once.
        self.step(instance, Member::apply)
    }

    /// Handles a member that exited on its own: expected after an injected disk fault, otherwise a bug.
    fn member_failed(&mut self, id: u64, failure: &str) -> Result<(), Failure> {
        let is_scheduled = self.host(id).is_fault_scheduled;
        if is_scheduled && failure.contains("power lost") {
            let loss = random_power_loss(&mut self.rng);
            self.host(id).lose_power(loss);
        } else if is_scheduled && failure.contains("os error 5") {
            self.host(id).kill();
        } else {
            return Err(format!("at member {id}: {failure}").into());
        }
        self.log(|| format!("{id} goes down: {failure}"));
        self.on_host_down(id);
        Ok(())
    }

    /// Cleans up after a host went down, for any reason.
    pub(crate) fn on_host_down(&mut self, id: u64) {
        self.break_connections(id);
        self.check_restarts(id);
        let down = self.rng.pick(&[20, 300, 800]);
        let wait = self.random_delay(down * MILLISECOND);
        self.after(wait, move |world| world.start(id));
    }

    /// Tells a member that its stream from `id` has ended, and that the next connection was refused.
    pub(crate) fn report_dead(&mut self, id: u64, to: u64) {
        if let Some(instance) = self.running_instance(to) {
            self.send_input_soon(instance, move |member| {
                member.raft.report_dead(NodeId(id), DeathEvidence::StreamEnded);
            });
        }
    }

    /// Kills a process on a host that keeps running, so that the other members notice.
    pub(crate) fn kill_process(&mut self, id: u64) {
        self.host(id).kill();
        for other in self.running() {
            if !self.network.is_cut(id, other) {
                self.report_dead(id, other);
            }
        }
    }

    pub(crate) fn stop_host(&mut self, id: u64) {
        self.kill_process(id);
        self.break_connections(id);
        self.check_restarts(id);
    }

    pub(crate) fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>10.6}  {}", self.now as f64 / 1e6, line()));
        }
    }
}
