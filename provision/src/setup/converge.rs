//! The one order in which a host is changed: observe, plan, confirm, execute.

use super::execute::turn::{self, Turn};
use super::plan::{self, Goal, MemberFacts, Plan};
use super::{Request, RestartPolicy, confirm, execute, founding, observe};
use crate::checks::preflight;
use crate::client::MemberStatus;
use crate::command::{CommandError, guard};
use crate::exit_code::Exit;
use crate::host::arguments::{ConfigVersion, GlobalArguments};
use crate::host::prepare::{PreparedTarget, lock_host};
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
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Outcome::Shown(exit) => *exit,
            Outcome::Done(_) => Exit::Done,
        }
    }
}

/// Three steps change what the plan depends on, and so end a round: the wait for this host's turn, the mount of the data
/// disk, and the wait for the other first members. Each happens at most once.
pub(crate) fn converge(global: &GlobalArguments, request: &Request, output: &Output) -> Result<Outcome, CommandError> {
    let request = &mut request.clone();
    let mut lock = (!request.is_plan).then(|| lock_host(global)).transpose()?;
    let mut prepared = observe::target(global, request)?;
    confirm::show_configuration(&prepared, request, output);

    let (mut turn, mut mounted, mut is_cleared_to_start) = (None, None, !request.starts_member());
    loop {
        // 1. Observe, and 2. plan.
        confirm::losses::refuse_lost_file(&prepared)?;
        let member = observe::member(&prepared)?;
        let mut plan = plan_all(&prepared, &member, request);

        // 3. Confirm.
        if !is_cleared_to_start && plan.conflicts.is_empty() {
            confirm::refuse_empty_start(&prepared, request, output)?;
        }
        confirm::refuse_change(&prepared, &member, &plan, request)?;
        if plan.conflicts.is_empty() && turn.is_none() && mounted.is_none() {
            confirm::requirements::refuse_unmet(&prepared, &plan)?;
        }
        if request.is_plan || !plan.conflicts.is_empty() {
            return confirm::preview(&prepared, &plan, request, global, output).map(Outcome::Shown);
        }
        let name = prepared.configuration.spec.token.as_str();
        guard::require_consent(&plan.losses, &mut request.consents, name, output)?;

        // 4. Execute. The wait for a turn must not block the other commands on this host.
        if request.restart == RestartPolicy::InTurn
            && turn.is_none()
            && let Some(member) = turn::member_to_restart(&prepared, &plan)
        {
            drop(lock.take());
            turn = Some(Turn::wait(&prepared.configuration.spec, member, request.wait, output)?);
            lock = Some(lock_host(global)?);
            prepared = observe::target(global, request)?;
            continue;
        }

        // The disk may bring a store, and the checks measure it.
        if mounted.is_none() && execute::mount_disk(&prepared, &plan, output)? {
            mounted = Some(plan.disk);
            prepared.refresh()?;
            continue;
        }

        if !std::mem::replace(&mut is_cleared_to_start, true) {
            let is_first_member = founding::must_bootstrap(&prepared)?;
            if confirm::needs_check(&prepared, &plan, request)
                && !preflight::passes(&prepared.configuration.spec, output)?
            {
                return Ok(Outcome::Shown(Exit::CheckFailed));
            }
            if plan.changes_host() && (is_first_member || request.recreate.is_some()) {
                founding::begin(&mut prepared, request, output)?;
                continue;
            }
        }

        plan.disk = mounted.unwrap_or(plan.disk);
        return execute::all(prepared, plan, turn.as_ref(), request, output).map(|done| Outcome::Done(Box::new(done)));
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
    if request.restart == RestartPolicy::Never {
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

/// Plans and executes the files and units, as one step of an operation that holds the host's lock, such as a join.
pub(crate) fn apply_files(prepared: &mut PreparedTarget, goal: Goal, output: &Output) -> Result<(), CommandError> {
    let mut plan = plan_files(prepared, goal, false);
    if prepared.configuration.version == ConfigVersion::Applied {
        plan.keep_manual_edits();
    }
    confirm::refuse_conflicts(&plan, output)?;
    Ok(execute::files(prepared, &plan, output)?)
}
