//! `provision teardown`: takes a whole cluster out of service. It deletes nothing, so `deploy` can undo it.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::command::CommandError;
use crate::command::confirm::{confirm, finish_plan_only};
use crate::deploy::DeployError;
use crate::deploy::context::{Context, Options};
use crate::deploy::converge::Run;
use crate::deploy::execute::send_until_unlocked;
use crate::deploy::file::ClusterFile;
use crate::deploy::observe::observe;
use crate::deploy::plan::refuse_foreign;
use crate::deploy::remote::{Request, Script};
use crate::exit_code::Exit;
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

pub(crate) fn run(request: &TeardownArguments, output: &Output) -> Result<Exit, CommandError> {
    let options = Options {
        takes_locks: !request.plan,
        ..Options::changing()
    };
    let context = Context::open(ClusterFile::read(&request.file)?, options, output)?;
    let hosts = observe(&context)?;
    refuse_foreign(&hosts, &Run::default().intent(&context)?)?;
    let saving = hosts.iter().find(|host| host.state.is_leader() && !request.no_backup);
    if let Some(host) = saving {
        context.show(StepStatus::Pending, host.name(), PHASE, "make a last backup");
    } else if !request.no_backup {
        let text = "no last backup is made, because no member is the leader. The data stays on the hosts";
        context.warn(PHASE, text);
    }
    for host in &hosts {
        let mut text = "stop and disable all units".to_owned();
        if !host.state.connecting.is_empty() {
            text = format!("{text}; its recent clients are {}", host.state.connecting.join(", "));
        }
        context.show(StepStatus::Pending, host.name(), PHASE, &text);
    }
    if request.plan {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    confirm(
        context.file.name.as_str(),
        request.confirm.as_deref(),
        "stopping the cluster",
        output,
    )?;

    let bar = output.bar(PHASE);
    if let Some(host) = saving {
        bar.message(&format!("making a last backup on {}", host.name()));
        send_until_unlocked(
            &context,
            &host.remote,
            Request::CreateBackup { is_local: false },
            &|_| {},
        )?
        .success()?;
        bar.clear();
        context.show(StepStatus::Changed, host.name(), PHASE, "made a last backup");
    }
    for host in &hosts {
        bar.message(&format!("stopping {}", host.name()));
        host.remote.run(&Script::DisableUnits).map_err(|error| DeployError {
            exit: Exit::PartlyDone,
            ..error
        })?;
        bar.clear();
        let spec = host.spec();
        let text = format!(
            "stopped; {}, {} and {} stay",
            spec.data_dir, spec.backup.dir, spec.tls.dir
        );
        context.show(StepStatus::Changed, host.name(), PHASE, &text);
    }
    output.result(json!({ "stopped": hosts.len(), "backed_up": saving.is_some() }));
    output.line("The cluster is stopped, and provision deploy would start it again. To erase it, run apt purge holdfast on each host, and delete those directories.");
    Ok(Exit::Done)
}
