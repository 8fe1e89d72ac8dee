//! The interface through which rolling operations read and change the cluster; tests use one in memory.

use std::time::Duration;

use super::{Lock, RollingError, View, look};
use crate::clock;
use crate::host::{Host, RealHost, UnitAction};
use crate::member::{Address, Client};
use crate::output::Output;
use crate::paths::SERVER_UNIT;
use crate::spec::Spec;

/// All members, to observe and to change.
pub(crate) trait Fleet {
    /// Gathers the state of all members.
    fn look(&mut self) -> Result<View, RollingError>;
    /// Defragments a member; returns how long that took.
    fn defragment(&mut self, view: &View, member: u64) -> Result<Duration, RollingError>;
    /// Makes the leader hand leadership over.
    fn move_leader(&mut self, view: &View, to: u64) -> Result<(), RollingError>;
    /// Runs the local operation, which stops this host's member, and waits until the member is healthy.
    fn restart_here(&mut self) -> Result<(), RollingError>;
    /// Rolls that operation back, and waits until the member is healthy.
    fn take_back_here(&mut self) -> Result<(), RollingError>;
    fn rest(&mut self, time: Duration);
    /// Checks that the cluster's lock is still held; otherwise returns why not.
    fn still_locked(&self) -> Result<(), String>;
}

/// An operation on this host's member, while the other members continue without it.
pub(crate) trait Work {
    /// Runs the operation, and waits until the member is healthy.
    fn carry(&mut self) -> Result<(), RollingError>;

    /// Restores the previous state, and waits until the member is healthy.
    fn take_back(&mut self) -> Result<(), RollingError> {
        Err(RollingError::NotNow(vec![
            "this work cannot be rolled back".to_owned(),
        ]))
    }
}

/// Only restarts the service.
pub(crate) struct Restart<'a> {
    pub(crate) door: &'a Address,
    /// How long the member may take to become healthy.
    pub(crate) limit: Duration,
}

impl Work for Restart<'_> {
    fn carry(&mut self) -> Result<(), RollingError> {
        let mut host = RealHost::open(None)?;
        host.act_on_unit(SERVER_UNIT, UnitAction::Restart)?;
        Ok(host.wait_until_serving(self.door, self.limit)?)
    }
}

/// The real members, reached through `endpoint`.
pub(crate) struct RealFleet<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) door: &'a Address,
    /// The address of this host's member after the operation, if that changes it.
    pub(crate) new_door: Option<&'a Address>,
    pub(crate) lock: &'a Lock,
    /// Shows the progress.
    pub(crate) output: &'a Output,
    pub(crate) work: &'a mut dyn Work,
}

impl Fleet for RealFleet<'_> {
    fn look(&mut self) -> Result<View, RollingError> {
        match (look(self.spec, self.door), self.new_door) {
            (Err(_), Some(door)) => Ok(look(self.spec, door)?),
            (view, _) => Ok(view?),
        }
    }

    fn defragment(&mut self, view: &View, member: u64) -> Result<Duration, RollingError> {
        let mut client = Client::connect(&address(view, member)?)?;
        let bar = self.output.bar("members");
        if let Some(seen) = view.member(member) {
            bar.say(&format!("reclaiming space on {}", seen.name()));
        }
        let began = clock::now();
        client.defragment(self.spec.defrag.timeout.as_duration())?;
        Ok(began.elapsed())
    }

    fn move_leader(&mut self, view: &View, to: u64) -> Result<(), RollingError> {
        let leader = view.leader().map(|leader| leader.listed.id);
        let leader = leader
            .ok_or_else(|| RollingError::NotNow(vec!["the cluster has no leader".to_owned()]))?;
        Ok(Client::connect(&address(view, leader)?)?.move_leader(to)?)
    }

    fn restart_here(&mut self) -> Result<(), RollingError> {
        self.work.carry()
    }

    fn take_back_here(&mut self) -> Result<(), RollingError> {
        self.work.take_back()
    }

    fn rest(&mut self, time: Duration) {
        if time.is_zero() {
            return;
        }
        let bar = self.output.bar("members");
        bar.say(&format!(
            "waiting {} s for the members to settle",
            time.as_secs()
        ));
        std::thread::sleep(time);
    }

    fn still_locked(&self) -> Result<(), String> {
        if let Lock::Leader = self.lock {
            let status = Client::connect(self.door).and_then(|mut client| client.status());
            let status = status.map_err(|error| error.to_string())?;
            return match status.leader_id == Some(status.member_id) {
                true => Ok(()),
                false => Err("another member has become the leader".to_owned()),
            };
        }
        self.lock.still_held()
    }
}

fn address(view: &View, member: u64) -> Result<Address, RollingError> {
    let address = view.member(member).and_then(|it| it.address.clone());
    address.ok_or_else(|| {
        RollingError::NotNow(vec![format!("member {member:x} has no client address")])
    })
}
