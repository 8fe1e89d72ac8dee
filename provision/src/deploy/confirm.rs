//! The third step: shows the operator what a plan changes, and requires consent for what it takes away.

use std::collections::BTreeSet;

use provision_base::text::pluralize;
use serde_json::json;

use super::context::Context;
use super::execute::describe;
use super::observe::{Host, SettingChange};
use super::plan::Plan;
use super::plan::applications::PHASE as CLIENTS;
use super::plan::securing::Round;
use crate::cluster_file::checkout;
use crate::cluster_file::history::{History, Origin, is_about};
use crate::command::guard::{self, Consent, Loss};
use crate::command::{CommandError, Hint};
use crate::config::size_warning;
use crate::deploy::results::DeploymentPlan;
use crate::exit_code::Exit;
use crate::output::StepStatus;

pub(super) const PACKAGES: &str = "deploy.packages";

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

/// Ends a run with `--plan`. It fails, after the steps are shown, if the run itself would need further flags.
pub(crate) fn show_plan(
    context: &Context<'_>,
    hosts: &[Host],
    plan: &Plan<'_>,
    client_steps: &[(String, String)],
    unchecked_steps: usize,
    consents: &[Consent],
) -> Result<Exit, CommandError> {
    let output = context.output;
    show_settings(context, hosts);
    let mut count = unchecked_steps;
    for step in &plan.steps {
        for host in &step.hosts {
            let (phase, text) = describe(context, &step.action, host);
            context.show(StepStatus::Pending, host.name(), phase, &text);
            count += 1;
        }
    }
    for host in &plan.second_round {
        let text = format!("{}, restart the member", Round::Second);
        context.show(StepStatus::Pending, host.name(), "config", &text);
        count += 1;
    }
    for (host, text) in client_steps {
        context.show(StepStatus::Pending, host, CLIENTS, text);
        count += 1;
    }
    show_notes(context, hosts, plan);
    require_flags(&plan.losses, consents)?;
    output.result(DeploymentPlan {
        in_sync: count == 0,
        steps: count,
        partial: plan.is_partial,
    });
    if count == 0 {
        output.line("In sync: nothing to do.");
        return Ok(Exit::Done);
    }
    if plan.is_partial {
        output.line("Further steps are determined once these members run.");
    }
    let steps = pluralize(count, "step");
    output.line(&format!("{steps} pending. Next: the same command without --plan"));
    Ok(Exit::ChangesPending)
}
