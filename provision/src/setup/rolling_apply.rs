//! Applies a configuration that restarts this host's member, waiting for this host's turn. Restarting the members on
//! all hosts at once would take the cluster down.

use std::time::Duration;

use serde_json::json;

use crate::client::{ClusterLock, MemberAddress, MemberClient};
use crate::cluster::rolling::{self, LiveCluster, LocalOperation, RollingError, turn};
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{Cluster, HttpUrl, Spec};
use crate::host::arguments::GlobalArguments;
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::prepare::{PreparedTarget, lock_host};
use crate::host::{Entry, HostError, attach_data_disk, data_move, lock};
use crate::output::{Output, StepStatus};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::plan::Plan;
use crate::setup::planning;

/// The operation name that is recorded in the cluster's lock.
const OPERATION: &str = "apply";

/// A plan that may be applied now.
pub(crate) struct ReadyPlan {
    pub(crate) prepared: PreparedTarget,
    pub(crate) plan: Plan,
    /// The cluster's lock, which is held while the member is restarted, and the address of the member.
    turn: Option<(MemberAddress, ClusterLock)>,
    _host: lock::FileLock,
}

/// When the member may be restarted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RestartPolicy {
    /// Restart at once, without waiting for the other members.
    Now,
    /// Restart at this host's turn, which must come within the given time.
    InTurn(Duration),
}

/// Makes a plan. If the plan restarts a member of a multi-member cluster, first waits for this host's turn.
///
/// # Errors
/// When the plan cannot be made, or the turn does not come.
pub(crate) fn prepare_plan(
    global: &GlobalArguments,
    policy: RestartPolicy,
    make: &dyn Fn() -> Result<(PreparedTarget, Plan), CommandError>,
    output: &Output,
) -> Result<ReadyPlan, CommandError> {
    let mut turn = None;
    loop {
        let host = lock_host(global)?;
        let (prepared, plan) = make()?;
        let endpoint = match policy {
            RestartPolicy::InTurn(limit) if turn.is_none() => member_to_restart(&prepared, &plan).map(|it| (it, limit)),
            _ => None,
        };
        let Some((endpoint, limit)) = endpoint else {
            return Ok(ReadyPlan {
                prepared,
                plan,
                turn,
                _host: host,
            });
        };
        // Release the host's lock, so that waiting does not block other commands on this host. The plan is made again
        // after the wait.
        drop(host);
        let spec = &prepared.configuration.spec;
        let taken = turn::wait_for_turn(spec, &endpoint, limit, OPERATION, output).map_err(suggest_now_flag)?;
        turn = Some((endpoint, taken));
    }
}

/// The address of the member that the plan would restart, if other members depend on it.
fn member_to_restart(prepared: &PreparedTarget, plan: &Plan) -> Option<MemberAddress> {
    // A member that never served, or that fails to start, is already down, so its restart need not wait for a turn.
    let spec = &prepared.configuration.spec;
    let stops_server = plan.restarts_server() || data_move::pending(spec).is_some();
    if !plan.conflicts.is_empty() || !stops_server || !prepared.facts.unit(SERVER_UNIT).ready {
        return None;
    }
    let alone = spec.cluster == Cluster::Single && prepared.facts.state.cluster.is_none();
    let endpoint = running_endpoint(prepared);
    let members = MemberClient::connect(&endpoint).and_then(|mut own| own.members());
    let others = members.map_or(!alone, |members| members.len() > 1);
    others.then_some(endpoint)
}

/// The client address of the running server, which may differ from the address in the new configuration.
fn running_endpoint(prepared: &PreparedTarget) -> MemberAddress {
    let spec = &prepared.configuration.spec;
    let listens = |content: &[u8]| {
        let text = String::from_utf8_lossy(content);
        let list = text
            .lines()
            .find_map(|line| line.strip_prefix("ETCD_LISTEN_CLIENT_URLS="))?;
        let first = list.trim_matches('"').split(',').next()?;
        first.parse::<HttpUrl>().ok()
    };
    match prepared.facts.entries.get(paths::ENVIRONMENT_FILE) {
        Some(Entry::File { content, .. }) => match listens(content) {
            Some(url) if url != spec.listen.client[0] => MemberAddress::new(spec, url.for_local_connect()),
            _ => MemberAddress::local(spec),
        },
        _ => MemberAddress::local(spec),
    }
}

fn suggest_now_flag(error: CommandError) -> CommandError {
    if error.kind() != ErrorKind::Deferred {
        return error;
    }
    error.hint(Hint::run(
        "nothing was changed; to restart this member without waiting for the others",
        shell_command!["provision", "apply", "--now"],
    ))
}

/// Mounts the data disk, unless the data has to move there: that stops the server, so it waits for the host's turn.
pub(crate) fn attach_unless_moving(spec: &Spec) -> Result<(), CommandError> {
    if data_move::pending(spec).is_some() {
        return Ok(());
    }
    attach_data_disk(spec)
}

fn move_data_and_execute(prepared: &mut PreparedTarget, plan: &Plan, output: &Output) -> Result<(), CommandError> {
    let spec = &prepared.configuration.spec;
    if let Some(disk) = data_move::pending(spec).filter(|_| prepared.facts.is_live()) {
        output.progress(&format!("Moving the data to the disk {}", disk.label));
        let old = data_move::run(spec, disk)?;
        let kept = old
            .as_ref()
            .map(|old| format!("; the old copy is in {}", old.display()));
        let text = format!("moved the data to the disk {}{}", disk.label, kept.unwrap_or_default());
        output.log(
            StepStatus::Changed,
            "data",
            &text,
            json!({ "action": "move_data", "old_copy": old }),
        );
    }
    Ok(planning::execute_plan(prepared, plan, output)?)
}

/// The operation that applies the plan, while the other members keep serving without this host's member.
struct ApplyWork<'a> {
    prepared: &'a mut PreparedTarget,
    plan: &'a Plan,
    output: &'a Output,
    failed: Option<CommandError>,
}

impl LocalOperation for ApplyWork<'_> {
    fn execute(&mut self) -> Result<(), RollingError> {
        move_data_and_execute(self.prepared, self.plan, self.output).map_err(|error| {
            let why = vec![error.to_string()];
            self.failed = Some(error);
            RollingError::Deferred(why)
        })
    }
}

impl ReadyPlan {
    /// Applies the plan. In a cluster, leadership is handed over first, and all members are healthy afterwards.
    ///
    /// # Errors
    /// When a step fails, or another member is unhealthy.
    pub(crate) fn execute(&mut self, output: &Output) -> Result<(), CommandError> {
        let Some((endpoint, lock)) = &self.turn else {
            return move_data_and_execute(&mut self.prepared, &self.plan, output);
        };
        let _maintenance = lock_maintenance_or_fail(paths::MAINTENANCE_DIR.as_ref())?;
        let spec = self.prepared.configuration.spec.clone();
        let mut work = ApplyWork {
            prepared: &mut self.prepared,
            plan: &self.plan,
            output,
            failed: None,
        };
        let mut cluster = LiveCluster {
            spec: &spec,
            endpoint,
            new_endpoint: Some(&MemberAddress::local(&spec)),
            lock,
            output,
            work: &mut work,
        };
        let result = rolling::restart(&mut cluster, spec.rolling_pause.as_duration());
        if let Some(error) = work.failed {
            return Err(error);
        }
        if let Some(name) = result?.new_leader {
            output.progress(&format!("Leadership moved to {name} before the restart"));
        }
        Ok(())
    }
}
