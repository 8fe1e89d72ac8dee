//! `provision status`: one sentence, one command, and the state of configuration, units, member and backups.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::status_rows::{self, QUERY_TIMEOUT, Rows, next_elapse, wanted_units};
use crate::client::contact::other_peer_urls;
use crate::clock;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::TimeSpan;
use crate::diagnosis::{self, Finding, Situation, State};
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::host::arguments::{ClusterArgument, GlobalArguments};
use crate::host::prepare::{PreparedTarget, WhenMissing, prepare, spec_and_record};
use crate::output::Output;
use crate::setup::{drop_ins, store, unit_overrides};
use crate::status::live::{self, ClusterQuery};

#[derive(Debug, Args)]
pub(crate) struct StatusArguments {
    /// Refresh continuously, for all members: redrawn on a terminal, otherwise one line each time
    #[arg(long, conflicts_with = "cluster")]
    watch: bool,
    /// Time between two refreshes
    #[arg(long, requires = "watch", value_name = "TIME", default_value = "2s")]
    every: TimeSpan,
    /// Exit after this many refreshes; by default only Ctrl-C ends it
    #[arg(long, requires = "watch", value_name = "NUMBER")]
    times: Option<u64>,
    #[command(flatten)]
    all_hosts: ClusterArgument,
    /// With --cluster: print every row of every host
    #[arg(long, requires = "cluster")]
    all: bool,
    /// Show pending changes in the description of the server's unit; used by a unit
    #[arg(long, conflicts_with_all = ["watch", "cluster"], hide = true)]
    describe_unit: bool,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &StatusArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.describe_unit {
        return super::status_unit::run(global);
    }
    if let Some(file) = &arguments.all_hosts.cluster {
        return super::status_cluster::run(file, arguments.all, output);
    }

    // A server may also run on a host without systemd, such as a container.
    let prepared = match prepare(global, WhenMissing::Refuse) {
        Err(error) if matches!(error.downcast_ref(), Some(HostError::NoSystemd)) => None,
        prepared => Some(prepared?),
    };
    match prepared {
        Some(prepared) if arguments.watch => watch(&prepared, arguments, output),
        None if arguments.watch => {
            let text = "status --watch also shows units, but systemd is not running on this host";
            Err(CommandError::usage(text).hint(Hint::run(
                "without --watch, it shows the rest",
                shell_command!["provision", "status"],
            )))
        }
        prepared => show(global, prepared.as_ref(), output),
    }
}

/// Prints the diagnosis, and then the rows.
fn show(global: &GlobalArguments, prepared: Option<&PreparedTarget>, output: &Output) -> Result<Exit, CommandError> {
    let (spec, record) = spec_and_record(global)?;
    let mut observation = diagnosis::observe(&spec);
    // The greeting cannot wait for the bucket, so the observation does not ask it. A failure has its own row.
    let is_reinstalled = |prepared| store::backup_of_lost_host(prepared, output).is_ok_and(|time| time.is_some());
    observation.has_served |= prepared.is_some_and(is_reinstalled);

    let mut rows = Rows::default();
    let verdicts = status_rows::gather(global, &spec, record.as_ref(), prepared, &mut rows)?;

    let mut situation = Situation::of_host(&spec, observation.clone());
    situation.symptoms.clone_from(&rows.symptoms);
    // The rows come from later requests, and include a read through the member.
    let has_failed_row = !(verdicts.healthy && verdicts.cluster_healthy && verdicts.conditions_healthy);
    if has_failed_row && situation.diagnose().failure().is_none() {
        let log = shell_command!["journalctl", "-u", "holdfast"];
        situation
            .symptoms
            .push(Finding::new(State::Degraded, "the member is not healthy", log));
    }
    let diagnosis = situation.diagnose();

    output.line(&format!("{}\n", diagnosis.headline()));
    rows.print(output);
    if let Some(prepared) = prepared {
        drop_ins::show_ineffective(prepared, output);
        unit_overrides::warn(prepared, output);
    }

    let mut result = json!(verdicts);
    result["diagnosis"] = diagnosis.json();
    result["observation"] = json!(observation);
    output.result(result);
    Ok(match diagnosis.exit() {
        Exit::ChangesPending if verdicts.plan_exit != Exit::Done => verdicts.plan_exit,
        exit => exit,
    })
}

/// Refreshes the status, `--times` times if that is given. The last state determines the exit code.
fn watch(prepared: &PreparedTarget, arguments: &StatusArguments, output: &Output) -> Result<Exit, CommandError> {
    let spec = &prepared.configuration.spec;
    let is_drawn = output.is_interactive();
    let every = arguments.every.as_duration();
    let peers = other_peer_urls(spec, prepared.record());
    let query = ClusterQuery {
        spec,
        peers: &peers,
        // The timeout is half of the refresh interval, because a refresh has two rounds of queries: one for the list of
        // members, then one to each member.
        timeout: (every / 2).clamp(Duration::from_secs(1), QUERY_TIMEOUT),
    };
    let mut refreshes = 0;
    loop {
        let start_time = clock::now();
        let snapshot = live::gather(query, &prepared.host, &wanted_units(spec), next_elapse)?;
        refreshes += 1;
        output.event(live::render_json(&snapshot));
        if is_drawn {
            let lines = live::render_table(&snapshot, &|code, text| output.paint(code, text));
            output.redraw(&lines);
        } else {
            output.line(&live::render_line(&snapshot));
        }
        // The loop also ends when the reader has closed the output pipe.
        if arguments.times.is_some_and(|times| refreshes >= times) || output.has_write_error() {
            return Ok(if snapshot.is_healthy() {
                Exit::Done
            } else {
                Exit::Unhealthy
            });
        }
        std::thread::sleep(every.saturating_sub(start_time.elapsed()));
    }
}
