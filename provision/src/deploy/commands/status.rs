//! `provision status --cluster`: one diagnosis from the reports of all hosts.
//!
//! A host of another release has no part in the diagnosis. Its own report is shown as it is.

use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;

use super::all_hosts::{reading_within, relay_events, show_heading};
use crate::client::parallel_map;
use crate::cluster_file::ClusterFile;
use crate::cluster_file::history::{self, History};
use crate::command::{CommandError, shell_command};
use crate::deploy::context::{Context, Options, member_without_report};
use crate::deploy::observe::inspect;
use crate::deploy::results::ClusterStatusResult;
use crate::deploy::situation;
use crate::diagnosis::{DiskLoss, Member, Observation};
use crate::exit_code::Exit;
use crate::output::{ErrorEvent, Output, StepEvent};
use crate::remote::public::{HostReply, PHASE, WAITING_FOR_ALL};
use crate::remote::{Remote, Reply};
use crate::status::commands::status::StatusArguments;
use crate::status::render::cluster;

/// How long a host may take to report. Its slowest request, the listing of the archive, gives up after a minute.
const HOST_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn run(path: &Path, arguments: &StatusArguments, output: &Output) -> Result<Exit, CommandError> {
    let options = Options {
        is_read_only: arguments.read_only,
        ..reading_within(HOST_TIMEOUT)
    };
    let context = Context::new(ClusterFile::read(path)?, options, output)?;
    let bar = output.bar(PHASE);
    bar.message(WAITING_FOR_ALL);
    let reports = parallel_map(&context.remotes, |host| {
        let reply = host
            .probe(&[])
            .and_then(|()| host.status(output.is_json() || host.machine().other_release().is_none()));
        let member = reply
            .clone()
            .and_then(|reply| member(host, &reply))
            .unwrap_or_else(|error| member_without_report(host, &error));
        let history = reply.as_ref().ok().and_then(|_| host.read_record(history::PATH).ok()?);
        ((host.name().to_owned(), reply), member, history)
    });
    bar.clear();
    let (replies, members, copies): (Vec<HostReply>, Vec<Member>, Vec<Option<History>>) = reports.into_iter().collect();

    let history = History::newest(copies.iter().flatten(), &context.file);
    let situation = situation::of_members(&context, members, &history);
    let diagnosis = situation.diagnose_with_claims();
    if output.is_json() {
        let hosts = relay_events(replies, output);
        output.result(ClusterStatusResult {
            hosts,
            disk_loss: DiskLoss::of_cluster(&situation),
            diagnosis: diagnosis.json(),
        });
        return Ok(diagnosis.exit());
    }

    output.line(&cluster::render(&situation, &diagnosis));
    if let Some(deployed) = describe_deployment(&context, &history, &replies) {
        output.line(&format!("\n{deployed}"));
    }
    for (host, (name, reply)) in context.remotes.iter().zip(&replies) {
        let Ok(reply) = reply else { continue };
        if let Some(release) = host.machine().other_release() {
            output.line("");
            show_heading(&format!("{name}, as its release {release} reports it"), output);
            output.line(format!("{}{}", reply.stdout, reply.stderr).trim_end());
        } else if arguments.all {
            show_heading(name, output);
            for row in reply.stdout.lines().flat_map(serde_json::from_str::<StepEvent>) {
                output.log(row.status, &row.phase, &row.detail, json!({}));
            }
        }
    }
    Ok(diagnosis.exit())
}

/// When and by whom the cluster was last deployed.
fn describe_deployment(context: &Context<'_>, history: &History, replies: &[HostReply]) -> Option<String> {
    match history.last_finished() {
        Some(_) if history.unfinished().is_some() => None,
        Some(last) if last.entries == context.file.entries => Some(format!("Last deployed {last}, from this file.")),
        Some(last) => Some(format!("Last deployed {last}, from another version of the file.")),
        None if replies.iter().all(|(_, reply)| reply.is_ok()) => Some(format!(
            "No finished deployment is recorded. To see what differs on the hosts, run: {}",
            shell_command!["provision", "deploy", context.file_argument(), "--plan"]
        )),
        None => None,
    }
}

fn member(host: &Remote, reply: &Reply) -> Result<Member, CommandError> {
    #[derive(Deserialize)]
    struct LastEvent {
        result: ObservedHost,
    }
    #[derive(Deserialize)]
    struct ObservedHost {
        observation: Observation,
    }

    let exit = Exit::from_code(reply.code);
    if let Some(release) = host.machine().other_release() {
        return Ok(Member::of_other_release(host.name(), release, exit));
    }

    let last = reply.stdout.lines().last().unwrap_or_default();
    if let Ok(LastEvent { result }) = serde_json::from_str(last) {
        return Ok(Member::observed(host.name(), result.observation));
    }

    // A host without a configuration has no status, but it can say whether it has data.
    let error = serde_json::from_str(last).map_or_else(|_| reply.stderr.clone(), |event: ErrorEvent| event.error);
    Ok(Member {
        host_error: Some((exit, error)),
        ..Member::observed(host.name(), inspect(host, &|_| {})?.observation)
    })
}
