//! `provision teardown`: takes a whole cluster out of service. It deletes nothing, so `deploy` can undo it.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::retirement::DISABLE_UNITS;
use super::steps::Executor;
use super::{DeployArguments, RunState, survey};
use crate::command::CommandError;
use crate::command::confirm::{confirm, finish_plan_only};
use crate::deploy::fleet::{Fleet, read_file};
use crate::deploy::split::describe_foreign;
use crate::deploy::{DeployError, Input, SecretsDir};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::output::{Output, StepStatus};

const PHASE: &str = "teardown";

#[derive(Debug, Args)]
pub(crate) struct TeardownArguments {
    /// The cluster's file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// The cluster's name (cluster.token), to continue without a prompt
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
    /// Skip the last backup
    #[arg(long)]
    no_backup: bool,
}

pub(crate) fn run(
    global: &GlobalArguments,
    request: &TeardownArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let mut file = read_file(global, &request.file)?;
    file.packages.clear();
    let arguments = DeployArguments::defaults(&file.path);
    let secrets = SecretsDir::beside(&file.path);
    let mut fleet = Fleet::new(&file, (!request.plan).then_some(arguments.wait.as_duration()))?.log_in(output)?;
    let hosts = survey::observe(&mut fleet, false, output)?;
    let intent = RunState::new(&arguments).intent(&arguments, &secrets)?;
    if let Some(problem) = hosts.iter().find_map(|host| describe_foreign(host, &intent)) {
        return Err(DeployError::new(Exit::RefusedForSafety, problem).into());
    }
    let executor = Executor {
        fleet: &fleet,
        hosts: &hosts,
        secrets: &secrets,
        arguments: &arguments,
        output,
    };
    let saving = hosts
        .iter()
        .position(|host| host.state.is_leader() && !request.no_backup);
    if let Some(index) = saving {
        executor.show(StepStatus::Pending, index, PHASE, "make a last backup");
    } else if !request.no_backup {
        let text = "no last backup is made, because no member is the leader. The data stays on the hosts";
        output.log(StepStatus::Warning, PHASE, text, json!({}));
    }
    for (index, host) in hosts.iter().enumerate() {
        let mut text = "stop and disable all units".to_owned();
        if !host.state.connecting.is_empty() {
            text = format!("{text}; its recent clients are {}", host.state.connecting.join(", "));
        }
        executor.show(StepStatus::Pending, index, PHASE, &text);
    }
    if request.plan {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    confirm(
        hosts[0].entry.spec.token.as_str(),
        request.confirm.as_deref(),
        "stopping the cluster",
        output,
    )?;

    let bar = output.bar(PHASE);
    if let Some(index) = saving {
        let remote = &fleet.hosts[index];
        bar.message(&format!("making a last backup on {}", remote.entry.name));
        executor.repeat_while_locked(remote, &|_| {}, || {
            remote.provision_as_configured(&["backup", "create"], Input::None, &|_| {})
        })?;
        bar.clear();
        executor.show(StepStatus::Changed, index, PHASE, "made a last backup");
    }
    for (index, remote) in fleet.hosts.iter().enumerate() {
        bar.message(&format!("stopping {}", remote.entry.name));
        remote
            .script(DISABLE_UNITS, &[], Input::None, &|_| {})
            .map_err(|error| DeployError {
                exit: Exit::PartlyDone,
                ..error
            })?;
        bar.clear();
        let spec = &remote.entry.spec;
        let text = format!(
            "stopped; {}, {} and {} stay",
            spec.data_dir, spec.backup.dir, spec.tls.dir
        );
        executor.show(StepStatus::Changed, index, PHASE, &text);
    }
    output.result(json!({ "stopped": hosts.len(), "backed_up": saving.is_some() }));
    output.line("The cluster is stopped, and provision deploy would start it again. To erase it, run apt purge holdfast on each host, and delete those directories.");
    Ok(Exit::Done)
}
