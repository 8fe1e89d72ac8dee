//! `provision restart`: restarts this host's member when it is its turn.
//!
//! A host cannot restart the member of another host, so every host runs this command, in parallel if that is easiest.
//! The cluster's lock lets one host work at a time, and the gate holds all of them back while a member is unhealthy.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::maintenance_lock::await_maintenance;
use super::prepare::{WhenMissing, configuration, lock_host};
use super::{CommandError, backup};
use crate::clock;
use crate::commands::arguments::Global;
use crate::exit_code::Exit;
use crate::member::Address;
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::rolling::{
    self, Lock, RealFleet, RollingError, Step, Taken, View, gate, way_out_of_no_space,
};
use crate::spec::{Spec, TimeSpan};

const PHASE: &str = "restart";
/// How often to check again while waiting for the turn.
const TURN_LOOK_EVERY: Duration = Duration::from_secs(2);
/// A member with a large log needs minutes to start.
const SERVE_LIMIT: Duration = Duration::from_secs(600);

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
    global: &Global,
    arguments: &RestartArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if global.root.is_some() {
        let message = "restart works on this host only and does not accept --root".to_owned();
        return Err(CommandError::Usage(message));
    }
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let door = Address::local(&spec);
    if arguments.plan {
        let view = rolling::look(&spec, &door)?;
        let steps = ["restart holdfast.service"];
        return Ok(show_plan(&view, PHASE, arguments.no_backup, &steps, output));
    }
    let limit = match arguments.rolling {
        true => arguments.wait.as_duration(),
        false => Duration::ZERO,
    };
    let lock = turn(&spec, &door, limit, PHASE, output)?;
    if !arguments.no_backup {
        backup::first(global, &door, paths::SERVER_BINARY.as_ref(), output)?;
    }
    // Not earlier: waiting for the turn may take an hour, and must not block other commands on this host.
    let _host = lock_host(global)?;
    let patience = spec.backup.timeout.as_duration();
    let _maintenance = await_maintenance(&arguments.state_dir, patience, output)?;
    let mut fleet = RealFleet {
        spec: &spec,
        door: &door,
        new_door: None,
        lock: &lock,
        output,
        work: &mut rolling::Restart {
            door: &door,
            limit: SERVE_LIMIT,
        },
    };
    let restarted = rolling::restart(&mut fleet, spec.defrag.settle.as_duration())?;
    let text = match &restarted.leadership_to {
        Some(name) => format!("leadership moved to {name}; restarted, and all members are healthy"),
        None => "restarted, and all members are healthy".to_owned(),
    };
    output.log(StepStatus::Changed, PHASE, &text, json!({}));
    output.result(json!({ "restarted": true, "leadership_to": restarted.leadership_to }));
    Ok(Exit::Done)
}

/// Waits for the cluster's lock until this host's member can be stopped for `operation`.
pub(super) fn turn(
    spec: &Spec,
    door: &Address,
    limit: Duration,
    operation: &str,
    output: &Output,
) -> Result<Lock, CommandError> {
    let deadline = clock::now() + limit;
    let mut told = String::new();
    loop {
        let against = match attempt(spec, door, operation) {
            Ok(Ok(lock)) => return Ok(lock),
            Ok(Err(against)) if clock::now() >= deadline => {
                return Err(RollingError::NotNow(against).into());
            }
            Ok(Err(against)) => against.join("; "),
            Err(error) if clock::now() >= deadline => return Err(error.into()),
            // An election, or this member's own restart: try again.
            Err(error) => error.to_string(),
        };
        if against != told {
            output.progress(&format!("Waiting for this host's turn: {against}"));
            told = against;
        }
        std::thread::sleep(TURN_LOOK_EVERY);
    }
}

/// Takes the lock, or returns the reasons why this host's member cannot be stopped now.
fn attempt(
    spec: &Spec,
    door: &Address,
    operation: &str,
) -> Result<Result<Lock, Vec<String>>, RollingError> {
    let view = rolling::look(spec, door)?;
    let member = view.asked;
    let against = gate(&view, Step::TakeAway { member });
    if !against.is_empty() {
        return Ok(Err(against));
    }
    Ok(match rolling::take(&view, door, operation)? {
        // Out of space, the leader counts as the lock's holder, so leadership must not move.
        Taken::Acquired(Lock::Leader) | Taken::NotLeading => Err(vec![without_space(&view)]),
        Taken::Acquired(lock) => Ok(lock),
        Taken::HeldBy(holder) => Err(vec![holder.to_string()]),
    })
}

/// Explains that in a cluster that is out of space only the leader's host may work, and only to reclaim space.
pub(super) fn without_space(view: &View) -> String {
    format!(
        "the cluster is out of space (NOSPACE) and cannot grant a lock, so space must be reclaimed first; {}",
        way_out_of_no_space(view)
    )
}

/// Shows the steps of a turn, including `work`, and what prevents them now.
pub(super) fn show_plan(
    view: &View,
    phase: &str,
    no_backup: bool,
    work: &[&str],
    output: &Output,
) -> Exit {
    let member = view.asked;
    let against = gate(view, Step::TakeAway { member });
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
    for why in &against {
        output.log(
            StepStatus::Warning,
            phase,
            &format!("not now: {why}"),
            json!({}),
        );
    }
    output.result(json!({ "steps": steps, "against": against }));
    match against.is_empty() {
        true => Exit::Done,
        false => Exit::Deferred,
    }
}
