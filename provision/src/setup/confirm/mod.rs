//! The third step: refuses a plan that cannot succeed or would do harm, and shows it. A preview refuses the same as a run.

pub(crate) mod exposure;
pub(crate) mod losses;
pub(crate) mod reload;
pub(super) mod requirements;
pub(crate) mod retention;
mod show;

use serde_json::json;

pub(crate) use self::show::{refuse_conflicts, show};
use super::execute::DISK_PHASE;
use super::observe::{hidden_files, overridden_edits, schedules, store, unit_overrides};
use super::plan::{MemberFacts, Plan};
use super::{Checks, Request};
use crate::checks;
use crate::command::guard::{self, Consent};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{CheckId, ClientEntry, Cluster, Spec};
use crate::exit_code::Exit;
use crate::host::records::deployed;
use crate::host::{Entry, Host, MemberDirs, ServerBinary, check_data_disk, is_data_disk_unmounted};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::PreparedTarget;
use crate::output::{Output, StepStatus};
use crate::paths::{self, SERVER_UNIT};

pub(super) fn show_configuration(prepared: &PreparedTarget, request: &Request, output: &Output) {
    if request.starts_member() {
        for note in &prepared.configuration.spec.notes {
            output.log(StepStatus::Warning, "config", note, json!({ "note": note }));
        }
    }
    show_warnings(prepared, output);
}

/// Prints what the operator should know about the configuration. A plan and its run print the same.
pub(crate) fn show_warnings(prepared: &PreparedTarget, output: &Output) {
    for text in prepared
        .configuration
        .spec
        .clients
        .iter()
        .flat_map(ClientEntry::warnings)
    {
        output.log(StepStatus::Warning, "config", &text, json!({ "note": text }));
    }
    unit_overrides::warn(prepared, output);
    overridden_edits::warn(prepared, output);
    hidden_files::warn(prepared, output);
    schedules::warn(prepared, output);
    if prepared.facts.is_live() {
        retention::warn(prepared, output);
        warn_about_edit_of_deployed_host(prepared, output);

        let applied = prepared.applied.as_ref().map(|applied| &applied.spec);
        let turns_tls_on =
            applied.is_some_and(|applied| !applied.tls.is_on()) && prepared.configuration.spec.tls.is_on();
        let is_chosen =
            prepared.configuration.origins.contains_key("tls.mode") || !prepared.configuration.spec.clients.is_empty();
        if turns_tls_on && is_chosen && store::exists(prepared) {
            let text = "the file turns TLS on, so the present clients need https and new files";
            output.log(StepStatus::Warning, "config", text, json!({ "note": text }));
        }
    }
}

/// The edit takes effect, as an emergency may need, but the next deployment refuses to overwrite it.
fn warn_about_edit_of_deployed_host(prepared: &PreparedTarget, output: &Output) {
    let (wanted, applied) = (&prepared.configuration, prepared.applied.as_ref());
    let is_edited = !wanted.is_from_deploy && applied.is_some_and(|applied| applied.spec != wanted.spec);
    if is_edited && let Some(file) = deployed::cluster_file() {
        let text = format!(
            "this host is deployed from {file}; make the change there too, and run: {}",
            shell_command!["provision", "deploy", file]
        );
        output.log(StepStatus::Warning, "config", &text, json!({ "note": text }));
    }
}

/// For a command that changes the cluster before it plans the files and gives the member new data.
pub(crate) fn refuse_shared_dirs(prepared: &PreparedTarget) -> Result<(), CommandError> {
    if let Some(conflict) = super::observe::shared_dirs::find(prepared).conflicts.first() {
        return Err(CommandError::refused(conflict.to_string()));
    }
    for (kind, dir) in MemberDirs::of(&prepared.configuration.spec).with_kinds() {
        kind.may_take(dir, prepared.facts.service_ids.map(|ids| ids.user))?;
    }
    Ok(())
}

/// Refuses to create an empty store in place of one that is lost.
pub(super) fn refuse_empty_start(
    prepared: &PreparedTarget,
    request: &Request,
    output: &Output,
) -> Result<(), CommandError> {
    store::check_start(prepared, request.recreate.as_deref())?;

    // A disk that is not mounted yet may have the store.
    let may_have_store = is_data_disk_unmounted(&prepared.configuration.spec);
    if request.checks == Checks::Run && request.recreate.is_none() && !may_have_store {
        store::check_backups(prepared, output)?;
    }
    Ok(())
}

pub(super) fn refuse_change(
    prepared: &PreparedTarget,
    member: &MemberFacts,
    plan: &Plan,
    request: &Request,
) -> Result<(), CommandError> {
    if request.is_reload() {
        guard::refuse_any(&plan.losses)?;
        reload::refusal(prepared, plan).map_or(Ok(()), Err)?;
        return refuse_clients_without_member(prepared, member, plan, request);
    }

    // Configuration management may ask for a plan before it installs the server, or frees a port.
    if request.is_plan {
        return Ok(());
    }
    if request.starts_member() {
        require_binary(prepared)?;
    }
    refuse_clients_without_member(prepared, member, plan, request)?;
    if plan.conflicts.is_empty() && plan.restarts_server() {
        refuse_taken_port(&prepared.configuration.spec)?;
    }
    Ok(())
}

/// The users are in the store, and a later start of the server would not change them.
fn refuse_clients_without_member(
    prepared: &PreparedTarget,
    member: &MemberFacts,
    plan: &Plan,
    request: &Request,
) -> Result<(), CommandError> {
    let (wanted, facts) = (&prepared.configuration.spec, &prepared.facts);
    let is_edited = prepared
        .applied
        .as_ref()
        .is_some_and(|applied| applied.spec.clients != wanted.clients);
    // An earlier run may have applied the settings, but not the revocation.
    let is_revocation = |consent: &Consent| matches!(consent, Consent::Revoke(_));
    let differs = is_edited || request.consents.iter().any(is_revocation);

    let will_serve = member.status.is_some() || request.starts_member() || plan.restarts_server();
    if !differs || will_serve || !facts.is_live() || wanted.cluster != Cluster::Single || !store::exists(prepared) {
        return Ok(());
    }
    Err(if facts.unit(SERVER_UNIT).active {
        CommandError::refused("the server does not respond, so [[clients]] cannot change")
            .hint(Hint::text("if it is starting, run this again when it serves"))
            .hint(Hint::run("otherwise, see", shell_command!["provision", "status"]))
    } else {
        CommandError::refused("the server is not running, so [[clients]] cannot change").hint(Hint::run(
            "to start it with these settings",
            shell_command!["provision", "bootstrap"],
        ))
    })
}

fn require_binary(prepared: &PreparedTarget) -> Result<(), CommandError> {
    match prepared.host.entry(paths::SERVER_BINARY)? {
        Entry::Missing => Err(CommandError::usage(format!("{} is missing", paths::SERVER_BINARY))
            .hint(Hint::text("install the package, or copy the binary there"))),
        _ => Ok(()),
    }
}

/// Refuses a restart if another process uses one of the server's ports. The running server would otherwise be stopped,
/// and the restarted server could not listen.
pub(crate) fn refuse_taken_port(spec: &Spec) -> Result<(), CommandError> {
    if spec
        .skipped_checks
        .iter()
        .any(|skipped| skipped.id == CheckId::NetPorts)
    {
        return Ok(());
    }
    match checks::taken_port(spec) {
        Some(taken) => Err(CommandError::usage(format!(
            "{taken}, so the server could not start again; nothing was changed"
        ))
        .hint(Hint::text(
            "choose another port in [listen], or stop the process that uses this one",
        ))),
        None => Ok(()),
    }
}

/// A change of settings on a serving host probes no disk.
pub(super) fn needs_check(prepared: &PreparedTarget, plan: &Plan, request: &Request) -> bool {
    request.checks == Checks::Run && plan.changes_host() && !prepared.facts.unit(SERVER_UNIT).ready
}

/// Prints a plan that is not going to be executed.
pub(super) fn preview(
    prepared: &PreparedTarget,
    plan: &Plan,
    request: &Request,
    global: &GlobalArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    // The text shows the steps before the refusal. JSON ends with either a result or an error.
    let consent = guard::require_flags(&plan.losses, &request.consents);
    if output.is_json() {
        guard::require_flags(&plan.losses, &request.consents)?;
    }

    let spec = &prepared.configuration.spec;
    if needs_check(prepared, plan, request) {
        let text = format!(
            "run {} checks of this host with profile {}",
            CheckId::ALL.len(),
            spec.profile
        );
        output.log(StepStatus::Pending, "check", &text, json!({ "action": "check" }));
    }
    if prepared.facts.is_live() {
        if let Some(ServerBinary { version, .. }) = ServerBinary::awaiting_upgrade() {
            let text = format!(
                "the server does not run the installed version {version} yet; run: provision upgrade --rolling"
            );
            output.log(
                StepStatus::Warning,
                "upgrade",
                &text,
                json!({ "installed_version": version }),
            );
        }
        if let Err(error) = check_data_disk(spec) {
            output.log(
                StepStatus::Warning,
                DISK_PHASE,
                &format!("this would be refused now: {error}"),
                json!({}),
            );
        }
    }

    let exit = show(
        plan,
        output,
        &request
            .command(global)
            .args(plan.losses.iter().flat_map(|loss| loss.consent.flag())),
    );
    if !request.starts_member() && plan.conflicts.is_empty() && !is_server_running_if_enabled(prepared) {
        explain_stopped_server(prepared, output);
    }
    consent.map(|()| exit)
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
