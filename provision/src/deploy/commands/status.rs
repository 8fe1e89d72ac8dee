//! Collects what `provision status --cluster` shows.

use std::path::Path;
use std::time::Duration;

use super::all_hosts::{HostReply, PHASE, WAITING_FOR_ALL, reading_within};
use crate::client::parallel_map;
use crate::cluster_file::ClusterFile;
use crate::cluster_file::history::{self, History};
use crate::command::{CommandError, shell_command};
use crate::deploy::context::{Context, member_without_report};
use crate::deploy::results::ObservedHost;
use crate::deploy::{earlier_releases, situation};
use crate::diagnosis::{Member, Situation};
use crate::output::Output;
use crate::remote::{Outcome, Remote, Reply};

pub(crate) struct ClusterStatus {
    /// The replies to `provision status --json`.
    pub(crate) replies: Vec<HostReply>,
    pub(crate) situation: Situation,
    /// When and by whom the cluster was last deployed.
    pub(crate) deployed: Option<String>,
}

/// A host that needs longer than `limit` cannot be observed.
pub(crate) fn collect(path: &Path, limit: Duration, output: &Output) -> Result<ClusterStatus, CommandError> {
    let context = Context::new(ClusterFile::read(path)?, reading_within(limit), output)?;
    let bar = output.bar(PHASE);
    bar.message(WAITING_FOR_ALL);
    let reports = parallel_map(&context.remotes, |host| {
        let reply = host
            .probe(&[])
            .and_then(|()| host.provision_text(&["status", "--json"], &|_| {}));
        let member = reply
            .clone()
            .and_then(|reply| member(host, &reply))
            .unwrap_or_else(|error| member_without_report(host, &error));
        let history = reply.as_ref().ok().and_then(|_| host.read_record(history::PATH).ok()?);
        ((host.name().to_owned(), reply), member, history)
    });
    let (replies, members, copies): (Vec<HostReply>, Vec<Member>, Vec<Option<History>>) = reports.into_iter().collect();

    let history = History::newest(copies.iter().flatten(), &context.file);
    let deployed = match history.last_finished() {
        Some(_) if history.unfinished().is_some() => None,
        Some(last) if last.entries == context.file.entries => Some(format!("Last deployed {last}, from this file.")),
        Some(last) => Some(format!("Last deployed {last}, from another version of the file.")),
        None if replies.iter().all(|(_, reply)| reply.is_ok()) => Some(format!(
            "No finished deployment is recorded. To see what differs on the hosts, run: {}",
            shell_command!["provision", "deploy", context.file_argument(), "--plan"]
        )),
        None => None,
    };
    Ok(ClusterStatus {
        situation: situation::of_members(&context, members, &history),
        replies,
        deployed,
    })
}

fn member(host: &Remote, reply: &Reply) -> Result<Member, CommandError> {
    let report = Outcome::new(host.name(), reply).result::<ObservedHost>();
    match report.map(|report| report.observation) {
        Ok(observation) if observation.probe.is_some() => Ok(Member::observed(host.name(), observation)),
        observation => earlier_releases::status::member(host, reply, observation.ok()),
    }
}
