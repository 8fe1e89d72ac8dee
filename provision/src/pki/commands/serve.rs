//! `provision pki serve`: signs certificates for other hosts.

use std::cell::Cell;
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;

use super::common::PHASE;
use super::renew::can_replace_unusable;
use crate::clock;
use crate::command::CommandError;
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::host::{Target, UnitAction, file_error, systemd};
use crate::output::{Output, StepStatus};
use crate::pki::results::SignerRun;
use crate::pki::{self, Admission, CertDir, ConnectionOutcome};

/// How often to reread the configuration.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a renewal that has failed, or that another command has deferred.
const RENEWAL_RETRY: Duration = Duration::from_secs(30);
const RENEWAL_UNIT: &str = "holdfast-cert-renew.service";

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
    cert_dir.authority()?;
    if pki::admission(&cert_dir, &spec, clock::unix_seconds())? == Admission::Closed {
        output.line(
            "No token is valid and no host has joined, so there is nothing to serve. Next: provision token create",
        );
        output.result(SignerRun { served: false });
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
    let renewal_requested = Cell::new(None);
    loop {
        let (checked, is_stale) = (Cell::new(clock::now()), Cell::new(false));
        let must_reload = || {
            if checked.get().elapsed() >= CHECK_INTERVAL {
                checked.set(clock::now());
                is_stale.set(!read_spec().is_ok_and(|new| new == spec));
                request_renewal_if_needed(&spec, &renewal_requested, output);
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
    output.result(SignerRun { served: true });
    Ok(Exit::Done)
}

/// The host may get another address at any time, and its clients cannot wait for the timer.
fn request_renewal_if_needed(spec: &Spec, last_request: &Cell<Option<Instant>>, output: &Output) {
    let is_too_soon = last_request.get().is_some_and(|time| time.elapsed() < RENEWAL_RETRY);
    if is_too_soon || !systemd::is_running() || !can_replace_unusable(spec) {
        return;
    }
    last_request.set(Some(clock::now()));
    if let Err(error) = systemd::run_unit_action(&Target::Live, RENEWAL_UNIT, UnitAction::Start) {
        output.log(StepStatus::Warning, PHASE, &error.to_string(), json!({}));
    }
}
