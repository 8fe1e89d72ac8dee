//! `provision pki join`: gets this host's certificates from the host that signs.

use clap::Args;

use super::common::{is_first_boot_pending, show_issued};
use crate::clock;
use crate::command::CommandError;
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::host::file_error;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::lock_host;
use crate::output::Output;
use crate::pki::results::IssuedCertificates;
use crate::pki::{self, CertDir, JoinTarget, KeyPolicy};

#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    /// The token that provision token create printed, and the address where provision pki serve listens; with
    /// -, they are read from stdin, where other users cannot see them
    // Parsed later: clap prints invalid values in its errors, and this one is a secret.
    #[arg(value_name = "TOKEN@HOST:PORT")]
    invitation: String,
    /// Replace the keys that this host already has
    #[arg(long)]
    new_keys: bool,
}

pub(super) fn run(
    global: &GlobalArguments,
    spec: &Spec,
    arguments: &JoinArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let invitation = match arguments.invitation.as_str() {
        "-" => std::io::read_to_string(std::io::stdin()).map_err(file_error("read", "stdin"))?,
        given => given.to_owned(),
    };
    let invitation: JoinTarget = invitation.trim().parse().map_err(CommandError::usage)?;
    let _lock = lock_host(global)?;
    let cert_dir = CertDir::for_host(&spec.tls);
    let now = clock::unix_seconds();
    let keys = if arguments.new_keys {
        KeyPolicy::Regenerate
    } else {
        KeyPolicy::Reuse
    };
    let made = pki::join(&cert_dir, spec, &pki::host_name(), &invitation, keys, now)?;
    show_issued(&made, output);
    output.result(IssuedCertificates {
        made: made.len(),
        dir: cert_dir.path().to_owned(),
    });
    output.line(if is_first_boot_pending() {
        "This host has its certificates and continues by itself."
    } else {
        "This host has its certificates. Next: provision bootstrap"
    });
    Ok(Exit::Done)
}
