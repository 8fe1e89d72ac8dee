//! `provision pki rotate-ca`: replaces the cluster's CA without downtime.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::common::{PHASE, start_backup};
use super::sharing;
use crate::client::{MemberAddress, MemberClient, acquire_lock_unless_full};
use crate::clock;
use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::config::{Spec, TimeSpan};
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::lock_host;
use crate::output::{Output, StepStatus};
use crate::pki::results::RotationResult;
use crate::pki::{self, Applications, CertDir, PkiError, Rotation, RotationProgress};

/// How often to check the other members during a rotation.
const ROTATION_POLL: Duration = Duration::from_secs(2);

#[derive(Debug, Default, Args)]
pub(crate) struct RotateArguments {
    /// How long to wait for the other members at each step
    #[arg(long, value_name = "TIME", default_value = "1m")]
    pub(crate) wait: TimeSpan,
    /// Replace the CA and every key of the hosts and clients in this cluster file, over ssh
    #[arg(long, value_name = "FILE")]
    pub(crate) cluster: Option<PathBuf>,
    /// Do not pause for the clients, which lose access until they have their new files
    #[arg(long)]
    pub(crate) now: bool,
    /// With --cluster: finish although this client still uses the old CA; can be repeated
    #[arg(long, value_name = "revoke:CLIENT", requires = "cluster")]
    pub(crate) allow: Vec<Consent>,
    /// With --cluster: remove this lost member, which is no longer in the file; can be repeated
    #[arg(long, value_name = "NAME", requires = "cluster")]
    pub(crate) remove: Vec<String>,
    /// Only start a rotation in which all hosts get new keys, as `--cluster` requests it of one host.
    #[arg(skip)]
    pub(crate) start_with_new_keys: bool,
}

pub(super) fn run(
    global: &GlobalArguments,
    spec: &Spec,
    arguments: &RotateArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let _lock = lock_host(global)?;
    // Before the cluster exists, no lock is needed.
    let endpoint = MemberAddress::local(spec);
    let _cluster = match MemberClient::connect(&endpoint) {
        Ok(_) => acquire_lock_unless_full(spec, &endpoint, "rotate-ca")?,
        Err(_) => None,
    };
    let cert_dir = CertDir::for_host(&spec.tls);
    let host = pki::host_name();
    if arguments.start_with_new_keys {
        pki::start_key_rotation(&cert_dir, spec, &host, clock::unix_seconds())?;
        return Ok(Exit::Done);
    }

    // Another member may have begun a rotation, which this run then continues.
    if Rotation::read(&cert_dir)?.is_none() {
        sharing::adopt(&cert_dir, spec, &sharing::fetch(&cert_dir, spec)?, output)?;
    }
    let applications = Vec::from_iter(Applications::read(&cert_dir)?.validities.into_keys());
    if !applications.is_empty() && !arguments.now && Rotation::read(&cert_dir)?.is_none() {
        return Err(PkiError::WouldLockOut(applications.join(", ")).into());
    }
    let mut deadline = clock::now() + arguments.wait.as_duration();
    let bar = output.bar(PHASE);
    loop {
        let progress = pki::advance_rotation(&cert_dir, spec, &host, clock::unix_seconds())?;
        pki::CaCopy::update(spec, output)?;
        match progress {
            RotationProgress::Reached(phase) => {
                bar.clear();
                let facts = json!({ "reached": phase });
                output.log(StepStatus::Changed, PHASE, &phase.to_string(), facts);
                deadline = clock::now() + arguments.wait.as_duration();
            }
            RotationProgress::Done => {
                bar.clear();
                output.result(RotationResult::COMPLETE);
                output.line("The members now trust only the new CA.");
                let command = if spec.clients.is_empty() { "deploy" } else { "apply" };
                output.line(&format!(
                    "Clients need new files, from provision {command} or provision pki issue."
                ));
                start_backup(spec, "the new CA", output);
                return Ok(Exit::Done);
            }
            RotationProgress::Waiting { phase, pending } if clock::now() >= deadline => {
                bar.clear();
                for member in &pending {
                    let facts = json!({ "waiting_for": member });
                    let text = format!("waiting for {member}");
                    output.log(StepStatus::Pending, PHASE, &text, facts);
                }
                output.result(RotationResult {
                    rotated: false,
                    phase: Some(phase),
                    waiting: Some(pending.len()),
                });
                output.line("They take this step at their next renewal. Next: provision pki renew on each of them (or wait for the timers), then here again: provision pki rotate-ca");
                return Ok(Exit::PartlyDone);
            }
            RotationProgress::Waiting { pending, .. } => {
                bar.message(&format!("waiting for {}", pending.join(", ")));
                std::thread::sleep(ROTATION_POLL);
            }
        }
    }
}
