//! `provision restore` and `provision deploy --restore`: take a member or a whole cluster back to a stored state.

use clap::Args;

use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::deploy::commands::deploy::DeployArguments;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;
use crate::recovery::cluster::stored::Wanted;
use crate::recovery::cluster::{self, Task};
use crate::recovery::host::rebuild::{LocationArguments, Rebuild};
use crate::recovery::host::selection::SourceArguments;
use crate::recovery::host::{ThisHost, refuse_restore_of_serving_member};
use crate::recovery::pipeline;
use crate::recovery::request::{Goal, Request};

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    #[command(flatten)]
    source: SourceArguments,
    /// All members of the new cluster, the same on each of their hosts; defaults to this member alone
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Raise the revision by this number; 0 keeps it. By default it rises above any that a client has seen
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// Print the plan and change nothing; the cluster may be running
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// The cluster's name (cluster.token), to confirm without a prompt
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
    /// Consent to a loss without a prompt, as the refusal prints it; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    allow: Vec<Consent>,
    #[command(flatten)]
    locations: LocationArguments,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RestoreArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let configuration = configuration(global, WhenMissing::Refuse)?;
    let mut rebuild = Rebuild::new(&configuration.spec, &arguments.locations, output)?;
    rebuild.bump = arguments.bump_revision;
    if let Some(members) = &arguments.initial_cluster {
        rebuild.initial_cluster.clone_from(members);
    }
    if !rebuild.is_alone() {
        arguments.source.require_same_on_all_hosts()?;
    }

    // The advice of this refusal stops the cluster, so it must not precede an error in the arguments or in the backup.
    let refusal = if arguments.plan {
        None
    } else {
        refuse_restore_of_serving_member(&rebuild).err()
    };
    let request = Request {
        goal: arguments.source.goal(),
        is_plan: arguments.plan,
        from_cluster: None,
        confirmation: if refusal.is_some() {
            None
        } else {
            arguments.confirm.clone()
        },
        consents: arguments.allow.clone(),
    };
    let mut host = ThisHost::new(global, &request, &rebuild, Some(&arguments.source));
    host.refusal = refusal;
    pipeline::run(&mut host, &request, output)
}

/// `what` is the value of `--restore`.
pub(crate) fn run_on_cluster(arguments: &DeployArguments, what: &str, output: &Output) -> Result<Exit, CommandError> {
    let (wanted, from_cluster) = (Wanted::parse(what)?, arguments.from_cluster);
    if matches!(wanted, Wanted::File(_)) && from_cluster.is_some() {
        return Err(CommandError::usage(
            "--from-cluster cannot be used with a snapshot file",
        ));
    }
    let (context, run) = arguments.open(output)?;

    let request = Request {
        goal: if wanted == Wanted::Latest {
            Goal::RestoreLatest
        } else {
            Goal::RestoreNamed
        },
        is_plan: run.is_preview,
        from_cluster,
        confirmation: arguments.confirm.clone(),
        consents: run.intent.consents.clone(),
    };
    let of_cluster = from_cluster.map(|id| format!(" of {id}")).unwrap_or_default();
    let description = format!("restore {what}{of_cluster}");
    cluster::run(&context, run, request, &Task::Restore { wanted, description })
}
