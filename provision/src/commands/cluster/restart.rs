//! `provision restart`: restarts this host's member when it is its turn.
//!
//! A host cannot restart the member of another host, so every host runs this command, in parallel if that is easiest.
//! The cluster's lock lets one host work at a time, and the gate holds all of them back while a member is unhealthy.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::clock;
use crate::commands::shared::arguments::GlobalArguments;
use crate::commands::shared::maintenance_lock::wait_for_maintenance_lock;
use crate::commands::shared::prepare::{WhenMissing, configuration, lock_host};
use crate::commands::{CommandError, backup};
use crate::exit_code::Exit;
use crate::member::MemberAddress;
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::rolling::{
    self, AcquireResult, ClusterLock, ClusterView, GateStep, LiveCluster, RollingError,
    find_blockers, no_space_advice,
};
use crate::spec::{Spec, TimeSpan};

const PHASE: &str = "restart";
/// How often to check again while waiting for the turn.
const TURN_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A member with a large log needs minutes to start.
const SERVE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct RestartArguments {
    /// Wait for this host's turn; run the command on every host, in parallel if you like
    #[arg(long)]
    rolling: bool,
    /// With --rolling: how long to wait
    #[arg(long, value_name = "TIME", default_value = "1h")]
    wait: TimeSpan,
    /// Print the plan and what prevents it now, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Skip the backup
    #[arg(long)]
    no_backup: bool,
    /// Directory of the lock
    #[arg(long, value_name = "DIR", default_value = paths::MAINTENANCE_DIR, hide = true)]
    state_dir: PathBuf,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RestartArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if global.root.is_some() {
        let message = "restart works on this host only and does not accept --root".to_owned();
        return Err(CommandError::Usage(message));
    }
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let endpoint = MemberAddress::local(&spec);
    if arguments.plan {
        let view = rolling::inspect_cluster(&spec, &endpoint)?;
        let steps = ["restart holdfast.service"];
        return Ok(show_plan(&view, PHASE, arguments.no_backup, &steps, output));
    }
    let limit = if arguments.rolling {
        arguments.wait.as_duration()
    } else {
        Duration::ZERO
    };
    let lock = wait_for_turn(&spec, &endpoint, limit, PHASE, output)?;
    if !arguments.no_backup {
        backup::before_change(global, &endpoint, paths::SERVER_BINARY.as_ref(), output)?;
    }
    // Not earlier: waiting for the turn may take an hour, and must not block other commands on this host.
    let _host = lock_host(global)?;
    let timeout = spec.backup.timeout.as_duration();
    let _maintenance = wait_for_maintenance_lock(&arguments.state_dir, timeout, output)?;
    let mut fleet = LiveCluster {
        spec: &spec,
        endpoint: &endpoint,
        new_endpoint: None,
        lock: &lock,
        output,
        work: &mut rolling::ServiceRestart {
            endpoint: &endpoint,
            timeout: SERVE_TIMEOUT,
        },
    };
    let restarted = rolling::restart(&mut fleet, spec.defrag.settle.as_duration())?;
    let text = match &restarted.new_leader {
        Some(name) => format!("leadership moved to {name}; restarted, and all members are healthy"),
        None => "restarted, and all members are healthy".to_owned(),
    };
    output.log(StepStatus::Changed, PHASE, &text, json!({}));
    output.result(json!({ "restarted": true, "leadership_to": restarted.new_leader }));
    Ok(Exit::Done)
}

/// Waits for the cluster's lock until this host's member can be stopped for `operation`.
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
            // An election, or this member's own restart: try again.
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
    let view = rolling::inspect_cluster(spec, endpoint)?;
    let member = view.local_id;
    let blockers = find_blockers(&view, GateStep::TakeOffline { member });
    if !blockers.is_empty() {
        return Ok(Err(blockers));
    }
    Ok(match rolling::acquire_lock(&view, endpoint, operation)? {
        // Out of space, the leader counts as the lock's holder, so leadership must not move.
        AcquireResult::Acquired(ClusterLock::Leader) | AcquireResult::NotLeader => {
            Err(vec![no_space_message(&view)])
        }
        AcquireResult::Acquired(lock) => Ok(lock),
        AcquireResult::HeldBy(holder) => Err(vec![holder.to_string()]),
    })
}

/// Explains that in a cluster that is out of space only the leader's host may work, and only to reclaim space.
pub(crate) fn no_space_message(view: &ClusterView) -> String {
    format!(
        "the cluster is out of space (NOSPACE) and cannot grant a lock, so space must be reclaimed first; {}",
        no_space_advice(view)
    )
}

/// Shows the steps of a turn, including `work`, and what prevents them now.
pub(crate) fn show_plan(
    view: &ClusterView,
    phase: &str,
    no_backup: bool,
    work: &[&str],
    output: &Output,
) -> Exit {
    let member = view.local_id;
    let blockers = find_blockers(view, GateStep::TakeOffline { member });
    let leads = view.leader().is_some_and(|it| it.listed.id == member);
    let mut steps = vec!["take the cluster's lock"];
    if !no_backup {
        steps.push("make a backup");
    }
    if leads && view.members.len() > 1 {
        steps.push("hand leadership over to the most up-to-date member");
    }
    steps.extend(work);
    steps.push("wait until all members are healthy");
    for step in &steps {
        output.log(StepStatus::Pending, phase, step, json!({}));
    }
    for why in &blockers {
        output.log(
            StepStatus::Warning,
            phase,
            &format!("not now: {why}"),
            json!({}),
        );
    }
    output.result(json!({ "steps": steps, "against": blockers }));
    if blockers.is_empty() {
        Exit::Done
    } else {
        Exit::Deferred
    }
}
