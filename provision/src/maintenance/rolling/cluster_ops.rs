//! The interface through which rolling operations read and change the cluster. Tests use an in-memory implementation.

use std::time::Duration;

use super::RollingError;
use crate::client::LockLoss;
use crate::client::{ClusterLock, ClusterView, MemberAddress, MemberClient, inspect_cluster, inspect_cluster_without};
use crate::clock;
use crate::config::{MemberId, Spec};
use crate::host::{Host, RealHost, UnitAction};
use crate::output::Output;
use crate::paths::SERVER_UNIT;

/// The operations that observe and change the members of a cluster.
pub(crate) trait ClusterOps {
    /// Gathers the state of all members.
    fn inspect(&mut self) -> Result<ClusterView, RollingError>;
    /// Defragments a member; returns how long that took.
    fn defragment(&mut self, view: &ClusterView, member: MemberId) -> Result<Duration, RollingError>;
    /// Makes the leader transfer leadership to the member `to`.
    fn move_leader(&mut self, view: &ClusterView, to: MemberId) -> Result<(), RollingError>;
    /// Runs the local operation, which stops this host's member, and waits until the member is healthy.
    fn restart_local(&mut self) -> Result<(), RollingError>;
    /// Rolls the local operation back, and waits until the member is healthy.
    fn roll_back_local(&mut self) -> Result<(), RollingError>;
    fn sleep(&mut self, time: Duration);
    /// The pause before the next member's turn.
    fn pause(&mut self, time: Duration) {
        self.sleep(time);
    }
    /// Checks that the cluster's lock is still held. The error says why the lock was lost.
    fn check_lock(&self) -> Result<(), LockLoss>;
}

/// An operation on this host's member, while the other members continue without it.
pub(crate) trait LocalOperation {
    /// Runs the operation, and waits until the member is healthy. A reboot is only scheduled.
    fn execute(&mut self) -> Result<(), RollingError>;

    /// Restores the previous state, and waits until the member is healthy.
    fn roll_back(&mut self) -> Result<(), RollingError> {
        Err(RollingError::Deferred(vec![
            "this operation cannot be rolled back".to_owned(),
        ]))
    }
}

/// An operation that restarts the service and changes nothing else.
pub(crate) struct ServiceRestart<'a> {
    pub(crate) endpoint: &'a MemberAddress,
    /// How long the member may take to become healthy.
    pub(crate) timeout: Duration,
}

impl LocalOperation for ServiceRestart<'_> {
    fn execute(&mut self) -> Result<(), RollingError> {
        let mut host = RealHost::open(None)?;
        host.act_on_unit(SERVER_UNIT, UnitAction::Restart)?;
        Ok(host.wait_until_serving(self.endpoint, self.timeout)?)
    }
}

/// The real members, reached through `endpoint`.
pub(crate) struct LiveCluster<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) endpoint: &'a MemberAddress,
    /// The new address of this host's member, if the operation changes the address.
    pub(crate) new_endpoint: Option<&'a MemberAddress>,
    /// Members that are down, and that do not hold up an operation that takes no member offline.
    pub(crate) absent: &'a [MemberId],
    pub(crate) lock: &'a ClusterLock,
    /// Shows the progress.
    pub(crate) output: &'a Output,
    pub(crate) work: &'a mut dyn LocalOperation,
}

impl<'a> LiveCluster<'a> {
    /// For an operation that does not change the address of this host's member.
    pub(crate) fn new(
        spec: &'a Spec,
        endpoint: &'a MemberAddress,
        lock: &'a ClusterLock,
        output: &'a Output,
        work: &'a mut dyn LocalOperation,
    ) -> Self {
        LiveCluster {
            spec,
            endpoint,
            new_endpoint: None,
            absent: &[],
            lock,
            output,
            work,
        }
    }
}

impl ClusterOps for LiveCluster<'_> {
    fn inspect(&mut self) -> Result<ClusterView, RollingError> {
        match (
            inspect_cluster_without(self.absent, self.spec, self.endpoint),
            self.new_endpoint,
        ) {
            (Err(_), Some(endpoint)) => Ok(inspect_cluster(self.spec, endpoint)?),
            (view, _) => Ok(view?),
        }
    }

    fn defragment(&mut self, view: &ClusterView, member: MemberId) -> Result<Duration, RollingError> {
        let mut client = MemberClient::connect(&address(view, member)?)?;
        let bar = self.output.bar("members");
        if let Some(seen) = view.member(member) {
            bar.message(&format!("reclaiming space on {}", seen.name()));
        }
        let started = clock::now();
        client.defragment(self.spec.defrag.timeout.as_duration())?;
        Ok(started.elapsed())
    }

    fn move_leader(&mut self, view: &ClusterView, to: MemberId) -> Result<(), RollingError> {
        let leader = view
            .leader()
            .map(|leader| leader.listed.id)
            .ok_or_else(|| RollingError::Deferred(vec!["the cluster has no leader".to_owned()]))?;
        Ok(MemberClient::connect(&address(view, leader)?)?.move_leader(to)?)
    }

    fn restart_local(&mut self) -> Result<(), RollingError> {
        self.work.execute()
    }

    fn roll_back_local(&mut self) -> Result<(), RollingError> {
        self.work.roll_back()
    }

    /// Prints lines instead of a bar, so that the pause also shows in `deploy` and in logs.
    fn pause(&mut self, time: Duration) {
        const REPORT_INTERVAL: Duration = Duration::from_secs(9);
        let mut left = time;
        while !left.is_zero() {
            self.output.progress(&format!(
                "Pausing for {} s before another member may stop (rolling.pause)",
                left.as_secs()
            ));
            let step = left.min(REPORT_INTERVAL);
            std::thread::sleep(step);
            left -= step;
        }
    }

    fn sleep(&mut self, time: Duration) {
        if time.is_zero() {
            return;
        }
        let bar = self.output.bar("members");
        bar.message(&format!("waiting {} s for the members to settle", time.as_secs()));
        std::thread::sleep(time);
    }

    fn check_lock(&self) -> Result<(), LockLoss> {
        if let ClusterLock::Leader = self.lock {
            let status = MemberClient::status_at(self.endpoint)
                .map_err(|error| LockLoss::Unconfirmed { why: error.to_string() })?;
            return if status.leader_id == Some(status.member_id) {
                Ok(())
            } else {
                Err(LockLoss::LeaderChanged)
            };
        }
        self.lock.still_held()
    }
}

fn address(view: &ClusterView, member: MemberId) -> Result<MemberAddress, RollingError> {
    view.member(member)
        .and_then(|it| it.address.clone())
        .ok_or_else(|| RollingError::Deferred(vec![format!("member {member} has no client address")]))
}
