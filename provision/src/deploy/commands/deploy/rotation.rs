//! `provision pki rotate-ca --cluster`: replaces the CA and every key.
//!
//! The signing host first forgets all hosts. They join again with new keys and tokens that travel over ssh, so a copy
//! of their old files cannot follow. The state is the signing host's record of the rotation, so any run resumes it.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::credentials::Credentials;
use super::steps::Executor;
use super::{DeployArguments, RunState, survey};
use crate::clock::Deadline;
use crate::command::CommandError;
use crate::deploy::fleet::{Fleet, read_file};
use crate::deploy::{self, Action, DeployError, DeployPlan, Input, SecretsDir};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::output::{Output, StepStatus};
use crate::pki::RotationPhase;
use crate::pki::commands::rotate::RotateArguments;

/// The longest run repairs certificates, finishes a rotation of one host, starts its own, replaces the keys, finishes
/// it, and stores the result.
const ROUNDS_MAX: usize = 6;
/// Members let the calls on a connection with an old certificate finish for three seconds.
const DRAIN_TIME: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn run(
    global: &GlobalArguments,
    path: &Path,
    request: &RotateArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let mut file = read_file(global, path)?;
    // The hosts keep their version.
    file.packages.clear();
    let arguments = DeployArguments::defaults(path);
    let mut fleet = Fleet::connect(&file, arguments.wait.as_duration(), output)?;
    let mut run = RunState::new(&arguments);
    match rotate(&mut fleet, &arguments, request, &mut run, output) {
        Err(error) if run.changes > 0 => {
            let text = format!("{error}\nOld keys may still work. Once the cause is fixed, the same command resumes.");
            Err(DeployError::new(Exit::PartlyDone, text).into())
        }
        result => result,
    }
}

fn rotate(
    fleet: &mut Fleet<'_>,
    arguments: &DeployArguments,
    request: &RotateArguments,
    run: &mut RunState,
    output: &Output,
) -> Result<Exit, CommandError> {
    let secrets = SecretsDir::beside(&fleet.file.path);
    secrets.create()?;
    let mut is_done = false;
    for _ in 0..ROUNDS_MAX {
        let hosts = survey::observe(fleet, false, output)?;
        let mut intent = run.intent(arguments, &secrets)?;
        // No setting is applied, so one that was changed by hand must not delay the response to a leak.
        intent.overwrite_drift = true;
        let mut plan = deploy::plan(&hosts, &intent)?;
        let executor = Executor {
            fleet,
            hosts: &hosts,
            secrets: &secrets,
            arguments,
            output,
        };
        let signer = require_signer(&executor, &plan)?;
        plan.steps.retain(|step| {
            matches!(
                step.action,
                Action::RestoreCa | Action::InitCa | Action::GetCertificates { .. }
            )
        });
        if !plan.steps.is_empty() {
            executor.execute_all(&plan.steps, &mut run.changes)?;
            continue;
        }
        let update_credentials = || {
            Credentials::new(&executor, Some(signer))
                .map_or(Ok(0), |it| it.update().map(|issued| issued.for_applications))
        };
        match &hosts[signer].state.pki.rotation {
            None if is_done => {
                update_credentials()?;
                std::thread::sleep(DRAIN_TIME);
                output.result(json!({ "rotated": true }));
                output.line("The CA and all keys are replaced. No earlier certificate works, also none from provision pki issue.");
                return Ok(Exit::Done);
            }
            None => {
                run_pki(&executor, signer, &["rotate-ca", "--start-with-new-keys"])?;
                run.changes += 1;
                executor.show(
                    StepStatus::Changed,
                    signer,
                    "pki",
                    "created a new CA, and new keys for this host",
                );
            }
            Some(rotation) => {
                run.changes += 1;
                let is_first_phase = rotation.phase == RotationPhase::BundleHasBoth;
                let has_issued = rotation.replaces_keys && update_credentials()? > 0;
                let may_pause =
                    rotation.replaces_keys && is_first_phase && !request.now && !fleet.file.clients.is_empty();
                // A deploy or an interrupted run may have issued the files, without telling anybody to copy them.
                if may_pause && (secrets.record_pause(&rotation.new)? || has_issued) {
                    output.result(json!({ "rotated": false, "phase": rotation.phase }));
                    output.line(&format!("Paused: old and new keys both work. Next: copy the new files in {} to the applications, restart them, and run this command again.", secrets.applications_path().display()));
                    return Ok(Exit::PartlyDone);
                }
                complete(&executor, signer, request)?;
                is_done = rotation.replaces_keys;
            }
        }
    }
    Err(DeployError::new(
        Exit::PartlyDone,
        "the hosts do not keep their new certificates; see provision status --cluster",
    )
    .into())
}

fn require_signer(executor: &Executor<'_>, plan: &DeployPlan) -> Result<usize, DeployError> {
    if let Some(host) = executor.hosts.iter().find(|host| host.state.member.is_none()) {
        return Err(DeployError::on(
            host.name(),
            Exit::RefusedForSafety,
            "its member is not healthy; run provision deploy first",
        ));
    }
    plan.signer.ok_or_else(|| {
        DeployError::new(
            Exit::RefusedForSafety,
            "this needs tls.mode = \"cluster-ca\", and a copy of the CA's key",
        )
    })
}

fn run_pki(executor: &Executor<'_>, host: usize, arguments: &[&str]) -> Result<(), DeployError> {
    let remote = &executor.fleet.hosts[host];
    let line = [&["pki"], arguments].concat();
    executor
        .repeat_while_locked(remote, &|_| {}, || {
            remote
                .provision_as_configured(&line, Input::None, &|_| {})?
                .require_command()
        })
        .map(drop)
}

/// Takes the remaining steps on the signing host, and lets the others follow each.
fn complete(executor: &Executor<'_>, signer: usize, request: &RotateArguments) -> Result<(), DeployError> {
    let remote = &executor.fleet.hosts[signer];
    let mut deadline = Deadline::within(request.wait.as_duration());
    loop {
        for host in (0..executor.hosts.len()).filter(|host| *host != signer) {
            run_pki(executor, host, &["renew"])?;
        }
        let outcome = remote.provision_as_configured(&["pki", "rotate-ca", "--wait=0s"], Input::None, &|_| {})?;
        let (reached, pending): (Vec<_>, Vec<_>) = outcome
            .steps()?
            .into_iter()
            .partition(|step| step.status == StepStatus::Changed);
        for step in &reached {
            executor.show(StepStatus::Changed, signer, "pki", &step.detail);
            // Without this copy, a loss of the signing host would be a loss of the new CA.
            executor.save_ca(signer)?;
            deadline = Deadline::within(request.wait.as_duration());
        }
        let has_time = !reached.is_empty() || !deadline.remaining().is_zero();
        match outcome.exit {
            Exit::PartlyDone | Exit::Deferred if has_time => std::thread::sleep(POLL_INTERVAL),
            Exit::PartlyDone => {
                return Err(DeployError {
                    exit: Exit::PartlyDone,
                    problems: pending.into_iter().map(|step| step.detail).collect(),
                });
            }
            _ => return outcome.success().map(drop),
        }
    }
}
