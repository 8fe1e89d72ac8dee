//! Makes, prints and executes the plan for a prepared target.

use provision_base::hint::ShellCommand;
use provision_base::text::pluralize;
use serde_json::json;

use crate::client::{MemberAddress, peer_address};
use crate::clock;
use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::host::arguments::ConfigVersion;
use crate::host::prepare::PreparedTarget;
use crate::host::render::PENDING_UNIT;
use crate::host::{DiskStep, Host, ServerBinary, UnitAction, check_data_disk, disk_steps};
use crate::output::{Output, StepLine, StepStatus};
use crate::paths::{CLUSTER_FILE, SERVER_UNIT};
use crate::pki::{self, CertDir, MissingCertificates};
use crate::setup::execute::{ApplyError, ExecutedStep, execute};
use crate::setup::phase_summary::PhaseSummary;
use crate::setup::plan::{Conflict, ConflictFacts, FileDiff, Goal, Plan, PlanOptions, Step, plan};
use crate::setup::{
    final_steps, hidden_files, lowered_quota, overridden_edits, retention, sandbox, schedules, store, unit_overrides,
};

/// The maximum number of changed lines to show per file. The limit is needed because an upgrade may rewrite a whole
/// file of alert rules.
const CHANGED_LINES_MAX: usize = 40;
/// The phase of the steps on the data disk.
pub(crate) const DISK_PHASE: &str = "data";

/// Warns if the server still runs another binary than the installed one, and returns whether it does.
pub(crate) fn show_pending_upgrade(output: &Output) -> bool {
    let Some(installed) = ServerBinary::awaiting_upgrade() else {
        return false;
    };
    let text = format!(
        "the server does not run the installed version {} yet; run: provision upgrade --rolling",
        installed.version
    );
    let facts = json!({ "installed_version": installed.version });
    output.log(StepStatus::Warning, "upgrade", &text, facts);
    true
}

/// Prints what the operator should know about the configuration. A plan and its run print the same.
pub(crate) fn show_warnings(prepared: &PreparedTarget, output: &Output) {
    unit_overrides::warn(prepared, output);
    overridden_edits::warn(prepared, output);
    hidden_files::warn(prepared, output);
    if prepared.facts.is_live() {
        retention::warn(&prepared.configuration.spec, output);
    }
}

/// The plan of `bootstrap` or `apply`, with the steps that depend on the state of the running member.
pub(crate) fn make_complete(
    prepared: &PreparedTarget,
    goal: Goal,
    overwrite_drift: bool,
) -> Result<Plan, CommandError> {
    let mut plan = make(prepared, goal, overwrite_drift);
    keep_manual_edits(prepared, &mut plan);
    plan.final_steps = final_steps::find(prepared, &plan, goal)?;
    Ok(plan)
}

/// A run with the applied settings changes no setting, so files that were edited by hand stay, and do not block it. Only
/// the file with the members must be right.
fn keep_manual_edits(prepared: &PreparedTarget, plan: &mut Plan) {
    if prepared.configuration.version == ConfigVersion::Applied {
        plan.conflicts
            .retain(|conflict| !conflict.can_be_overwritten() || conflict.path == CLUSTER_FILE);
    }
}

/// Prints a plan that is not going to be executed; `next` is the command that would do so.
pub(crate) fn preview(prepared: &PreparedTarget, plan: &Plan, output: &Output, next: &ShellCommand) -> Exit {
    if prepared.facts.is_live()
        && let Err(error) = check_data_disk(&prepared.configuration.spec)
    {
        let text = format!("this would be refused now: {error}");
        output.log(StepStatus::Warning, DISK_PHASE, &text, json!({}));
    }
    show(plan, output, next)
}

/// Whether this host's server is running. Also true if the server is not meant to run.
pub(crate) fn is_server_running_if_enabled(prepared: &PreparedTarget) -> bool {
    let mut wanted = prepared
        .desired
        .units
        .iter()
        .filter(|unit| unit.name == SERVER_UNIT && unit.enabled);
    !prepared.facts.is_live()
        || wanted.next().is_none()
        || prepared.host.unit(SERVER_UNIT).is_ok_and(|unit| unit.active)
}

/// Says how to start the server, which `apply` does not do.
pub(crate) fn explain_stopped_server(prepared: &PreparedTarget, output: &Output) {
    match store::loss(prepared) {
        Some(loss) => output.line(&format!("The server is not running: {loss}")),
        None => output.line("The server is not running, and apply does not start it. To start it: provision bootstrap"),
    }
}

/// The plan for a prepared target.
pub(crate) fn make(prepared: &PreparedTarget, goal: Goal, overwrite_drift: bool) -> Plan {
    let client = MemberAddress::local(&prepared.configuration.spec);
    let mut plan = plan(
        &prepared.desired,
        &prepared.facts,
        &PlanOptions {
            goal,
            overwrite_drift,
            client,
            certificates: certificates(prepared),
            has_store: store::exists(prepared) || prepared.facts.unit(SERVER_UNIT).ready,
            has_had_store: store::has_existed(prepared),
        },
    );
    let (spec, target) = (&prepared.configuration.spec, &prepared.facts.target);
    plan.conflicts.extend(sandbox::conflicts(spec, target));
    plan.conflicts.extend(hidden_files::conflicts(spec, target));
    plan.conflicts.extend(schedules::conflicts(prepared));
    plan.conflicts.extend(lowered_quota::conflict(spec, &prepared.facts));
    if prepared.facts.is_live() {
        plan.disk = disk_steps(spec);
    }
    plan
}

/// The certificates that the host lacks. Applies only to a live host, because a directory tree has no certificates.
fn certificates(prepared: &PreparedTarget) -> Option<MissingCertificates> {
    if !prepared.facts.is_live() {
        return None;
    }
    let spec = &prepared.configuration.spec;
    let dir = CertDir::for_host(&spec.tls);
    pki::missing_certificates(spec, &dir, &pki::host_name(), clock::unix_seconds())
}

/// Prints a plan; `next` is the command that executes it.
pub(crate) fn show(plan: &Plan, output: &Output, next: &ShellCommand) -> Exit {
    for step in &plan.disk {
        output.log(StepStatus::Pending, DISK_PHASE, &step.to_string(), step.to_json());
    }
    for step in &plan.steps {
        let changes = match step {
            Step::WriteFile { file, .. } => plan.changes.get(&file.path),
            _ => None,
        };
        let mut facts = step.to_json();
        if let Some(changes) = changes {
            facts["changes"] = changes.to_json();
        }
        output.step(&StepLine {
            status: StepStatus::Pending,
            phase: step.phase().name(output.is_json()),
            detail: &step.to_string(),
            elapsed: None,
            facts,
        });
        show_changes(changes, output);
    }
    for step in &plan.final_steps {
        let (phase, action) = step.phase_and_action();
        output.log(
            StepStatus::Pending,
            phase,
            &step.to_string(),
            json!({ "action": action }),
        );
    }
    show_conflicts(plan, output);

    output.result(json!({
        "in_sync": plan.is_empty(),
        "steps": plan.step_count(),
        "conflicts": plan.conflicts.len(),
        "resumes": plan.resumes,
    }));
    if plan.is_empty() {
        output.line("In sync: nothing to do.");
        return Exit::Done;
    }
    if plan.resumes {
        output.line("An earlier run was interrupted; these steps complete it.");
    }
    let steps = pluralize(plan.step_count(), "step");
    match plan.conflicts.is_empty() {
        true => output.line(&format!("{steps} pending. Next: {next}")),
        false if plan.conflicts.iter().all(Conflict::can_be_overwritten) => output.line(&format!(
            "{steps} pending, {} conflicting files. Next: move the changes into the configuration, or: {next} --overwrite-drift",
            plan.conflicts.len()
        )),
        false => output.line(&format!(
            "{steps} pending, blocked by the conflicts above. Resolve them, then: {next}"
        )),
    }
    Exit::ChangesPending
}

/// Prints the lines of a file that would change.
fn show_changes(changes: Option<&FileDiff>, output: &Output) {
    let Some(changes) = changes else {
        return;
    };
    let mut lines = changes.lines();
    for (mark, line) in lines.by_ref().take(CHANGED_LINES_MAX) {
        let colour = if mark == '+' { "32" } else { "31" };
        output.line(&format!("         {}", output.paint(colour, &line)));
    }
    let more = lines.count();
    if more > 0 {
        output.line(&format!(
            "               and {more} more lines; all of them: provision plan --json"
        ));
    }
}

/// Prints the conflicts that block a plan.
pub(crate) fn show_conflicts(plan: &Plan, output: &Output) {
    for conflict in &plan.conflicts {
        let changes = plan.changes.get(&conflict.path);
        let mut facts = json!(ConflictFacts {
            path: conflict.path.clone(),
            can_be_overwritten: conflict.can_be_overwritten()
        });
        if let Some(changes) = changes {
            facts["changes"] = changes.to_json();
        }
        output.step(&StepLine {
            status: StepStatus::Warning,
            phase: ConflictFacts::PHASE,
            detail: &conflict.to_string(),
            elapsed: None,
            facts,
        });
        show_changes(changes, output);
    }
}

/// Makes a plan and executes it. If the plan has conflicts, prints them and fails.
pub(crate) fn apply(prepared: &mut PreparedTarget, goal: Goal, output: &Output) -> Result<(), CommandError> {
    let mut plan = make(prepared, goal, false);
    keep_manual_edits(prepared, &mut plan);
    refuse_conflicts(&plan, output)?;
    Ok(execute_plan(prepared, &plan, output)?)
}

/// Prints the conflicts of a plan, and fails if it has any.
pub(crate) fn refuse_conflicts(plan: &Plan, output: &Output) -> Result<(), CommandError> {
    if plan.conflicts.is_empty() {
        return Ok(());
    }
    show_conflicts(plan, output);
    let cause = "some files conflict with the configuration, see above; nothing was started";
    let hint = Hint::text("resolve the conflicts and run the command again: it resumes from here");
    Err(CommandError::new(ErrorKind::ChangesPending, cause).hint(hint))
}

/// Executes the steps on the data disk, and prints each.
pub(crate) fn execute_disk_steps(spec: &Spec, steps: &[DiskStep], output: &Output) -> Result<(), CommandError> {
    for step in steps {
        let (mut text, mut facts) = (step.to_string(), step.to_json());
        if let DiskStep::MoveData { disk, .. } = step {
            output.progress(&format!("Moving the data to the disk {}", disk.label));
            text = format!("moved the data to the disk {}", disk.label);
        }
        if let Some(old) = step.execute(spec)? {
            text += &format!("; the old copy is in {}", old.display());
            facts["old_copy"] = json!(old);
        }
        output.log(StepStatus::Changed, DISK_PHASE, &text, facts);
    }
    Ok(())
}

/// Executes the changes of files and units in a plan that has no conflicts, and prints each step.
pub(crate) fn execute_plan(prepared: &mut PreparedTarget, plan: &Plan, output: &Output) -> Result<(), ApplyError> {
    if plan.resumes && !plan.steps.is_empty() {
        output.progress("An earlier run was interrupted; resuming it.");
    }
    let spec = &prepared.configuration.spec;
    let others = spec
        .cluster
        .listed()
        .iter()
        .filter(|member| Some(member.name.as_str()) != spec.fixed_name())
        .map(|member| peer_address(spec, member.peer.clone()))
        .collect();
    prepared.host.enable_progress(output, others);
    let mut summary = PhaseSummary::new(&plan.steps);
    let mut report = |executed: &ExecutedStep<'_>| {
        if output.is_brief() && summary.record(executed, output) {
            return;
        }
        output.step(&StepLine {
            status: if executed.failed {
                StepStatus::Failed
            } else {
                StepStatus::Changed
            },
            phase: executed.step.phase().name(output.is_json()),
            detail: &executed.step.to_string(),
            elapsed: Some(executed.elapsed),
            facts: executed.step.to_json(),
        });
    };
    let result = execute(&mut prepared.host, &prepared.desired, plan, &mut report);
    if prepared.facts.is_live() {
        // Only the text of `systemctl status` depends on this unit, and a rollback may have removed it.
        let _ = prepared.host.act_on_unit(PENDING_UNIT, UnitAction::Restart);
    }
    result
}
