//! `provision pki serve`: signs certificates for other hosts.

use std::cell::Cell;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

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

/// How often to reread the configuration.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct ServeArguments {
    /// The address to listen on
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:2382")]
    listen: SocketAddr,
}

/// Follows changes of the configuration, and fails when `read_spec` cannot read it.
pub(super) fn run(
    read_spec: impl Fn() -> Result<Spec, CommandError>,
    arguments: &ServeArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let mut spec = read_spec()?;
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
    loop {
        let (checked, is_stale) = (Cell::new(clock::now()), Cell::new(false));
        let must_reload = || {
            if checked.get().elapsed() >= CHECK_INTERVAL {
                checked.set(clock::now());
                is_stale.set(!read_spec().is_ok_and(|new| new == spec));
            }
            is_stale.get()
        };
        pki::serve(&CertDir::for_host(&spec.tls), &spec, &listener, must_reload, report)?;
        if !is_stale.get() {
            break;
        }
        spec = read_spec()?;
    }
    output.line("No token is valid any more.");
    output.result(json!({ "served": true }));
    Ok(Exit::Done)
}
