//! The two ends of the read-only login that are on a host. [`crate::remote::read_only`] shows the way of a query.
//!
//! The holder of the login is not trusted. Only [`answer`] decides what root does for it.

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use provision_base::subprocess::Subprocess;
use serde_json::{Value, json};

use super::request;
use crate::command::{CommandError, Hint};
use crate::config::load::CONFIG_BYTES_MAX;
use crate::deploy::read_only::{confine, publish};
use crate::deploy::requests::READ_ONLY_HANDLERS;
use crate::exit_code::Exit;
use crate::host::{HostError, file_error};
use crate::output::Output;
use crate::paths::{READ_ONLY_SOCKET, TEXTFILE_DIR};
use crate::remote::read_only::{Query, RELAY_FLAG};
use crate::remote::request::{Envelope, Failure, Settings};
use crate::remote::{MARKER, PROBE, Reply};

/// Settings of the largest size, escaped as JSON. A longer query is cut off, and so cannot be parsed.
const QUERY_BYTES_MAX: u64 = 4 * CONFIG_BYTES_MAX as u64;
/// The relay never keeps the service waiting. Another client of the socket must not either.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// The forced command of the login: passes standard input to the socket, and prints the answer.
pub(super) fn relay(output: &Output) -> Result<Exit, CommandError> {
    let requested = std::env::var("SSH_ORIGINAL_COMMAND").unwrap_or_default();
    if !requested.contains(RELAY_FLAG) {
        return Err(CommandError::refused(
            "this login serves only provision deploy --plan and provision status --cluster, each with --read-only",
        ));
    }

    // The query is complete before the service starts, so a slow client holds up no other.
    let query = read_query(std::io::stdin()).map_err(CommandError::caused_by)?;
    let answer = forward(&query).unwrap_or_else(|error| {
        let error = CommandError::from(error).hint(Hint::text("to repair the login, deploy with one that has sudo"));
        json!(Err::<(), _>(Failure::of(&error))).to_string()
    });
    output.raw(&format!("\n{MARKER}\n{answer}\n"));
    Ok(Exit::Done)
}

fn read_query(input: impl Read) -> std::io::Result<Vec<u8>> {
    let mut query = Vec::new();
    input.take(QUERY_BYTES_MAX).read_to_end(&mut query)?;
    Ok(query)
}

fn forward(query: &[u8]) -> Result<String, HostError> {
    let exchange = |mut stream: UnixStream| {
        stream.write_all(query)?;
        stream.shutdown(std::net::Shutdown::Write)?;
        std::io::read_to_string(stream)
    };
    UnixStream::connect(READ_ONLY_SOCKET)
        .and_then(exchange)
        .map_err(file_error("use", READ_ONLY_SOCKET))
}

/// Answers one connection. Standard input is the listening socket, and systemd starts the service again for the next one.
pub(super) fn accept() -> Result<Exit, CommandError> {
    let serve = || {
        let listener = UnixListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(false)?;
        let (mut stream, _) = listener.accept()?;
        stream.set_read_timeout(Some(TRANSFER_TIMEOUT))?;
        stream.set_write_timeout(Some(TRANSFER_TIMEOUT))?;

        let answer = answer(&read_query(&stream)?).map_err(|error| Failure::of(&error));
        stream.write_all(json!(answer).to_string().as_bytes())
    };
    serve().map_err(file_error("serve", READ_ONLY_SOCKET))?;
    Ok(Exit::Done)
}

fn answer(query: &[u8]) -> Result<Value, CommandError> {
    let query = serde_json::from_slice(query);
    match query.map_err(|error| CommandError::usage(format!("cannot read the query: {error}")))? {
        Query::Probe => Ok(json!(run(Subprocess::new("sh").args(["-c", PROBE]))?.stdout)),
        Query::Status { is_json } => {
            let program = std::env::current_exe().map_err(CommandError::caused_by)?;
            let status = Subprocess::new(program).arg("status").args(is_json.then_some("--json"));
            Ok(json!(run(status)?))
        }
        Query::File(path) => Ok(json!(publish::file(&path)?)),
        Query::ImageLayers => Ok(json!(publish::image_layers()?)),
        Query::HasNodeExporter => Ok(json!(Path::new(TEXTFILE_DIR).is_dir())),
        Query::Request {
            release,
            name,
            envelope,
        } => {
            request::require_release(&release)?;
            let handler = READ_ONLY_HANDLERS.iter().find(|handler| handler.name == name);
            let handler = handler
                .ok_or_else(|| CommandError::refused(format!("a read-only login cannot send the request {name}")))?;
            let settings = match envelope.settings {
                Settings::Sent(text) => Settings::Sent(confine::on_this_host(&text)?),
                of_host @ (Settings::Applied | Settings::Edited) => of_host,
            };

            // The steps show the content of files.
            let mut outcome = request::serve(handler, Envelope { settings, ..envelope });
            outcome.steps.clear();
            Ok(json!(outcome))
        }
    }
}

fn run(program: Subprocess) -> Result<Reply, CommandError> {
    let output = program.run_unchecked().map_err(CommandError::caused_by)?;
    Ok(Reply {
        code: output.status.code().unwrap_or(Exit::Failed.code().into()),
        stdout: output.stdout_text(),
        stderr: output.stderr,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{paths, version};

    #[track_caller]
    fn assert_refused(query: &Query) {
        let error = answer(json!(query).to_string().as_bytes()).expect_err("refused");
        assert_eq!(error.exit(), Exit::RefusedForSafety, "{error}");
    }

    /// A new request is refused unless it is added here, after a review of what it does and returns.
    #[test]
    fn only_the_reviewed_requests_are_served() {
        let reviewed = ["Inspect", "Plan", "PreviewChecks", "Rehearse", "FindDrift"];
        let names = request::HANDLERS.into_iter().flatten().map(|handler| handler.name);
        for name in names.filter(|name| !reviewed.contains(name)) {
            assert_refused(&Query::Request {
                release: version::release(version::current()).to_owned(),
                name: name.to_owned(),
                envelope: Envelope {
                    command_line: Vec::new(),
                    operation: None,
                    settings: Settings::Applied,
                    request: Value::Null,
                },
            });
        }
    }

    #[test]
    fn only_the_published_files_are_read() {
        let through_published = format!("{}/../pki/ca.key", paths::APPLIED_CONFIG);
        for path in [
            "/etc/passwd",
            paths::ENVIRONMENT_FILE,
            paths::STATE_FILE,
            &through_published,
            "",
        ] {
            assert_refused(&Query::File(path.to_owned()));
        }
    }
}
