//! `provision recover`: gets back to one healthy cluster, with the newest data.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::cluster_file::ClusterFile;
use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::config::{ClusterId, StoragePrefix};
use crate::deploy::applied_settings;
use crate::deploy::context::{AbsentHosts, Context, Options, PackageUse};
use crate::deploy::converge::Run;
use crate::deploy::plan::Intent;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;
use crate::recovery::cluster::{self, Task};
use crate::recovery::host::ThisHost;
use crate::recovery::host::rebuild::{LocationArguments, Rebuild};
use crate::recovery::pipeline;
use crate::recovery::request::{Goal, Request};

#[derive(Debug, Args)]
pub(crate) struct RecoverArguments {
    /// Compare and recover all hosts of this file over ssh; see provision deploy
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_service", "dir"])]
    cluster: Option<PathBuf>,
    /// Print the comparison and the plan, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Continue with one member alone, as a new cluster, even if a quorum could start; refused while there is a leader
    #[arg(long)]
    force_new_cluster: bool,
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

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &RecoverArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let removals = arguments.remove.iter().cloned().map(Consent::Remove);
    let request = Request {
        goal: if arguments.force_new_cluster {
            Goal::ForceNewCluster
        } else {
            Goal::Recover
        },
        is_plan: arguments.plan,
        from_cluster: arguments.from_cluster,
        confirmation: arguments.confirm.clone(),
        consents: arguments.allow.iter().cloned().chain(removals).collect(),
    };
    if let Some(path) = &arguments.cluster {
        let (context, run) = arguments.open(path, &request, output)?;
        return cluster::run(&context, run, request, &Task::Recover);
    }

    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let rebuild = Rebuild::new(&spec, &arguments.locations, output)?;
    pipeline::run(&mut ThisHost::new(global, &request, &rebuild, None), &request, output)
}

impl RecoverArguments {
    /// Logs in to the hosts.
    fn open<'a>(&self, path: &Path, request: &Request, output: &'a Output) -> Result<(Context<'a>, Run), CommandError> {
        let options = Options {
            packages: PackageUse::WhereMissing,
            absent_hosts: AbsentHosts::BareOrUnreachable,
            ..Options::changing()
        };
        let mut context =
            Context::open(ClusterFile::read(path)?, options, output).map_err(CommandError::before_any_change)?;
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
