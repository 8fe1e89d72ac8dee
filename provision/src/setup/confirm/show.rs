//! Prints a plan and its conflicts.

use provision_base::hint::ShellCommand;
use provision_base::text::pluralize;
use serde_json::json;

use crate::command::{CommandError, ErrorKind, Hint};
use crate::exit_code::Exit;
use crate::output::{Output, StepLine, StepStatus};
use crate::setup::execute::DISK_PHASE;
use crate::setup::plan::{Conflict, FileDiff, Plan, Step};
use crate::setup::results::HostPlan;

/// The maximum number of changed lines to show per file. The limit is needed because an upgrade may rewrite a whole
/// file of alert rules.
const CHANGED_LINES_MAX: usize = 40;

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

    output.result(HostPlan::of(plan));
    if plan.is_empty() {
        output.line("In sync: nothing to do.");
        return Exit::Done;
    }
    if plan.resumes {
        output.line("An earlier run was interrupted; these steps complete it.");
    }
    let steps = pluralize(plan.step_count(), "step");
    if plan.conflicts.is_empty() {
        output.line(&format!("{steps} pending. Next: {next}"));
    } else if plan.conflicts.iter().all(Conflict::can_be_overwritten) {
        output.line(&format!(
            "{steps} pending, {} conflicting files. Next: move the changes into the configuration, or: {next} --overwrite-drift",
            plan.conflicts.len()
        ));
    } else {
        output.line(&format!(
            "{steps} pending, blocked by the conflicts above. Resolve them, then: {next}"
        ));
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
        let mut facts = json!({ "path": conflict.path, "can_be_overwritten": conflict.can_be_overwritten() });
        if let Some(changes) = changes {
            facts["changes"] = changes.to_json();
        }
        output.step(&StepLine {
            status: StepStatus::Warning,
            phase: "drift",
            detail: &conflict.to_string(),
            elapsed: None,
            facts,
        });
        show_changes(changes, output);
    }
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
