//! One run: a phase with faults, then a phase without, in which the cluster must recover in a bounded time. Many
//! runs then check progress under one lasting fault.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use consensus::NodeId;
use storage::disk::simulated::PowerLoss;

use crate::clients::check_content;
use crate::host::Host;
use crate::scenario::{LONG_LEASE_TTL, MILLISECOND, Micros, SECOND, Scenario};
use crate::watchers::Watcher;
use crate::world::{Failure, World};

/// The time limit for recovery: crashed members start, a leader is elected, snapshots are sent.
const RECOVERY_MAX: Micros = 25 * SECOND;
/// The interval at which recovery is checked.
const POLL_INTERVAL: Micros = 100 * MILLISECOND;
/// Clients continue for this long after the last fault.
const LOAD_AFTER_FAULTS: Micros = SECOND;

/// Added to the index of the final digests, so that they do not collide with the digests taken during the run.
const FINAL_DIGEST_OFFSET: u64 = 1 << 40;

/// The statistics of a successful run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) simulated: Micros,
    pub(crate) entries: u64,
    pub(crate) elections: u64,
    pub(crate) writes: u64,
    pub(crate) reads: u64,
    pub(crate) events: u64,
    pub(crate) starts: u64,
    /// A hash of everything that happened.
    pub(crate) fingerprint: u64,
}

/// Runs a scenario. Returns its statistics, or the violated invariant; a panic in the code under test counts as one. If
/// `trace` is given, it gets a line for every event.
pub(crate) fn run(scenario: &Scenario, trace: Option<&mut Vec<String>>) -> Result<Report, String> {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::new(&Arc::new(scenario.clone()), trace.is_some());
        let result = run_phases(&mut world);
        if let Some(trace) = trace {
            trace.extend(world.trace.take().into_iter().flatten());
            trace.extend(world.describe());
        }
        result.map_err(|failure| failure.to_string())
    }));
    outcome.unwrap_or_else(|panic| Err(format!("panic: {:?}", panic.downcast_ref::<String>())))
}

fn run_phases(world: &mut World) -> Result<Report, Failure> {
    world.start_all();
    world.run_until(world.scenario.fault_duration)?;
    world.stop_faults();
    world.run_until(world.now + LOAD_AFTER_FAULTS)?;
    world.clients_active = false;
    world.await_health(world.now + RECOVERY_MAX)?;
    world.check_all()?;
    if let Some(fault) = world.scenario.lasting_fault {
        world.check_progress(fault)?;
        world.await_health(world.now + RECOVERY_MAX)?;
        world.check_all()?;
    }
    if world.scenario.ends_with_blackout {
        world.blackout();
        world.await_health(world.now + RECOVERY_MAX)?;
        world.check_all()?;
    }
    for id in world.running() {
        world.stop_host(id);
    }
    world.run_until(world.now)?;
    Ok(world.report())
}

impl World {
    /// [L4] Waits until every member serves a read and has all committed entries, and the watchers are up to date.
    pub(crate) fn await_health(&mut self, deadline: Micros) -> Result<(), Failure> {
        let mut problem = String::new();
        let mut reads = 0;
        while self.now < deadline {
            self.run_until(self.now + POLL_INTERVAL)?;
            self.reconcile_hosts()?;
            problem = match self.first_problem() {
                Some(description) => description,
                None => match self.member_ids().get(reads) {
                    Some(id) => {
                        self.read_through(*id);
                        reads += 1;
                        continue;
                    }
                    None => return Ok(()),
                },
            };
        }
        Err(format!("the cluster did not recover: {problem}").into())
    }

    /// Acts as the operator: stops hosts that were never added, or were removed without noticing it, and starts hosts
    /// that were added late.
    fn reconcile_hosts(&mut self) -> Result<(), Failure> {
        let members = self.member_ids();
        if members.is_empty() {
            return Ok(());
        }
        for id in self.host_ids() {
            if members.contains(&id) {
                self.start(id)?;
            } else if self.running_instance(id).is_some() {
                self.stop_host(id);
            }
        }
        Ok(())
    }

    /// The ids of the members, as the leader knows them.
    pub(crate) fn member_ids(&self) -> Vec<u64> {
        let status = self.leader().map(|leader| leader.raft.status());
        status
            .map(|status| [status.voters, status.learners].concat())
            .into_iter()
            .flatten()
            .map(|NodeId(id)| id)
            .collect()
    }

    /// The first remaining problem, if any.
    fn first_problem(&self) -> Option<String> {
        let Some(leader) = self.leader() else {
            return Some("there is no leader".to_owned());
        };
        let all = self.model.last_index();
        let leader_status = leader.raft.status();
        if leader_status.commit.0 != all || leader_status.last_index.0 != all {
            return Some(format!("the leader has {leader_status:?}, {all} entries are committed"));
        }
        for id in self.member_ids() {
            let Some(member) = self.hosts.get(&id).and_then(|host| host.member.as_ref()) else {
                return Some(format!("{id} is not running"));
            };
            let status = member.raft.status();
            let is_behind = status.applied.0 != all || member.applier.published_index != all;
            if is_behind || (&status.voters, &status.learners) != (&leader_status.voters, &leader_status.learners) {
                return Some(format!("{id} lags behind {leader_status:?}: {status:?}"));
            }
        }
        if self.scenario.lease_ttl < LONG_LEASE_TTL
            && let Some(lease) = self.model.leases.first()
        {
            return Some(format!("lease {lease:x} does not expire"));
        }
        let mut pending = self.clients.all.iter().map(|it| it.pending_request);
        if let Some(request) = pending.find(Option::is_some) {
            return Some(format!("request {request:x?} is still waiting"));
        }
        let is_late = |watcher: &&Watcher| {
            let missed = self.model.changes(watcher.next, &watcher.keys);
            missed.count() > 0
        };
        let late = self.watchers.iter().find(is_late)?;
        Some(format!("the watcher of {:?} is at {}", late.keys, late.next))
    }

    /// [D2] Cuts the power of all hosts at once, with the loss of all unsynced data; every acknowledged write must
    /// survive.
    fn blackout(&mut self) {
        self.log(|| "all hosts lose power".to_owned());
        for id in self.running() {
            self.host(id).lose_power(PowerLoss::NothingKept);
            self.check_restarts(id);
            self.after(0, move |world| world.start(id));
        }
    }

    /// Checks the final state: equal on all members, with all committed entries, in intact files.
    fn check_all(&mut self) -> Result<(), Failure> {
        let all_applied = FINAL_DIGEST_OFFSET + self.model.last_index();
        for id in self.member_ids() {
            let member = self.hosts[&id].member.as_ref().expect("a running member");
            let revision = member.applier.view.revision();
            if revision.0 != self.model.revision() {
                return Err(format!("member {id} ends at revision {revision}").into());
            }
            check_content(&member.applier.view, &self.model)?;
            let digest = member.applier.digest()?;
            self.checks.compare(id, all_applied, digest)?;
            storage::check(member.applier.committed())?;
        }
        Ok(())
    }

    fn report(&self) -> Report {
        Report {
            simulated: self.now,
            entries: self.model.last_index(),
            elections: self.checks.leaders.len() as u64,
            writes: self.clients.acknowledged_writes,
            reads: self.clients.reads,
            events: self.watchers.iter().map(|watcher| watcher.events).sum(),
            starts: self.hosts.values().map(|it| it.instance.generation).sum(),
            fingerprint: self.checks.fingerprint,
        }
    }

    /// Describes the state of all members, for debugging.
    fn describe(&self) -> Vec<String> {
        let describe = |host: &Host| {
            let state = host
                .member
                .as_ref()
                .map(|it| (it.applier.published_index, it.raft.status()));
            format!("{}: {state:?}", host.instance.id)
        };
        let (entries, revision) = (self.model.last_index(), self.model.revision());
        let end = format!("{entries} entries, revision {revision}:");
        let hosts = self.hosts.values().map(describe);
        std::iter::once(end).chain(hosts).collect()
    }
}
