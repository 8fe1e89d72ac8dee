//! Restarts this host's member without interrupting clients. Leadership is transferred before the member stops, and the
//! other members must be healthy before and after the restart.

use std::time::Duration;

use super::defrag::settle;
use super::{ClusterOps, GateStep, RollingError, find_blockers};
use crate::client::{ClusterView, LockError, MemberView};
use crate::command::Failure;
use crate::config::MemberId;

/// The result of a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RestartOutcome {
    /// The new leader, if this member was the leader before.
    pub(crate) new_leader: Option<String>,
}

/// Hands leadership over if necessary, restarts, and waits until all members are healthy.
///
/// # Errors
/// When the restart cannot be done or completed. The [`RollingError`] variant says whether anything was changed.
pub(crate) fn run(cluster: &mut dyn ClusterOps, time: Duration) -> Result<RestartOutcome, RollingError> {
    let (view, new_leader) = prepare_stop(cluster)?;
    cluster.restart_local().map_err(|error| stopped(error.with_advice()))?;
    settle(cluster, &view, time).map_err(|why| stopped(why.to_string()))?;
    Ok(RestartOutcome { new_leader })
}

/// Like [`run`], but for an operation that stops the member after this process has ended, such as a reboot.
///
/// # Errors
/// Like [`run`].
pub(crate) fn shut_down(cluster: &mut dyn ClusterOps) -> Result<RestartOutcome, RollingError> {
    let (_, new_leader) = prepare_stop(cluster)?;
    cluster.restart_local()?;
    Ok(RestartOutcome { new_leader })
}

/// Like [`run`], but for a change that is rolled back if this host's member does not become healthy.
///
/// # Errors
/// Like [`run`]; [`RollingError::RolledBack`] when the member was rolled back.
pub(crate) fn restart_or_roll_back(
    cluster: &mut dyn ClusterOps,
    time: Duration,
) -> Result<RestartOutcome, RollingError> {
    let (view, new_leader) = prepare_stop(cluster)?;
    let why = match cluster.restart_local() {
        Ok(()) => match settle(cluster, &view, time).map_err(|why| why.to_string()) {
            Ok(_) => return Ok(RestartOutcome { new_leader }),
            // This host's member is healthy, so the problem is another member. A rollback would stop this member again
            // and make things worse.
            Err(why) if is_local_member_healthy(cluster) => return Err(stopped(why)),
            Err(why) => why,
        },
        Err(error) => error.with_advice(),
    };
    let failed = |error: String| RollingError::Stopped {
        done: "an attempt that could not be rolled back".to_owned(),
        why: format!("{why}; then: {error}"),
    };
    cluster.roll_back_local().map_err(|error| failed(error.with_advice()))?;
    settle(cluster, &view, Duration::ZERO).map_err(|why| failed(why.to_string()))?;
    Err(RollingError::RolledBack(why))
}

fn stopped(why: String) -> RollingError {
    RollingError::Stopped {
        done: "the restart".to_owned(),
        why,
    }
}

fn is_local_member_healthy(cluster: &mut dyn ClusterOps) -> bool {
    let healthy = |view: ClusterView| view.member(view.local_id).is_some_and(|it| it.status.is_ok());
    cluster.inspect().is_ok_and(healthy)
}

/// Prepares the stop of this host's member. Returns the new leader, if this member was the leader.
fn prepare_stop(cluster: &mut dyn ClusterOps) -> Result<(ClusterView, Option<String>), RollingError> {
    let mut view = cluster.inspect()?;
    let own = view.local_id;
    let blockers = find_blockers(&view, GateStep::TakeOffline { member: own });
    if !blockers.is_empty() {
        return Err(RollingError::Deferred(blockers));
    }
    let mut new_leader = None;
    if let Some(to) = successor(&view) {
        cluster.check_lock().map_err(LockError::Lost)?;
        cluster.move_leader(&view, to)?;
        new_leader = view.member(to).map(MemberView::name);
        let moved = |why| RollingError::Stopped {
            done: "moving leadership".to_owned(),
            why,
        };
        view = settle(cluster, &view, Duration::ZERO).map_err(|why| moved(why.to_string()))?;
        let blockers = find_blockers(&view, GateStep::TakeOffline { member: own });
        if !blockers.is_empty() {
            return Err(moved(blockers.join("; ")));
        }
    }
    cluster.check_lock().map_err(LockError::Lost)?;
    Ok((view, new_leader))
}

/// The member that should take over leadership, if this host's member is the leader.
fn successor(view: &ClusterView) -> Option<MemberId> {
    if !view.is_local_leader() {
        return None;
    }
    let others = view
        .members
        .iter()
        .filter(|it| it.listed.id != view.local_id && !it.listed.is_learner);
    let applied = |it: &&MemberView| it.status.as_ref().map_or(0, |s| s.applied_index);
    let best = others.max_by_key(|it| (it.slow_disk.is_none(), applied(it)));
    best.map(|it| it.listed.id)
}
