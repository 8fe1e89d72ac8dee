//! `holdfast watch`: prints the changes of keys, and resumes on any member when its stream ends.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use bytes::Bytes;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, value_parser};
use holdfast_server::console::print_error;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use proto::holdfastpb::PastPositionRequest;
use proto::holdfastpb::past_client::PastClient;
use tokio::io::Interest;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::RangeArguments;
use super::output::print_line;
use super::responses::KvResponse;
use crate::client::{ClientArguments, Connection, block_on};
use crate::command_line::unsupported;
use crate::failover::{Consistency, RETRY_INTERVAL, SelectError, is_rejection, probe, require_leader};
use crate::output_format::OutputArguments;
use crate::{CommandError, ToolExit};

/// After this time without a response, the member is probed and its progress is requested. The progress keeps the
/// revision at which the watch would resume ahead of compactions while its keys do not change.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between attempts to reach a member.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// The watch ID in responses to progress requests, which concern the whole stream.
const WHOLE_STREAM: i64 = -1;
const KEY_VARIABLE: &str = "ETCDCTL_WATCH_KEY";

/// Print the changes of keys as they happen.
///
/// It runs until it is interrupted. If the member fails, the watch resumes on any of the endpoints, and neither misses
/// nor repeats a change.
#[derive(clap::Args)]
#[command(mut_args = with_key_variables)]
pub(crate) struct Arguments {
    #[command(flatten)]
    keys: RangeArguments,
    /// The first revision to print; 0 starts with the next change.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(i64).range(0..))]
    rev: i64,
    /// Also print the key and its previous value.
    #[arg(long)]
    prev_kv: bool,
    /// Also print the member's periodic notices of the current revision while no key changes.
    #[arg(long)]
    progress_notify: bool,
    /// Only parsed to be refused, like `command`.
    #[arg(short, long, hide = true)]
    interactive: bool,
    #[arg(hide = true)]
    command: Vec<OsString>,
    #[command(flatten)]
    client: ClientArguments,
    #[command(flatten)]
    output: OutputArguments,
}

fn with_key_variables(argument: Arg) -> Arg {
    match argument.get_id().as_str() {
        "name" => argument.env(KEY_VARIABLE),
        "range_end" => argument.env("ETCDCTL_WATCH_RANGE_END"),
        _ => argument,
    }
}

struct Watch<'a> {
    arguments: &'a Arguments,
    key: Bytes,
    range_end: Bytes,
    /// The first revision that has not been printed; 0 until it is known.
    next_revision: i64,
    /// The header with the highest revision so far; `None` until the first stream is created.
    newest: Option<ResponseHeader>,
    /// The cluster's incarnation; `None` until a member reports one.
    incarnation: Option<u64>,
    /// Whether the user has been told that the watch is interrupted.
    is_interrupted: bool,
}

pub(crate) fn run(arguments: &Arguments, matches: &ArgMatches, words: &[OsString]) -> Result<(), ToolExit> {
    // In `etcdctl watch KEY -- COMMAND`, the command must not be taken for the end of a range.
    let is_end_after_separator = words.iter().rev().nth(1).is_some_and(|word| word == "--");
    if !arguments.command.is_empty() || (arguments.keys.range_end.is_some() && is_end_after_separator) {
        return Err(unsupported("watch", "a command after the keys").into());
    }
    if arguments.interactive {
        return Err(unsupported("watch", "--interactive").into());
    }
    let has_variable = std::env::var_os(KEY_VARIABLE).is_some_and(|key| !key.is_empty())
        || matches.value_source("range_end") == Some(ValueSource::EnvVariable);
    if has_variable && matches.value_source("name") == Some(ValueSource::CommandLine) {
        let text = "the keys are named both in the arguments and in ETCDCTL_WATCH_KEY or ETCDCTL_WATCH_RANGE_END; \
                    use only one of the two";
        return Err(CommandError::usage(text).into());
    }
    let (key, range_end) = arguments.keys.bounds(false)?;
    let watch = Watch {
        arguments,
        key,
        range_end,
        next_revision: arguments.rev,
        newest: None,
        incarnation: None,
        is_interrupted: false,
    };
    block_on(async {
        Ok(tokio::select! {
            result = watch.run() => result,
            () = stdout_closed() => Ok(()),
        })
    })?
}

/// Completes when the reader of standard output has gone, so that `| head` ends without waiting for another change.
async fn stdout_closed() {
    let stdout = io::stdout().as_fd().try_clone_to_owned();
    // The unchecked constructor leaves the descriptor in blocking mode. It fails for files, which have no reader.
    if let Ok(stdout) = stdout.and_then(pipe::Sender::from_owned_fd_unchecked)
        && stdout.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

impl Watch<'_> {
    /// Watches until an error that a new stream cannot resolve. Only the start fails if no member is available.
    async fn run(mut self) -> Result<(), ToolExit> {
        let client = &self.arguments.client;
        loop {
            let selected = client.select(&self.key, Consistency::Linearizable, client.deadline()?);
            let (cause, pause) = match selected.await {
                Ok(connection) => (self.stream(&connection).await?, RETRY_INTERVAL),
                Err(SelectError::Unavailable(error)) => (error.to_string(), RECONNECT_INTERVAL),
                Err(SelectError::Rejected(error)) => return Err(error.into()),
            };
            if self.newest.is_none() {
                return Err(CommandError::environment(cause).into());
            }
            if !std::mem::replace(&mut self.is_interrupted, true) {
                print_error(&format!("holdfast watch: {cause}; reconnecting"));
            }
            sleep(pause).await;
        }
    }

    /// Prints the events of one stream. Returns the cause if it ends in a way that allows resuming.
    async fn stream(&mut self, connection: &Connection) -> Result<String, ToolExit> {
        let client = &self.arguments.client;
        let endpoint = &connection.endpoint;
        let ended = |status: Status| {
            if is_rejection(&status) && !client.has_stale_token(status.message()) {
                Err(connection.call_error("watch", &status).into())
            } else if std::error::Error::source(&status).is_some() {
                Ok(format!("the connection to {endpoint} was lost"))
            } else {
                Ok(format!("{endpoint} ended the watch: {}", status.message()))
            }
        };
        let (requests, receiver) = mpsc::channel(1);
        let send = |request| {
            let request_union = Some(request);
            // One waiting progress request is enough, and the end of the stream is noticed by reading it.
            let _ = requests.try_send(WatchRequest { request_union });
        };
        send(RequestUnion::CreateRequest(WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            start_revision: self.next_revision,
            prev_kv: self.arguments.prev_kv,
            progress_notify: self.arguments.progress_notify,
            ..WatchCreateRequest::default()
        }));
        let mut request = connection.request(ReceiverStream::new(receiver));
        require_leader(&mut request);
        let mut watches = WatchClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut responses = match timeout(client.command_timeout, watches.watch(request)).await {
            Ok(Ok(responses)) => responses.into_inner(),
            Ok(Err(status)) => return ended(status),
            Err(_) => return Ok(client.timed_out(endpoint)),
        };
        loop {
            match timeout(IDLE_INTERVAL, responses.message()).await {
                Ok(Ok(Some(response))) if client.has_stale_token(&response.cancel_reason) => {
                    return Ok(format!("{endpoint} ended the watch: {}", response.cancel_reason));
                }
                Ok(Ok(Some(response))) => {
                    // Check after the stream exists, so that no restore fits between the check and the stream.
                    if response.created && !response.canceled {
                        match timeout(client.command_timeout, incarnation(connection)).await {
                            Ok(Ok(found)) => self.check_incarnation(endpoint, found)?,
                            Ok(Err(status)) => return ended(status),
                            Err(_) => return Ok(client.timed_out(endpoint)),
                        }
                    }
                    self.receive(endpoint, &response)?;
                }
                Ok(Ok(None)) => return Ok(format!("{endpoint} ended the watch")),
                Ok(Err(status)) => return ended(status),
                Err(_) => {
                    send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
                    // Only the timeout matters: errors also arrive on the stream.
                    let probe = probe(connection, &self.key, Consistency::Serializable);
                    if timeout(client.command_timeout, probe).await.is_err() {
                        return Ok(client.timed_out(endpoint));
                    }
                }
            }
        }
    }

    /// Fails if the cluster was restored since an earlier stream. Its ID and revision need not show that.
    fn check_incarnation(&mut self, endpoint: &str, found: Option<u64>) -> Result<(), ToolExit> {
        match found {
            Some(found) if *self.incarnation.get_or_insert(found) != found => Err(self.cluster_replaced(endpoint)),
            _ => Ok(()),
        }
    }

    fn cluster_replaced(&self, endpoint: &str) -> ToolExit {
        let text = format!(
            "cannot resume at revision {}: {endpoint} belongs to another cluster, or was restored from a backup; \
             read the keys with `holdfast get`, and watch from there",
            self.next_revision
        );
        CommandError::environment(text).into()
    }

    fn receive(&mut self, endpoint: &str, response: &WatchResponse) -> Result<(), ToolExit> {
        let fail = |text: String| Err(CommandError::environment(text).into());
        let next = self.next_revision;
        if response.compact_revision > 0 {
            return fail(format!(
                "revision {next} was compacted, so changes before revision {} are missing; read the keys with \
                 `holdfast get`, and watch from there",
                response.compact_revision
            ));
        }
        if response.canceled {
            return fail(format!("{endpoint} canceled the watch: {}", response.cancel_reason));
        }
        let header = response.header.unwrap_or_default();
        if response.created {
            // The member has just completed a linearizable read, so it has every revision that was seen before.
            if let Some(newest) = self.newest
                && (header.cluster_id != newest.cluster_id || header.revision < newest.revision)
            {
                return Err(self.cluster_replaced(endpoint));
            }
            if next == 0 {
                self.next_revision = header.revision + 1;
            }
            if std::mem::take(&mut self.is_interrupted) {
                print_error(&format!("holdfast watch: resumed at revision {next} on {endpoint}"));
            }
        } else if let Some(last) = response.events.last() {
            // A response has all events of its revisions, because fragments are not requested.
            self.next_revision = last.kv.as_ref().map_or(next, |pair| pair.mod_revision + 1);
            response.print(self.arguments.output)?;
        } else {
            self.next_revision = next.max(header.revision + 1);
            if self.arguments.progress_notify && response.watch_id != WHOLE_STREAM {
                print_line(&format_args!("progress notify: {}", header.revision))?;
                response.print(self.arguments.output)?;
            }
        }
        if self.newest.is_none_or(|newest| newest.revision < header.revision) {
            self.newest = Some(header);
        }
        Ok(())
    }
}

/// The cluster's incarnation; `None` if the member is an etcd, or has had only etcd leaders.
async fn incarnation(connection: &Connection) -> Result<Option<u64>, Status> {
    let request = connection.request(PastPositionRequest {});
    match PastClient::new(connection.channel.clone()).position(request).await {
        Ok(response) => Ok(Some(response.get_ref().incarnation).filter(|id| *id != 0)),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(status),
    }
}
