//! `provision pki serve`: signs certificates for other hosts.

use std::net::{SocketAddr, TcpListener};

use clap::Args;
use serde_json::json;

use super::common::PHASE;
use crate::clock;
use crate::command::CommandError;
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::host::file_error;
use crate::output::{Output, StepStatus};
use crate::pki::{self, Admission, CertDir, ConnectionOutcome};

#[derive(Debug, Args)]
pub(crate) struct ServeArguments {
    /// The address to listen on
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:2382")]
    listen: SocketAddr,
}

pub(super) fn run(spec: &Spec, arguments: &ServeArguments, output: &Output) -> Result<Exit, CommandError> {
    let cert_dir = CertDir::for_host(&spec.tls);
    let listen = arguments.listen;
    if pki::admission(&cert_dir, clock::unix_seconds())? == Admission::Closed {
        output.line(
            "No token is valid and no host has joined, so there is nothing to serve. Next: provision token create",
        );
        output.result(json!({ "served": false }));
        return Ok(Exit::Done);
    }
    let listener = TcpListener::bind(listen).map_err(file_error("listen on", listen))?;
    output.progress(&format!("Signing certificates for other hosts on {listen}"));
    let report = |ConnectionOutcome { from, result }: &ConnectionOutcome| {
        let facts = json!({ "from": from });
        let (status, text) = match result {
            Ok(what) if what.is_empty() => return,
            Ok(what) => (StepStatus::Changed, format!("{what} ({from})")),
            Err(why) => (StepStatus::Warning, format!("{from}: {why}")),
        };
        output.log(status, PHASE, &text, facts);
    };
    pki::serve(&cert_dir, spec, &listener, || false, report)?;
    output.line("No token is valid any more.");
    output.result(json!({ "served": true }));
    Ok(Exit::Done)
}
