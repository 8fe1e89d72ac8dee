//! `provision recover`, and the earlier `provision recover-quorum`, which always makes a new cluster.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use crate::cluster_file::ClusterFile;
use crate::command::guard::Consent;
use crate::command::{CommandError, shell_command};
use crate::config::{ClusterId, StoragePrefix};
use crate::deploy::applied_settings;
use crate::deploy::context::{AbsentHosts, Context, Options, PackageUse};
use crate::deploy::converge::Run;
use crate::deploy::plan::Intent;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepStatus};
use crate::recovery::cluster::{self, Task};
use crate::recovery::decision::refusal_with_leader;
use crate::recovery::host::ThisHost;
use crate::recovery::host::rebuild::{LocationArguments, Rebuild};
use crate::recovery::host::units::Locks;
use crate::recovery::pipeline;
use crate::recovery::request::{Goal, Request};
use crate::remote::SurvivorState;
use crate::survey::{Comparison, Reading};

#[derive(Debug, Args)]
pub(crate) struct RecoverArguments {
    /// Compare and recover all hosts of this file over ssh; see provision deploy
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_service", "dir"])]
    cluster: Option<PathBuf>,
    /// Print the comparison and the plan, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// The cluster's name (cluster.token), to confirm without a prompt
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
    /// Consent to a loss without a prompt, as the refusal prints it; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    allow: Vec<Consent>,
    /// Continue with the data of this cluster, if there is more than one candidate
    #[arg(long, value_name = "ID")]
    from_cluster: Option<StoragePrefix>,
    /// With --cluster: confirm that the cluster with this id is the file's, although another one was deployed from it
    #[arg(long, value_name = "ID", requires = "cluster")]
    accept_cluster: Option<ClusterId>,
    /// With --cluster: also apply the file, over changes on the hosts; a copy of those is kept as NAME.orig-TIME
    #[arg(long, requires = "cluster")]
    overwrite_drift: bool,
    /// With --cluster: remove this member, which is no longer in the file; can be repeated
    #[arg(long, value_name = "NAME", requires = "cluster")]
    remove: Vec<String>,
    #[command(flatten)]
    locations: LocationArguments,
}

#[derive(Debug, Args)]
pub(crate) struct RecoverQuorumArguments {
    /// Print this member's term and revision, to compare with the other remaining members, and change nothing
    #[arg(long, conflicts_with = "plan")]
    look: bool,
    #[command(flatten)]
    recover: RecoverArguments,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RecoverArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    arguments.run(global, Goal::Recover, &Task::Recover, output)
}

pub(crate) fn run_for_quorum(
    global: &GlobalArguments,
    arguments: &RecoverQuorumArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let task = if arguments.look { Task::Look } else { Task::Recover };
    arguments.recover.run(global, Goal::RecoverQuorum, &task, output)
}

impl RecoverArguments {
    fn run(&self, global: &GlobalArguments, goal: Goal, task: &Task, output: &Output) -> Result<Exit, CommandError> {
        let removals = self.remove.iter().cloned().map(Consent::Remove);
        let request = Request {
            goal,
            is_plan: self.plan || *task == Task::Look,
            from_cluster: self.from_cluster,
            confirmation: self.confirm.clone(),
            consents: self.allow.iter().cloned().chain(removals).collect(),
        };
        if let Some(path) = &self.cluster {
            let (context, run) = self.open(path, &request, output)?;
            return cluster::run(&context, run, request, task);
        }

        let spec = configuration(global, WhenMissing::Refuse)?.spec;
        let rebuild = Rebuild::new(&spec, &self.locations, output)?;
        if *task == Task::Look {
            return look(&rebuild, output);
        }
        pipeline::run(&mut ThisHost::new(global, &request, &rebuild, None), &request, output)
    }

    /// Logs in to the hosts.
    fn open<'a>(&self, path: &Path, request: &Request, output: &'a Output) -> Result<(Context<'a>, Run), CommandError> {
        let options = Options {
            packages: PackageUse::WhereMissing,
            absent_hosts: AbsentHosts::BareOrUnreachable,
            ..Options::changing()
        };
        let mut context = Context::open(ClusterFile::read(path)?, options, output)?;
        if !self.overwrite_drift {
            applied_settings::keep(&mut context)?;
        }

        let intent = Intent {
            consents: request.consents.clone(),
            accepted_cluster: self.accept_cluster,
            can_accept_cluster: true,
            overwrite_drift: self.overwrite_drift,
            ..Intent::default()
        };
        Ok((context, Run::new(intent, request.is_plan)))
    }
}

fn look(rebuild: &Rebuild<'_>, output: &Output) -> Result<Exit, CommandError> {
    if rebuild.member.describe_if_has_leader().is_some() {
        return Err(refusal_with_leader(shell_command!["provision", "recover"]));
    }
    let mut locks = Locks::default();
    locks.take_for_reading(rebuild)?;
    let found = rebuild.read(Reading::Member, None)?;
    let position = Comparison::of_host(&rebuild.own.name, found.survey)
        .newest()?
        .source
        .position;

    let state = SurvivorState {
        term: position.term,
        applied: position.index,
        revision: position.revision,
        keys: rebuild
            .tool
            .count_keys(&found.snapshot?.snapshot, rebuild.deadline.remaining())
            .ok(),
    };

    let text = format!(
        "data intact: term {}, applied {}, revision {}",
        state.term, state.applied, state.revision
    );
    output.log(StepStatus::Ok, "recover", &text, json!(state));
    output.progress(
        "Run this on every host that still has its data. Recover on the one with the highest term, or if those \
         are equal, the highest applied index.",
    );
    output.result(state);
    Ok(Exit::Done)
}
