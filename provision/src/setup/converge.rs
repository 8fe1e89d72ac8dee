//! The one order in which a host is changed: observe, plan, confirm, execute.

use super::execute::turn::{self, Turn};
use super::plan::{self, Goal, MemberFacts, Plan, Step};
use super::{Activation, Request, confirm, execute, founding, observe};
use crate::backup::LocalBackups;
use crate::backup::making::first_backup;
use crate::checks::preflight;
use crate::client::MemberStatus;
use crate::command::{CommandError, guard};
use crate::exit_code::Exit;
use crate::host::files::lock::FileLock;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{PreparedTarget, lock_host};
use crate::output::Output;
use crate::pki;

pub(crate) enum Outcome {
    /// The plan, its conflicts or a failed check were shown.
    Shown(Exit),
    Done(Box<Converged>),
}

pub(crate) struct Converged {
    pub(crate) prepared: PreparedTarget,
    /// The steps that were executed.
    pub(crate) plan: Plan,
    /// `None` unless the member has a leader.
    pub(crate) status: Option<MemberStatus>,
    /// Whether no step was left out for lack of a leader, or has failed without harm to the member.
    pub(crate) is_complete: bool,
}

impl Outcome {
    /// Makes the first backup if the run has created the store, or has completed an interrupted run that did.
    pub(crate) fn back_up_new_store(&self, output: &Output) {
        let Outcome::Done(done) = self else { return };
        let (spec, plan) = (&done.prepared.configuration.spec, &done.plan);
        let is_new = plan.steps.iter().any(|step| matches!(step, Step::RequestStore { .. }));
        if is_new || (!plan.is_empty() && matches!(LocalBackups::configured(spec).newest_store(), Ok(None))) {
            first_backup::make(spec, output);
        }
    }

    pub(crate) fn exit(&self) -> Exit {
        match self {
            Outcome::Shown(exit) => *exit,
            Outcome::Done(_) => Exit::Done,
        }
    }
}

/// Why a run ends before it has executed its plan.
enum Stop {
    Shown(Exit),
    Failed(CommandError),
}

impl From<CommandError> for Stop {
    fn from(error: CommandError) -> Stop {
        Stop::Failed(error)
    }
}

pub(crate) fn converge(global: &GlobalArguments, request: &Request, output: &Output) -> Result<Outcome, CommandError> {
    match run(global, request, output) {
        Ok(converged) => Ok(Outcome::Done(Box::new(converged))),
        Err(Stop::Shown(exit)) => Ok(Outcome::Shown(exit)),
        Err(Stop::Failed(error)) => Err(error),
    }
}

/// Three steps change what the plan depends on, so a new plan follows each of them.
fn run(global: &GlobalArguments, request: &Request, output: &Output) -> Result<Converged, Stop> {
    let mut run = Run::begin(global, request, output)?;
    let mut plan = run.confirmed_plan()?;

    // The files may be edited while the host waits.
    let turn = run.wait_for_turn(&plan)?;
    if turn.is_some() {
        plan = run.confirmed_plan()?;
    }

    // The disk may bring a store, and the checks measure it.
    let mut mounted = None;
    if run.mount_disk(&plan)? {
        mounted = Some(plan.disk);
        plan = run.confirmed_plan()?;
    }

    // A new store needs the list of the first members, and their certificates.
    if run.prepare_start(&plan)? {
        plan = run.confirmed_plan()?;
    }

    plan.disk = mounted.unwrap_or(plan.disk);
    Ok(execute::all(run.prepared, plan, turn.as_ref(), &run.request, output)?)
}

struct Run<'a> {
    global: &'a GlobalArguments,
    /// With the consents that the operator has typed.
    request: Request,
    output: &'a Output,
    /// `None` if the plan is only shown.
    lock: Option<FileLock>,
    prepared: PreparedTarget,
    is_first_plan: bool,
    /// Whether the member may start: no store is lost, and the host has passed its checks.
    is_cleared_to_start: bool,
}

impl<'a> Run<'a> {
    fn begin(global: &'a GlobalArguments, request: &Request, output: &'a Output) -> Result<Run<'a>, CommandError> {
        let lock = (!request.is_plan).then(|| lock_host(global)).transpose()?;
        let prepared = observe::target(global, request)?;
        confirm::show_configuration(&prepared, request, output);
        Ok(Run {
            global,
            request: request.clone(),
            output,
            lock,
            prepared,
            is_first_plan: true,
            is_cleared_to_start: !request.starts_member(),
        })
    }

    /// Observes, plans and confirms. Returns a plan only if it is to be executed.
    fn confirmed_plan(&mut self) -> Result<Plan, Stop> {
        let (prepared, request, output) = (&self.prepared, &mut self.request, self.output);
        confirm::losses::refuse_lost_file(prepared)?;
        confirm::exposure::refuse_unchosen(self.global, prepared)?;
        let member = observe::member(prepared)?;
        let plan = plan_all(prepared, &member, request);

        let has_conflicts = !plan.conflicts.is_empty();
        if !self.is_cleared_to_start && !has_conflicts {
            confirm::refuse_empty_start(prepared, request, output)?;
        }
        confirm::refuse_change(prepared, &member, &plan, request)?;
        if std::mem::take(&mut self.is_first_plan) && !has_conflicts {
            confirm::requirements::refuse_unmet(prepared, &plan)?;
        }
        if request.is_plan || has_conflicts {
            return Err(Stop::Shown(confirm::preview(
                prepared,
                &plan,
                request,
                self.global,
                output,
            )?));
        }

        let name = prepared.configuration.spec.token.as_str();
        guard::require_consent(&plan.losses, &mut request.consents, name, output)?;
        Ok(plan)
    }

    /// Returns `None` at once, unless the plan restarts a member of a cluster.
    fn wait_for_turn(&mut self, plan: &Plan) -> Result<Option<Turn>, CommandError> {
        if self.request.activation != Activation::RestartInTurn {
            return Ok(None);
        }
        let Some(member) = turn::member_to_restart(&self.prepared, plan) else {
            return Ok(None);
        };

        // The wait must not block the other commands on this host.
        self.lock = None;
        let turn = Turn::wait(
            &self.prepared.configuration.spec,
            member,
            self.request.wait,
            self.output,
        )?;
        self.lock = Some(lock_host(self.global)?);
        self.prepared = observe::target(self.global, &self.request)?;
        Ok(Some(turn))
    }

    /// Returns whether the data disk had to be mounted.
    fn mount_disk(&mut self, plan: &Plan) -> Result<bool, CommandError> {
        let has_mounted = execute::mount_disk(&self.prepared, plan, self.output)?;
        if has_mounted {
            self.prepared.refresh()?;
        }
        Ok(has_mounted)
    }

    /// Checks the host before its member starts. Returns whether it has then begun to found a cluster.
    fn prepare_start(&mut self, plan: &Plan) -> Result<bool, Stop> {
        if std::mem::replace(&mut self.is_cleared_to_start, true) {
            return Ok(false);
        }
        let is_first_member = founding::must_bootstrap(&self.prepared)?;
        if confirm::needs_check(&self.prepared, plan, &self.request)
            && !preflight::passes(&self.prepared.configuration.spec, self.output)?
        {
            return Err(Stop::Shown(Exit::CheckFailed));
        }

        let founds_cluster = plan.changes_host() && (is_first_member || self.request.recreate.is_some());
        if founds_cluster {
            founding::begin(&mut self.prepared, &self.request, self.output)?;
        }
        Ok(founds_cluster)
    }
}

/// The plan for the files, the units and the data disk.
pub(crate) fn plan_files(prepared: &PreparedTarget, goal: Goal, overwrite_drift: bool) -> Plan {
    plan::plan(
        &prepared.desired,
        &prepared.facts,
        &observe::host(prepared, goal, overwrite_drift),
    )
}

/// Also has the steps that need a serving member.
pub(crate) fn plan_all(prepared: &PreparedTarget, member: &MemberFacts, request: &Request) -> Plan {
    let mut plan = plan_files(prepared, request.goal, request.overwrite_drift);
    if request.is_reload() {
        plan.keep_unit_states(prepared.facts.state.enabled_units.as_deref().unwrap_or_default());
    }
    if prepared.configuration.version == ConfigVersion::Applied {
        plan.keep_manual_edits();
    }

    plan.losses = confirm::losses::of_settings(prepared);
    if prepared.facts.is_live() {
        plan.losses.extend(pki::replacement_of_ca(
            &prepared.configuration.spec,
            crate::backup::recorded_ca,
        ));
    }
    plan.losses.extend_from_slice(&member.clients.losses);
    plan.final_steps = plan::final_steps(&prepared.configuration.spec, &prepared.facts, member, &plan, request);
    plan
}

/// Plans and executes the files and units, as one step of a join, a recovery or a bake.
///
/// These cannot use [`converge`]. They already hold the host's lock, have had their own plan confirmed, and decide
/// themselves whether the member may start without data.
pub(crate) fn apply_files(prepared: &mut PreparedTarget, goal: Goal, output: &Output) -> Result<(), CommandError> {
    let plan = plan_files(prepared, goal, false);
    execute_files(prepared, plan, output)
}

/// Like [`apply_files`], for a recovery that does not know yet which CA belongs to its data.
pub(crate) fn apply_files_without_certificates(
    prepared: &mut PreparedTarget,
    output: &Output,
) -> Result<(), CommandError> {
    let mut plan = plan_files(prepared, Goal::Configured, false);
    plan.steps.retain(|step| !matches!(step, Step::MakeCertificates(_)));
    execute_files(prepared, plan, output)
}

fn execute_files(prepared: &mut PreparedTarget, mut plan: Plan, output: &Output) -> Result<(), CommandError> {
    if prepared.configuration.version == ConfigVersion::Applied {
        plan.keep_manual_edits();
    }
    confirm::refuse_conflicts(&plan, output)?;
    Ok(execute::files(prepared, &plan, output)?)
}
