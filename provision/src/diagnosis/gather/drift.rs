//! Compares the host with its configuration, and finds the command that would end the difference.
//!
//! The plans are those that the commands make themselves, so no command is advised that would be refused or do nothing.

use super::TIMEOUT;
use crate::applications::single_host;
use crate::client::{MemberAddress, ReachedMember};
use crate::command::{CommandError, Hint};
use crate::diagnosis::observation::{Cure, Drift, Extended, InvalidConfiguration, OpenChoice};
use crate::host::ServerBinary;
use crate::host::records::state::Sha256Hex;
use crate::invocation::prepare::{Configurations, PreparedTarget};
use crate::paths::{CONFIG_FILE, SERVER_UNIT};
use crate::setup::confirm::{exposure, losses, reload};
use crate::setup::observe::{member_with, store, unit_overrides};
use crate::setup::plan::{MemberFacts, Phase, Plan, Step};
use crate::setup::{Request, plan_all};

/// The other fields of the result are empty.
pub(super) fn compare(configurations: &Configurations) -> Extended {
    // The host is examined a second time only for other settings. The drift has the error, if that fails.
    let edited = configurations.prepare(&configurations.edited);
    let other = (!configurations.agree()).then(|| configurations.prepare(&configurations.selected));
    let in_force = other.as_ref().unwrap_or(&edited).as_ref().ok();

    let invalid = |error: CommandError| InvalidConfiguration {
        error: error.to_string(),
        exit_code: error.exit().code(),
    };
    Extended {
        pending_version: ServerBinary::awaiting_upgrade().map(|installed| installed.version),
        overrides: in_force.map(unit_overrides::find).unwrap_or_default(),
        missing_store: in_force.and_then(missing_store),
        drift: Some(edited.and_then(|host| drift(configurations, &host)).map_err(invalid)),
        ..Extended::default()
    }
}

fn missing_store(in_force: &PreparedTarget) -> Option<(String, Vec<Hint>)> {
    if store::request_path(in_force).exists() && !store::exists(in_force) {
        let text = "provision bootstrap has not finished; the next start creates an empty store";
        return Some((text.to_owned(), Vec::new()));
    }
    store::loss(in_force).map(|loss| (loss.to_string(), loss.hints().to_vec()))
}

fn drift(configurations: &Configurations, edited: &PreparedTarget) -> Result<Drift, CommandError> {
    let member = member(edited)?;
    let plan = plan_all(edited, &member, &Request::apply());
    if plan.is_empty() {
        return Ok(Drift::default());
    }
    losses::refuse_lost_file(edited)?;

    // Without the applied settings, only the hash of the operator's file shows an edit.
    let text = Sha256Hex::of(edited.configuration.text.as_bytes());
    let is_rewritten = edited.facts.state.manages(CONFIG_FILE) && !edited.facts.state.wrote(CONFIG_FILE, &text);
    let has_edits = if configurations.is_applied_selected() {
        configurations.ignores_edits()
    } else {
        is_rewritten
    };

    let open_choice = exposure::refuse_unchosen(&configurations.global, edited)
        .err()
        .map(|refusal| OpenChoice {
            cause: refusal.cause().to_string(),
            choices: refusal.hints().iter().map(ToString::to_string).collect(),
        });
    let needs_operator = has_edits || open_choice.is_some();

    let conflicts = plan.conflicts.iter().map(ToString::to_string);
    let changes = plan.steps.iter().filter(|step| step.phase() != Phase::Verify);
    let steps = changes.map(ToString::to_string);
    let final_steps = plan.final_steps.iter().map(ToString::to_string);
    let disk_steps = plan.disk.iter().map(ToString::to_string);
    let first = conflicts.chain(disk_steps).chain(steps).chain(final_steps).next();
    Ok(Drift {
        steps: plan.step_count(),
        conflicts: plan.conflicts.len(),
        is_reloadable: is_reloadable(edited, &member),
        first: first.unwrap_or_default(),
        has_edits,
        paths: paths(&plan),
        losses: losses_of(edited, &plan),
        cure: if needs_operator {
            None
        } else {
            cure(edited, &member, &plan)
        },
        open_choice,
    })
}

/// The users are left to the claim about the applications, which compares them as a plan does.
fn member(edited: &PreparedTarget) -> Result<MemberFacts, CommandError> {
    let spec = &edited.configuration.spec;
    let running = &edited.applied.as_ref().unwrap_or(&edited.configuration).spec;

    // The probe of the member reports why it does not respond.
    let is_ready = edited.facts.unit(SERVER_UNIT).ready;
    let reached = is_ready.then(|| ReachedMember::at(MemberAddress::local(spec), TIMEOUT).ok());
    let status = reached.flatten().map(|reached| reached.status);
    let with_leader = status.filter(|status| status.leader_id.is_some());
    member_with(edited, with_leader, single_host::compare_settings(running, spec))
}

fn is_reloadable(edited: &PreparedTarget, member: &MemberFacts) -> bool {
    let request = Request::reload();
    let plan = plan_all(edited, member, &request);
    !plan.is_empty() && plan.losses.is_empty() && reload::refusal(edited, &plan).is_none()
}

/// `plan` is that of a plain `apply`.
fn cure(edited: &PreparedTarget, member: &MemberFacts, plan: &Plan) -> Option<Cure> {
    let is_serving = edited.facts.unit(SERVER_UNIT).ready;
    let creates_ca = |step: &Step| matches!(step, Step::MakeCertificates(missing) if missing.creates_ca);
    let is_harmless = |plan: &Plan| {
        let needs_operator = !plan.conflicts.is_empty() || !plan.losses.is_empty() || !plan.disk.is_empty();
        let interrupts_clients = (is_serving && plan.restarts_server()) || plan.steps.iter().any(creates_ca);
        !needs_operator && !interrupts_clients
    };
    if is_harmless(plan) {
        return Some(Cure::Apply);
    }

    let overwrite = Request {
        overwrite_drift: true,
        ..Request::apply()
    };
    is_harmless(&plan_all(edited, member, &overwrite)).then_some(Cure::Overwrite)
}

fn losses_of(edited: &PreparedTarget, plan: &Plan) -> Vec<String> {
    let restarts = edited.facts.unit(SERVER_UNIT).ready && plan.restarts_server();
    let restart = restarts.then(|| "the server restarts, which interrupts its clients".to_owned());
    plan.losses
        .iter()
        .map(|loss| loss.text.clone())
        .chain(restart)
        .collect()
}

fn paths(plan: &Plan) -> Vec<String> {
    let mut paths = Vec::from_iter(plan.conflicts.iter().map(|conflict| conflict.path.clone()));
    for step in &plan.steps {
        match step {
            Step::WriteFile { file, .. } => paths.push(file.path.clone()),
            Step::MakeDir { path, .. } | Step::SetAccess { path, .. } => paths.push(path.clone()),
            Step::MakeCertificates(missing) => {
                paths.extend(missing.inaccessible.iter().map(|path| path.display().to_string()));
            }
            _ => {}
        }
    }
    paths
}
