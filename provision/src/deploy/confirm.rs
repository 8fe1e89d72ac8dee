//! The third step: shows the operator what a plan changes, and requires consent for what it takes away.

use std::collections::BTreeSet;

use provision_base::text::pluralize;
use serde_json::json;

use super::context::Context;
use super::drift::Drift;
use super::execute::describe;
use super::observe::{Host, SettingChange};
use super::plan::Plan;
use super::plan::applications::PHASE as CLIENTS;
use super::plan::securing::Round;
use crate::cluster_file::checkout;
use crate::cluster_file::history::{History, Origin, is_about};
use crate::command::guard::{self, Consent, Loss};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::size_warning;
use crate::deploy::results::DeploymentPlan;
use crate::exit_code::Exit;
use crate::output::StepStatus;

pub(super) const PACKAGES: &str = "deploy.packages";
const IN_SYNC: &str = "In sync: nothing to do.";

/// Passes if the operator consents to all `losses`, with flags or on a terminal.
pub(crate) fn require_consent(
    context: &Context<'_>,
    losses: &[Loss],
    given: &mut Vec<Consent>,
) -> Result<(), CommandError> {
    guard::require_consent(losses, given, context.file.name.as_str(), context.output)
        .map_err(CommandError::with_progress_note)
}

/// Like [`require_consent`], for `--plan`, which never asks.
pub(crate) fn require_flags(losses: &[Loss], given: &[Consent]) -> Result<(), CommandError> {
    guard::require_flags(losses, given).map_err(CommandError::with_progress_note)
}

/// `losses`, and one for each recorded deployment that the file undoes in a key that no other consent is about.
pub(crate) fn with_undone(context: &Context<'_>, hosts: &[Host], losses: &[Loss], given: &[Consent]) -> Vec<Loss> {
    let is_intended = |key: &str| {
        // A recovery takes only the list of hosts from the file.
        if context.keeps_settings() && !key.ends_with(".address") {
            return true;
        }
        let mut consents = given.iter().chain(losses.iter().map(|loss| &loss.consent));
        consents.any(|consent| is_about(consent, key)) || (key == PACKAGES && context.options.upgrade.may_downgrade)
    };
    let history = History::newest(hosts.iter().map(|host| &host.history), &context.file);
    let undone = checkout::undone(&history, &context.file);
    losses
        .iter()
        .cloned()
        .chain(undone.iter().filter_map(|undone| undone.loss(is_intended)))
        .collect()
}

/// Compares the file with those that were deployed before. Fails if it names a new package that this machine lacks.
pub(crate) fn show_history(context: &Context<'_>, hosts: &[Host]) -> Result<(), CommandError> {
    let file = &context.file;
    let history = History::newest(hosts.iter().map(|host| &host.history), file);
    if !context.keeps_settings() {
        if let Some(why) = checkout::problem(file) {
            context.warn("file", &format!("git cannot show whether this file is outdated: {why}"));
        }
        for undone in checkout::undone(&history, file) {
            let status = if undone.origin == Origin::Revert {
                StepStatus::Ok
            } else {
                StepStatus::Warning
            };
            context.output.log(status, "file", &undone.to_string(), json!({}));
        }
    }
    if let Some(error) = &context.package_error {
        let is_deployed = history
            .last_finished()
            .is_some_and(|last| last.entries.get(PACKAGES) == file.entries.get(PACKAGES));
        // A package of another release is a mistake even if the file has not changed: the hosts were upgraded without it.
        let is_refused = error.exit() == Exit::RefusedForSafety;
        if context.options.needs_local_files() && (!is_deployed || is_refused) {
            let hint = |last| {
                Hint::text(format!(
                    "The file that was deployed {last} names other packages; check that yours is up to date"
                ))
            };
            return Err(history
                .last()
                .map(hint)
                .into_iter()
                .fold(error.clone(), CommandError::hint));
        }
        if file.packages.iter().any(|path| path.exists()) {
            context.warn("package", &format!("{error}. The hosts keep their version"));
        } else {
            let text = "not on this machine, so the hosts keep their version";
            context.output.log(StepStatus::Ok, "package", text, json!({}));
        }
    }
    Ok(())
}

pub(crate) fn show_settings(context: &Context<'_>, hosts: &[Host]) {
    let changes = hosts.iter().flat_map(|host| {
        let line = |SettingChange { key, old, new, .. }: &SettingChange| {
            let source = host.entry().origins.note(key);
            (host.name(), format!("{key}: {old} -> {new}{source}"))
        };
        host.changes.iter().map(line)
    });
    context.show_once(StepStatus::Pending, "setting", changes);

    let warnings = hosts.iter().flat_map(|host| &host.plan_warnings);
    for topic in BTreeSet::from_iter(warnings.map(|warning| warning.topic)) {
        let lines = hosts.iter().flat_map(|host| {
            let warnings = host.plan_warnings.iter().filter(|warning| warning.topic == topic);
            warnings.map(|warning| (host.name(), warning.detail.clone()))
        });
        context.show_once(StepStatus::Warning, topic.phase(), lines);
    }
}

pub(crate) fn show_notes(context: &Context<'_>, hosts: &[Host], plan: &Plan<'_>) {
    let size = size_warning(context.file.hosts.len());
    let of_hosts = hosts.iter().flat_map(|host| host.state.pki.rotation_warning());
    let of_clients = context.file.clients.iter().flat_map(|client| client.warnings());
    let others = BTreeSet::from_iter(of_hosts.chain(of_clients));
    for note in plan.notes.iter().chain(&size).chain(&others) {
        context.warn("cluster", note);
    }
}

/// What `--plan` has found out about the deployment.
#[derive(Default)]
pub(super) struct Preview {
    /// Each step has its host, if the run knows that.
    pub(super) steps: Vec<(Option<String>, String)>,
    pub(super) is_partial: bool,
    /// The checks that only the deployment can run.
    pub(super) unchecked: BTreeSet<String>,
}

/// Prints the steps that would change a host, and returns them.
pub(super) fn show_plan(
    context: &Context<'_>,
    hosts: &[Host],
    plan: &Plan<'_>,
    client_steps: Vec<(String, String)>,
) -> Vec<(Option<String>, String)> {
    show_settings(context, hosts);
    let mut steps = Vec::new();
    let mut show = |host: &str, phase: &str, text: String| {
        context.show(StepStatus::Pending, host, phase, &text);
        steps.push((Some(host.to_owned()), text));
    };
    for step in plan.steps.iter().filter(|step| !step.action.is_check()) {
        for host in &step.hosts {
            let (phase, text) = describe(context, &step.action, host);
            show(host.name(), phase, text);
        }
    }
    for host in &plan.second_round {
        show(host.name(), "config", format!("{}, restart the member", Round::Second));
    }
    for (host, text) in client_steps {
        show(&host, CLIENTS, text);
    }
    show_notes(context, hosts, plan);
    steps
}

pub(super) fn show_drift(context: &Context<'_>, drift: &[Drift]) {
    const PHASE: &str = "drift";
    let of_hosts = drift
        .iter()
        .filter_map(|drift| Some((drift.host.as_deref()?, drift.to_string())));
    context.show_once(StepStatus::Warning, PHASE, of_hosts);
    for drift in drift.iter().filter(|drift| drift.host.is_none()) {
        for line in drift.to_string().lines() {
            context.warn(PHASE, line);
        }
    }
}

/// Ends a run with `--plan`. Only its steps decide the exit code.
pub(super) fn end_plan(context: &Context<'_>, preview: Preview, drift: Vec<Drift>) -> Exit {
    let (output, count, is_partial) = (context.output, preview.steps.len(), preview.is_partial);
    let has_drift = !drift.is_empty();
    output.result(plan_result(preview, drift));
    if count == 0 {
        output.line(if has_drift {
            "Nothing to deploy, but see the drift above. With --strict, the plan fails on it."
        } else {
            IN_SYNC
        });
        return Exit::Done;
    }
    if is_partial {
        output.line("Further steps are determined, and checked, once these members run.");
    }
    let steps = pluralize(count, "step");
    output.line(&format!("{steps} pending. Next: the same command without --plan"));
    Exit::ChangesPending
}

/// Ends a run with `--plan --strict`, whose `drift` includes the steps.
pub(super) fn end_strict_plan(context: &Context<'_>, preview: Preview, drift: Vec<Drift>) -> Exit {
    let (output, count) = (context.output, drift.len());
    output.result(plan_result(preview, drift));
    if count == 0 {
        output.line(IN_SYNC);
        return Exit::Done;
    }
    let differences = pluralize(count, "difference");
    let deploy = shell_command!["provision", "deploy", context.file_argument()];
    output.line(&format!(
        "Not in sync: {differences}. Next: remove any drift as its line says, and for pending steps run: {deploy}"
    ));
    Exit::ChangesPending
}

fn plan_result(preview: Preview, drift: Vec<Drift>) -> DeploymentPlan {
    DeploymentPlan {
        in_sync: preview.steps.is_empty() && drift.is_empty(),
        steps: preview.steps.len(),
        partial: preview.is_partial,
        unchecked: preview.unchecked,
        drift,
    }
}
