//! The fourth step: executes a plan, and prints each step.

mod access;
mod final_steps;
mod phase_summary;
mod steps;
#[cfg(test)]
mod tests;
pub(super) mod turn;

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use self::phase_summary::PhaseSummary;
use self::steps::ExecutedStep;
pub(crate) use self::steps::{ApplyError, execute, record_cluster, request_authentication, request_store};
use self::turn::Turn;
use super::observe::status_with_leader;
use super::plan::{Plan, Step};
use super::{Checks, Converged, Request, founding};
use crate::backup::catalog::ahead;
use crate::client::{self, MemberAddress, MemberClient, peer_address};
use crate::clock;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::{Spec, TlsMode};
use crate::desired::state::RELOAD_UNIT;
use crate::desired::{Access, PENDING_UNIT};
use crate::host::disk::data_origin;
use crate::host::{DiskStep, Host, HostError, UnitAction, check_data_disk, remove_if_present};
use crate::invocation::prepare::{Configuration, PreparedTarget};
use crate::output::{Output, StepLine, StepStatus};
use crate::paths::{MAINTENANCE_DIR, RELOAD_MARKER, SERVER_UNIT};
use crate::pki::{self, CertDir};

/// The phase of the steps on the data disk.
pub(crate) const DISK_PHASE: &str = "data";

/// How long a running server may take to load new certificates.
const CERTIFICATE_RELOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// Formats and mounts the data disk, and returns whether that was needed. A move of the data stops the server, so it
/// happens with the other steps.
pub(super) fn mount_disk(prepared: &PreparedTarget, plan: &Plan, output: &Output) -> Result<bool, CommandError> {
    let spec = &prepared.configuration.spec;
    if prepared.facts.is_live() {
        check_data_disk(spec)?;
    }
    if plan.disk.is_empty() || plan.moves_data() {
        return Ok(false);
    }
    execute_disk_steps(spec, &plan.disk, output)?;
    Ok(true)
}

pub(super) fn all(
    mut prepared: PreparedTarget,
    mut plan: Plan,
    turn: Option<&Turn>,
    request: &Request,
    output: &Output,
) -> Result<Converged, CommandError> {
    match turn {
        Some(turn) => turn.execute(&mut prepared, &plan, output)?,
        None if request.is_reload() => reload(&mut prepared, &plan, output)?,
        None if request.starts_member() && !plan.changes_host() => {}
        None => move_data_and_execute(&mut prepared, &plan, output)?,
    }

    let status = if request.starts_member() {
        Some(verify_serving(&mut prepared, &plan)?)
    } else if plan.issues_certificates() && !plan.final_steps.is_empty() {
        let spec = &prepared.configuration.spec;
        clock::wait_for(CERTIFICATE_RELOAD_TIMEOUT, || status_with_leader(spec))
    } else {
        prepared
            .facts
            .is_live()
            .then(|| status_with_leader(&prepared.configuration.spec))
            .flatten()
    };
    if prepared.facts.is_live() {
        data_origin::record(&prepared.configuration.spec, Path::new(MAINTENANCE_DIR), output);
    }

    let finished = match &status {
        Some(status) => final_steps::execute(&mut prepared, &plan, status, request, output),
        None => final_steps::skip(&mut plan, output),
    };
    if prepared.facts.is_live() {
        pki::CaCopy::update_or_warn(&prepared.configuration.spec, output);
    }
    let is_complete = finished?;

    if request.starts_member() {
        compare_with_backups(&prepared.configuration.spec, request, output)?;
    }
    Ok(Converged {
        prepared,
        plan,
        status,
        is_complete,
    })
}

/// A reload that is killed has either written the applied configuration, its first file, or not. In both cases, a unit
/// then makes the host match that file.
fn reload(prepared: &mut PreparedTarget, plan: &Plan, output: &Output) -> Result<(), CommandError> {
    if plan.changes_host() {
        prepared.host.replace_file(RELOAD_MARKER, b"", Access::root(0o644))?;
        prepared.host.act_on_unit(RELOAD_UNIT, UnitAction::Start)?;
    }

    // After a rollback that has failed too, the unit tries again.
    let result = files(prepared, plan, output);
    if matches!(result, Ok(()) | Err(ApplyError::RolledBack { .. })) {
        remove_if_present(Path::new(RELOAD_MARKER))?;
    }
    Ok(result?)
}

fn move_data_and_execute(prepared: &mut PreparedTarget, plan: &Plan, output: &Output) -> Result<(), CommandError> {
    if plan.moves_data() {
        execute_disk_steps(&prepared.configuration.spec, &plan.disk, output)?;
    }
    Ok(files(prepared, plan, output)?)
}

/// Executes the steps on the data disk, and prints each.
fn execute_disk_steps(spec: &Spec, steps: &[DiskStep], output: &Output) -> Result<(), CommandError> {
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
pub(crate) fn files(prepared: &mut PreparedTarget, plan: &Plan, output: &Output) -> Result<(), ApplyError> {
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
        if matches!(result, Err(ApplyError::RolledBack { .. })) {
            restore_certificate_names(prepared, plan, output);
        }

        // Only the text of `systemctl status` depends on this unit, and a rollback may have removed it.
        let _ = prepared.host.act_on_unit(PENDING_UNIT, UnitAction::Restart);
        return result.and_then(|()| access::verify(prepared, plan, output));
    }
    result
}

/// A rollback keeps the new certificates, which may lack the names of the previous listeners.
fn restore_certificate_names(prepared: &PreparedTarget, plan: &Plan, output: &Output) {
    let has_issued = plan.steps.iter().any(|step| matches!(step, Step::MakeCertificates(_)));
    if let Some(Configuration { spec, .. }) = &prepared.applied
        && has_issued
        && spec.tls.mode == TlsMode::ClusterCa
        && let Err(error) = pki::renew(
            &CertDir::for_host(&spec.tls),
            spec,
            &pki::host_name(),
            clock::unix_seconds(),
        )
    {
        let text = format!("the certificates may lack their previous names: {error}. Next: provision pki renew");
        output.log(StepStatus::Warning, "pki", &text, json!({}));
    }
}

/// Verifies that the server is healthy, even if nothing was changed.
fn verify_serving(prepared: &mut PreparedTarget, plan: &Plan) -> Result<client::MemberStatus, CommandError> {
    let url = MemberAddress::local(&prepared.configuration.spec);
    let health = client::health(&url).map_err(|error| {
        CommandError::new(ErrorKind::Unhealthy, format!("everything is installed, but {error}"))
            .hint(Hint::run("see", shell_command!["systemctl", "status", SERVER_UNIT]))
            .hint(Hint::run(
                "for the log",
                shell_command!["journalctl", "-u", SERVER_UNIT],
            ))
    })?;
    if !health.is_healthy() {
        let text = format!("{url} answers, {}", health.problem());
        return Err(HostError::NotServing(text).into());
    }
    let mut client = MemberClient::connect(&url)?;
    let status = client.status()?;
    if let Err(refusal) = founding::require_own_cluster(prepared, &mut client, &status) {
        if plan.starts_server() {
            // This run started the server, so stop and disable it again. The server must not be mistaken for a member
            // of the configured cluster.
            prepared.host.act_on_unit(SERVER_UNIT, UnitAction::Stop)?;
            prepared.host.act_on_unit(SERVER_UNIT, UnitAction::Disable)?;
            prepared.host.reload_manager()?;
        }
        return Err(refusal);
    }
    Ok(status)
}

fn compare_with_backups(spec: &Spec, request: &Request, output: &Output) -> Result<(), CommandError> {
    // `deploy` may know of a consent, and reports the finding itself.
    if request.recreate.is_some() {
        ahead::keep_new_store(spec)?;
    } else if let Some(ahead) = ahead::check_new_store(spec)
        && request.checks == Checks::Run
    {
        output.log(
            StepStatus::Warning,
            "backup",
            &format!("{ahead}. Next: provision recover"),
            json!({}),
        );
    }
    Ok(())
}
