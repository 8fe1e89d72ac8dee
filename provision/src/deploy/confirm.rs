//! The third step: shows the operator what a plan changes.

use std::collections::BTreeSet;

use provision_base::text::pluralize;
use serde_json::json;

use super::context::Context;
use super::execute::{Credentials, describe};
use super::observe::{Host, SettingChange};
use super::plan::Plan;
use super::plan::applications::PHASE as CLIENTS;
use crate::config::{shared_ca_note, size_warning};
use crate::exit_code::Exit;
use crate::output::StepStatus;

pub(crate) fn show_settings(context: &Context<'_>, hosts: &[Host]) {
    for host in hosts {
        for SettingChange { key, old, new, .. } in &host.changes {
            let text = format!("{key}: {old} -> {new}");
            context.show(StepStatus::Pending, host.name(), "setting", &text);
        }
    }
}

pub(crate) fn show_notes(context: &Context<'_>, hosts: &[Host], plan: &Plan<'_>) {
    let size = size_warning(context.file.hosts.len());
    let of_hosts = hosts.iter().flat_map(|host| {
        let rotation = host.state.pki.rotation_warning();
        rotation
            .into_iter()
            .chain(shared_ca_note(&host.spec().tls, &host.spec().flags))
    });
    for note in plan.notes.iter().chain(&size).chain(&BTreeSet::from_iter(of_hosts)) {
        context.warn("cluster", note);
    }
}

/// Ends a run with `--plan`.
pub(crate) fn show_plan(context: &Context<'_>, hosts: &[Host], plan: &Plan<'_>, access_changes: &[String]) -> Exit {
    let output = context.output;
    show_settings(context, hosts);
    let mut count = 0;
    for step in &plan.steps {
        for host in &step.hosts {
            let (phase, text) = describe(context, &step.action, host);
            context.show(StepStatus::Pending, host.name(), phase, &text);
            count += 1;
        }
    }
    let credentials = Credentials::new(context, hosts, plan.signer);
    let renewals = credentials
        .iter()
        .flat_map(Credentials::due)
        .map(|name| format!("issue a new certificate for {name}"));
    for text in access_changes.iter().cloned().chain(renewals) {
        context.show(
            StepStatus::Pending,
            plan.signer.unwrap_or(&hosts[0]).name(),
            CLIENTS,
            &text,
        );
        count += 1;
    }
    show_notes(context, hosts, plan);
    output.result(json!({ "in_sync": count == 0, "steps": count, "partial": plan.is_partial }));
    if count == 0 {
        output.line("In sync: nothing to do.");
        return Exit::Done;
    }
    if plan.is_partial {
        output.line("Further steps are determined once these members run.");
    }
    let steps = pluralize(count, "step");
    output.line(&format!("{steps} pending. Next: the same command without --plan"));
    Exit::ChangesPending
}
