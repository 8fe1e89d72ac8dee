//! `provision pki renew`: renews this host's certificates.

use std::path::Path;

use clap::Args;
use serde_json::json;

use super::common::{PHASE, show_issued};
use super::sharing;
use crate::client::contact::own_peer;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Cluster, LeafRole, Spec, TlsMode};
use crate::exit_code::Exit;
use crate::host::clock::sync::{ClockSync, clock_sync};
use crate::host::files::lock;
use crate::host::network::addresses::missing_address;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::lock_host;
use crate::output::{Output, StepStatus};
use crate::pki::results::RenewedCertificates;
use crate::pki::{self, CaCopy, CertDir, KeyPolicy, TokenStore, own_applications};
use crate::{clock, paths};

#[derive(Debug, Args)]
pub(crate) struct RenewArguments {
    /// Renew all of them, even if not due. This also confirms the time on the clock
    #[arg(long)]
    pub(crate) all: bool,
    /// Renew all of them with new keys, in case the old keys were exposed. A client that is reading its certificate
    /// and key at this moment has to read them again
    #[arg(long)]
    pub(crate) new_keys: bool,
}

pub(super) fn run(
    global: &GlobalArguments,
    spec: &Spec,
    arguments: &RenewArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let cert_dir = CertDir::for_host(&spec.tls);
    if let Some(dir) = &spec.tls.kubeadm_dir {
        let _lock = lock_host(global)?;
        return renew_kubeadm(dir.as_path(), &cert_dir, spec, arguments, output);
    }

    // `rotate-ca --cluster` asks for new keys before it records the rotation, which another member's copy would undo.
    let shares = if arguments.new_keys {
        Ok(pki::Shares::default())
    } else {
        sharing::fetch(&cert_dir, spec)
    };

    // A damaged record must not let the certificates expire, so its error waits for the renewal.
    let _lock = lock_host(global)?;
    let shared = shares.and_then(|shares| sharing::adopt(&cert_dir, spec, &shares, output));

    let (host, now) = (pki::host_name(), clock::unix_seconds());
    let made = match (arguments.new_keys, arguments.all) {
        (true, _) => pki::renew_all(&cert_dir, spec, &host, now, KeyPolicy::Regenerate),
        (false, true) => pki::renew_all(&cert_dir, spec, &host, now, KeyPolicy::Reuse),
        (false, false) => pki::renew(&cert_dir, spec, &host, now),
    };

    // The time is confirmed even if the signer refuses expired certificates, so that `status` then blames those.
    let confirmed = arguments.all.then(|| pki::confirm_clock(&cert_dir, now));
    delete_expired_tokens(&cert_dir, spec, now, output);
    update_copies(&cert_dir, spec, output);
    let made = made?;
    confirmed.transpose()?;
    show_issued(&made, output);
    shared?;
    output.result(RenewedCertificates { made: made.len() });
    if made.is_empty() {
        output.line("No certificate is due.");
    } else {
        output.line("The server reloads the new files by itself.");
    }
    Ok(Exit::Done)
}

/// The copies of the CA, and of the applications' files. No running client depends on them, so a failure is only a warning.
fn update_copies(cert_dir: &CertDir, spec: &Spec, output: &Output) {
    CaCopy::update_or_warn(spec, output);
    let errors = own_applications::refresh(cert_dir, spec, clock::unix_seconds());
    for error in errors.unwrap_or_else(|error| vec![error]) {
        let text = format!("the files of an application are not current: {error}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
}

/// A failure is only a warning, because the certificates matter more.
fn delete_expired_tokens(cert_dir: &CertDir, spec: &Spec, now: u64, output: &Output) {
    let clock = pki::read_clock(cert_dir, &spec.tls, now);
    if let Err(error) = TokenStore::delete_expired(cert_dir, clock, || clock_sync() == ClockSync::Synchronised) {
        let text = format!("cannot delete the expired join tokens: {error}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
}

fn renew_kubeadm(
    dir: &Path,
    cert_dir: &CertDir,
    spec: &Spec,
    arguments: &RenewArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.new_keys {
        return Err(
            CommandError::usage("--new-keys does not replace kubeadm's keys").hint(Hint::run(
                format!("replace the keys and certificates in {}, then run", dir.display()),
                shell_command!["provision", "pki", "renew"],
            )),
        );
    }
    let now = clock::unix_seconds();
    let renewal = pki::kubeadm::renew(dir, cert_dir, &spec.tls, arguments.all, now);
    for (path, change) in &renewal.changed {
        let text = format!("{} {change}", path.display());
        output.log(StepStatus::Changed, PHASE, &text, json!({ "file": path }));
    }
    if !renewal.errors.is_empty() {
        let mut errors: Vec<String> = renewal.errors.iter().map(ToString::to_string).collect();
        errors.sort();
        errors.dedup();
        return Err(CommandError::failed(errors.join("\n")));
    }
    output.result(RenewedCertificates {
        made: renewal.changed.len(),
    });
    output.line(if renewal.changed.is_empty() {
        "No certificate is due."
    } else {
        "The server and the Kubernetes API server reload the new files automatically."
    });
    Ok(Exit::Done)
}

/// Completes an interrupted renewal. The server cannot start if its certificate and its key come from different
/// renewals. A host with the CA also replaces the certificates that have become unusable, as they may while it is off.
pub(super) fn finish_renewal(global: &GlobalArguments, spec: &Spec, output: &Output) -> Result<Exit, CommandError> {
    let cert_dir = CertDir::for_host(&spec.tls);
    for role in spec.tls.roles() {
        if cert_dir.recover_pair(*role)? {
            let text = format!("the interrupted renewal of {role}.crt is complete now");
            let facts = json!({ "role": role.to_string() });
            output.log(StepStatus::Changed, PHASE, &text, facts);
        }
    }

    // A command that holds the lock is the one that starts the server, and has seen to the certificates.
    if spec.tls.mode != TlsMode::ClusterCa || lock::is_held(paths::HOST_LOCK.as_ref()) {
        return Ok(Exit::Done);
    }
    if (can_replace_unusable(spec) || CaCopy::to_take(&cert_dir, spec)?.is_some())
        && let Ok(_lock) = lock_host(global)
    {
        let made = pki::renew(&cert_dir, spec, &pki::host_name(), clock::unix_seconds())?;
        show_issued(&made, output);
    }
    update_copies(&cert_dir, spec, output);
    Ok(Exit::Done)
}

/// Whether this host has the CA, and a certificate that is not right for it now, or that has the host's former name.
pub(super) fn can_replace_unusable(spec: &Spec) -> bool {
    // A member that has moved gets its certificates before its settings. A renewal would bring the former address back.
    let lost_address = own_peer(spec).and_then(|url| missing_address(&url.parse().ok()?));
    if spec.cluster != Cluster::Single && lost_address.is_some() {
        return false;
    }

    let dir = CertDir::for_host(&spec.tls);
    let missing = || pki::missing_certificates(spec, &dir, &pki::host_name(), clock::unix_seconds());
    let is_renamed = |role: &LeafRole| pki::has_former_host_name(&dir, spec, *role, &pki::host_name());
    dir.has_authority()
        && (missing().is_some_and(|missing| !missing.roles.is_empty()) || spec.tls.roles().iter().any(is_renamed))
}
