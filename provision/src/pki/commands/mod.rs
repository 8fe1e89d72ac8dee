//! `provision pki`: the cluster's own certificates.

pub(crate) mod common;
mod init;
pub(crate) mod issue;
mod join;
pub(crate) mod renew;
mod renew_client;
pub(crate) mod rotate;
mod serve;
pub(crate) mod sharing;
pub(crate) mod status;
pub(crate) mod token;

use clap::Subcommand;

use crate::command::CommandError;
use crate::config::{Spec, TlsMode};
use crate::exit_code::Exit;
use crate::invocation::arguments::{ClusterArgument, GlobalArguments, WithCluster};
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;
use crate::pki::ReadRecordedCa;

#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Create the cluster's CA on this host, and this host's certificates
    Init,
    /// Create certificates for another host or a client, in a directory to copy there
    Issue(issue::IssueArguments),
    /// Show every certificate: names, days left, who renews it. Exit code 1 if one needs attention
    Status(ClusterArgument),
    /// Renew the certificates that are due; the timer does this every hour
    Renew(WithCluster<renew::RenewArguments>),
    /// On an application's host: renew its certificate if that is due, or install a timer that does
    RenewClient(renew_client::RenewClientArguments),
    /// Sign certificates for new hosts and applications, and share the CA with members; exits when there are none
    Serve(serve::ServeArguments),
    /// Get this host's certificates from the host that signs: TOKEN@HOST:PORT
    Join(join::JoinArguments),
    /// Replace the cluster's CA without downtime; run again to resume
    RotateCa(rotate::RotateArguments),
    /// Complete an interrupted renewal, and replace unusable certificates; the server's unit runs this before each start
    #[command(hide = true)]
    FinishRenewal,
}

pub(crate) fn run(
    global: &GlobalArguments,
    command: &PkiCommand,
    read_recorded: ReadRecordedCa,
    output: &Output,
) -> Result<Exit, CommandError> {
    let spec = || {
        let spec = configuration(global, WhenMissing::Refuse)?.spec;
        require_tls(&spec, command).map(|()| spec)
    };
    match command {
        PkiCommand::RenewClient(arguments) => renew_client::run(arguments, output),
        PkiCommand::Init => init::run(global, &spec()?, read_recorded, output),
        PkiCommand::Issue(arguments) => issue::run(&spec()?, arguments, output),
        PkiCommand::Status(_) => Ok(status::run(&spec()?, output)),
        PkiCommand::Renew(arguments) => renew::run(global, &spec()?, &arguments.local, output),
        PkiCommand::Serve(arguments) => serve::run(spec, arguments, output),
        PkiCommand::Join(arguments) => join::run(global, &spec()?, arguments, output),
        PkiCommand::RotateCa(arguments) => rotate::run(global, &spec()?, arguments, output),
        PkiCommand::FinishRenewal => renew::finish_renewal(global, &spec()?, output),
    }
}

fn require_tls(spec: &Spec, command: &PkiCommand) -> Result<(), CommandError> {
    let message = match (spec.tls.mode, command) {
        (TlsMode::ClusterCa, _) | (TlsMode::Files, PkiCommand::Status(_)) => return Ok(()),
        (TlsMode::Files, PkiCommand::Renew(_) | PkiCommand::FinishRenewal) if spec.tls.is_renewed() => {
            return Ok(());
        }
        (TlsMode::Off, _) => {
            "[tls] is off; set tls.mode = \"cluster-ca\" in the configuration, and https:// addresses in [listen]"
        }
        (TlsMode::Files, _) => {
            "tls.mode is \"files\": the certificates are created and renewed elsewhere; with tls.mode = \"cluster-ca\" provision does this"
        }
    };
    Err(CommandError::usage(message.to_owned()))
}
