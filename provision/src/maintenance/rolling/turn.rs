//! Waits for this host's turn in a rolling operation.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::client::{
    AcquireResult, ClusterLock, ClusterView, MemberAddress, MemberError, MembershipClient, acquire_lock,
    inspect_cluster, no_space_advice,
};
use crate::clock;
use crate::command::CommandError;
use crate::config::{AdvertisedUrl, HttpUrl, Spec};
use crate::exit_code::Exit;
use crate::maintenance::rolling::{GateStep, RollingError, find_blockers};
use crate::output::{Output, StepStatus};

/// How often to check again while waiting for the turn.
const TURN_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until this host holds the cluster's lock and its member can be stopped for `operation`.
pub(crate) fn wait_for_turn(
    spec: &Spec,
    endpoint: &MemberAddress,
    limit: Duration,
    operation: &str,
    output: &Output,
) -> Result<ClusterLock, CommandError> {
    let deadline = clock::now() + limit;
    let mut last_reported = String::new();
    loop {
        let blockers = match try_take_turn(spec, endpoint, operation) {
            Ok(Ok(lock)) => return Ok(lock),
            Ok(Err(blockers)) if clock::now() >= deadline => {
                return Err(RollingError::Deferred(blockers).into());
            }
            Ok(Err(blockers)) => blockers.join("; "),
            Err(error) if clock::now() >= deadline => return Err(error.into()),
            // The error may be caused by an election or by this member's own restart, so try again.
            Err(error) => error.to_string(),
        };
        if blockers != last_reported {
            output.progress(&format!("Waiting for this host's turn: {blockers}"));
            last_reported = blockers;
        }
        std::thread::sleep(TURN_POLL_INTERVAL);
    }
}

/// Takes the lock, or returns the reasons why this host's member cannot be stopped now.
fn try_take_turn(
    spec: &Spec,
    endpoint: &MemberAddress,
    operation: &str,
) -> Result<Result<ClusterLock, Vec<String>>, RollingError> {
    let view = inspect_cluster(spec, endpoint)?;
    let member = view.local_id;
    let blockers = find_blockers(&view, GateStep::TakeOffline { member });
    if !blockers.is_empty() {
        return Ok(Err(blockers));
    }
    Ok(match acquire_lock(&view, endpoint, operation)? {
        // When the cluster is out of space, leadership is used in place of the lock and must not move, so no member can
        // be stopped.
        AcquireResult::Acquired(ClusterLock::Leader) | AcquireResult::NotLeader => Err(vec![no_space_message(&view)]),
        AcquireResult::Acquired(lock) => Ok(lock),
        AcquireResult::HeldBy(holder) => Err(vec![holder.to_string()]),
    })
}

/// Has the other members dial this one with TLS, before a restart after which it accepts nothing else. Does nothing unless
/// the member, which runs with the settings `running`, serves both schemes at its peer address.
pub(crate) fn announce_peer_tls(running: &Spec, wanted: &Spec, endpoint: &MemberAddress) -> Result<(), MemberError> {
    let [AdvertisedUrl::Fixed(url)] = &wanted.listen.advertise_peer[..] else {
        return Ok(());
    };
    let plain = url.clone().with_tls(false);
    let serves_tls = |listener: &HttpUrl| listener.is_https() && listener.port() == url.port();
    let advertises_plain = running.listen.advertise_peer == [AdvertisedUrl::Fixed(plain)];
    if !url.is_https() || !advertises_plain || !running.listen.peer.iter().any(serves_tls) {
        return Ok(());
    }

    let mut client = MembershipClient::connect(endpoint)?;
    let own = client.list()?.member_id;
    client.update(own, vec![url.to_string()])
}

/// Explains that in a cluster that is out of space only the leader's host may work, and only to reclaim space.
pub(crate) fn no_space_message(view: &ClusterView) -> String {
    format!(
        "the cluster is out of space (NOSPACE) and cannot grant a lock, so space must be reclaimed first; {}",
        no_space_advice(view)
    )
}

/// The steps that the command would take.
#[derive(Serialize, JsonSchema)]
pub(crate) struct TurnPlan {
    steps: Vec<String>,
    /// What prevents the steps now; empty if they could run.
    against: Vec<String>,
}

/// Shows the steps of a turn, including `work`, and what prevents them now.
pub(crate) fn show_plan(view: &ClusterView, phase: &str, no_backup: bool, work: &[&str], output: &Output) -> Exit {
    let member = view.local_id;
    let blockers = find_blockers(view, GateStep::TakeOffline { member });
    let mut steps = vec!["take the cluster's lock"];
    if !no_backup {
        steps.push("make a backup");
    }
    if view.is_local_leader() && view.members.len() > 1 {
        steps.push("hand leadership over to the most up-to-date member");
    }
    steps.extend(work);
    steps.push("wait until all members are healthy");
    show_steps_and_blockers(phase, &steps, &blockers, output)
}

/// Prints a plan and what prevents it now; returns the exit code of `--plan`.
pub(crate) fn show_steps_and_blockers(phase: &str, steps: &[&str], blockers: &[String], output: &Output) -> Exit {
    for step in steps {
        output.log(StepStatus::Pending, phase, step, json!({}));
    }
    for why in blockers {
        let text = format!("not now: {why}");
        output.log(StepStatus::Warning, phase, &text, json!({}));
    }
    output.result(TurnPlan {
        steps: steps.iter().map(ToString::to_string).collect(),
        against: blockers.to_vec(),
    });
    if blockers.is_empty() {
        Exit::Done
    } else {
        Exit::Deferred
    }
}
