//! Applies a configuration that restarts this host's member, waiting for this host's turn. Restarting the members on
//! all hosts at once would take the cluster down.

use std::time::Duration;

use provision_base::hint::ShellCommand;

use crate::checks;
use crate::client::{ClusterLock, MemberAddress, MemberClient};
use crate::cluster::rolling::{self, LiveCluster, LocalOperation, RollingError, turn};
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{CheckId, Cluster, HttpUrl};
use crate::host::arguments::GlobalArguments;
use crate::host::maintenance::lock::lock_maintenance_or_fail;
use crate::host::prepare::{PreparedTarget, WhenMissing, lock_host, prepare};
use crate::host::{Entry, check_data_disk, lock};
use crate::output::Output;
use crate::paths::{self, SERVER_UNIT};
use crate::setup::plan::{Goal, Plan};
use crate::setup::planning;

/// The operation name that is recorded in the cluster's lock.
const OPERATION: &str = "apply";

/// What `plan`, `apply` or `bootstrap` is asked for. A preview and a run get their plans from the same request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlanRequest {
    pub(crate) goal: Goal,
    pub(crate) when_missing: WhenMissing,
    pub(crate) overwrite_drift: bool,
}

impl PlanRequest {
    /// The command that executes this request's plan.
    pub(crate) fn command(self, global: &GlobalArguments) -> ShellCommand {
        let command = match self.goal {
            Goal::Configured => shell_command!["provision", "apply"],
            Goal::Serving | Goal::Bootstrapped => shell_command!["provision", "bootstrap"],
        };
        command
            .args(global.flags())
            .args(self.overwrite_drift.then_some("--overwrite-drift"))
    }

    pub(crate) fn plan(self, global: &GlobalArguments) -> Result<(PreparedTarget, Plan), CommandError> {
        let prepared = prepare(global, self.when_missing)?;
        let plan = planning::make_complete(&prepared, self.goal, self.overwrite_drift)?;
        Ok((prepared, plan))
    }
}

/// A plan that may be applied now.
pub(crate) struct ReadyPlan {
    pub(crate) prepared: PreparedTarget,
    pub(crate) plan: Plan,
    request: PlanRequest,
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
    request: PlanRequest,
    output: &Output,
) -> Result<ReadyPlan, CommandError> {
    let mut turn = None;
    loop {
        let host = lock_host(global)?;
        let (prepared, plan) = request.plan(global)?;
        let endpoint = match policy {
            RestartPolicy::InTurn(limit) if turn.is_none() => member_to_restart(&prepared, &plan).map(|it| (it, limit)),
            _ => None,
        };
        let Some((endpoint, limit)) = endpoint else {
            return Ok(ReadyPlan {
                prepared,
                plan,
                request,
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
    let stops_server = plan.restarts_server() || plan.moves_data();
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

fn move_data_and_execute(prepared: &mut PreparedTarget, plan: &Plan, output: &Output) -> Result<(), CommandError> {
    if plan.moves_data() {
        planning::execute_disk_steps(&prepared.configuration.spec, &plan.disk, output)?;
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
    /// Executes the steps that format and mount the data disk. The rest is planned again, because the disk may bring data.
    /// A move of the data stops the server, so [`ReadyPlan::execute`] does that.
    pub(crate) fn mount_disk(&mut self, output: &Output) -> Result<(), CommandError> {
        let spec = &self.prepared.configuration.spec;
        if self.prepared.facts.is_live() {
            check_data_disk(spec)?;
        }
        if self.plan.disk.is_empty() || self.plan.moves_data() {
            return Ok(());
        }
        planning::execute_disk_steps(spec, &self.plan.disk, output)?;
        self.plan_again(output)
    }

    /// Plans the steps after those on the disk again, for a host that this run has changed.
    pub(crate) fn plan_again(&mut self, output: &Output) -> Result<(), CommandError> {
        self.prepared.refresh()?;
        self.plan = Plan {
            disk: std::mem::take(&mut self.plan.disk),
            ..planning::make_complete(&self.prepared, self.request.goal, self.request.overwrite_drift)?
        };
        planning::refuse_conflicts(&self.plan, output)
    }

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

/// Refuses the plan if another process uses one of the server's ports. The running server would otherwise be stopped,
/// and the restarted server could not listen.
pub(crate) fn refuse_taken_port(ready: &ReadyPlan) -> Result<(), CommandError> {
    let spec = &ready.prepared.configuration.spec;
    let mut skipped_ids = spec.skipped_checks.iter().map(|skipped| skipped.id);
    let matters = ready.plan.restarts_server() && !skipped_ids.any(|id| id == CheckId::NetPorts);
    match checks::taken_port(spec).filter(|_| matters) {
        Some(taken) => Err(CommandError::usage(format!(
            "{taken}, so the server could not start again; nothing was changed"
        ))
        .hint(Hint::text(
            "choose another port in [listen], or stop the process that uses this one",
        ))),
        None => Ok(()),
    }
}
