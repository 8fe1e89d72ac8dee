//! `provision pki rotate-ca --cluster`: replaces the CA and every key.
//!
//! The signing host first forgets all hosts. They join again with new keys and tokens that travel over ssh, so a copy
//! of their old files cannot follow. The state is the signing host's record of the rotation, so any run resumes it.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use crate::clock::Deadline;
use crate::command::CommandError;
use crate::deploy::DeployError;
use crate::deploy::context::{Context, Options, read_file};
use crate::deploy::converge::Run;
use crate::deploy::execute::{self, Credentials};
use crate::deploy::observe::{Host, observe};
use crate::deploy::plan;
use crate::deploy::remote::Request;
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
    let context = Context::open(read_file(global, path)?, Options::changing(), output)?;
    match rotate(&context, request) {
        Err(error) if context.changes() > 0 => {
            let text = format!("{error}\nOld keys may still work. Once the cause is fixed, the same command resumes.");
            Err(DeployError::new(Exit::PartlyDone, text).into())
        }
        result => result,
    }
}

fn rotate(context: &Context<'_>, request: &RotateArguments) -> Result<Exit, CommandError> {
    let Context { secrets, output, .. } = context;
    secrets.create()?;
    let mut is_done = false;
    for _ in 0..ROUNDS_MAX {
        let hosts = observe(context)?;
        let plan = plan::before_rotation(&hosts, &Run::default().intent(context)?)?;
        let Some(signer) = plan.signer else {
            let text = "this needs tls.mode = \"cluster-ca\", and a copy of the CA's key";
            return Err(DeployError::new(Exit::RefusedForSafety, text).into());
        };
        if !plan.steps.is_empty() {
            execute::steps(context, &plan.steps)?;
            continue;
        }
        let update_credentials = || {
            Credentials::new(context, &hosts, Some(signer))
                .map_or(Ok(0), |it| it.update().map(|issued| issued.for_applications))
        };
        match &signer.state.pki.rotation {
            None if is_done => {
                update_credentials()?;
                std::thread::sleep(DRAIN_TIME);
                output.result(json!({ "rotated": true }));
                output.line("The CA and all keys are replaced. No earlier certificate works, also none from provision pki issue.");
                return Ok(Exit::Done);
            }
            None => {
                send(context, signer, Request::StartRotation)?;
                context.count_change();
                context.show(
                    StepStatus::Changed,
                    signer.name(),
                    "pki",
                    "created a new CA, and new keys for this host",
                );
            }
            Some(rotation) => {
                context.count_change();
                let is_first_phase = rotation.phase == RotationPhase::BundleHasBoth;
                let has_issued = rotation.replaces_keys && update_credentials()? > 0;
                let may_pause =
                    rotation.replaces_keys && is_first_phase && !request.now && !context.file.clients.is_empty();
                // A deploy or an interrupted run may have issued the files, without telling anybody to copy them.
                if may_pause && (secrets.record_pause(&rotation.new)? || has_issued) {
                    output.result(json!({ "rotated": false, "phase": rotation.phase }));
                    output.line(&format!("Paused: old and new keys both work. Next: copy the new files in {} to the applications, restart them, and run this command again.", secrets.applications_path().display()));
                    return Ok(Exit::PartlyDone);
                }
                complete(context, &hosts, signer, request)?;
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

fn send(context: &Context<'_>, host: &Host, request: Request<'_>) -> Result<(), DeployError> {
    execute::send_until_unlocked(context, &host.remote, request, &|_| {})?
        .success()
        .map(drop)
}

/// Takes the remaining steps on the signing host, and lets the others follow each.
fn complete(
    context: &Context<'_>,
    hosts: &[Host],
    signer: &Host,
    request: &RotateArguments,
) -> Result<(), DeployError> {
    let mut deadline = Deadline::within(request.wait.as_duration());
    loop {
        for host in hosts.iter().filter(|host| *host != signer) {
            send(context, host, Request::RenewCertificates)?;
        }
        let outcome = signer.remote.send(Request::AdvanceRotation)?;
        let (reached, pending): (Vec<_>, Vec<_>) = outcome
            .steps()?
            .into_iter()
            .partition(|step| step.status == StepStatus::Changed);
        for step in &reached {
            context.show(StepStatus::Changed, signer.name(), "pki", &step.detail);
            // Without this copy, a loss of the signing host would be a loss of the new CA.
            execute::save_ca(context, signer)?;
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
