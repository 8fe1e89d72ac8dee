//! `provision deploy`: makes the hosts of a cluster's file match it, by running their own commands over ssh.

use std::path::PathBuf;

use clap::Args;

use crate::cluster_file::ClusterFile;
use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::config::{ClusterId, StoragePrefix, TimeSpan};
use crate::deploy::context::{AbsentHosts, Context, DEFAULT_TRIAL, DEFAULT_WAIT, Options, PackageUse, UpgradeOptions};
use crate::deploy::converge::{Run, converge, with_next_step};
use crate::deploy::going_back;
use crate::deploy::plan::Intent;
use crate::exit_code::Exit;
use crate::output::Output;

#[derive(Debug, Args)]
pub(crate) struct DeployArguments {
    /// The cluster's file; provision init-config --hosts writes one
    #[arg(value_name = "FILE", required_unless_present = "cluster")]
    file: Option<PathBuf>,
    /// The cluster's file, as for the other commands
    #[arg(long, hide = true, conflicts_with = "file")]
    cluster: Option<PathBuf>,
    /// Print the plan, run the checks that write nothing, and change nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// With --plan: log in with one of cluster.read_only_keys, which needs no sudo
    #[arg(long, requires = "plan", conflicts_with_all = ["restore", "adopt", "downgrade"])]
    read_only: bool,
    /// With --plan: exit with code 4 on any drift, such as a disabled timer, a drop-in or a user that the file lacks
    #[arg(long, requires = "plan", conflicts_with = "restore")]
    strict: bool,
    /// Remove this member, which is no longer in the file; can be repeated
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
    /// Replace this host's member although the host has data, unless the member is healthy; the data is moved aside
    #[arg(long, value_name = "NAME")]
    replace: Vec<String>,
    /// Leave this host and its member alone, for example while it is unreachable; can be repeated
    #[arg(long, value_name = "NAME", conflicts_with_all = ["restore", "adopt"])]
    skip: Vec<String>,
    /// Confirm that the cluster with this id is the file's, although another one was deployed from it
    #[arg(long, value_name = "ID")]
    accept_cluster: Option<ClusterId>,
    /// Replace etcd with holdfast on the hosts that run it, as provision adopt does
    #[arg(long)]
    adopt: bool,
    /// With --adopt: confirm that no configuration management tool controls etcd any more
    #[arg(long, requires = "adopt")]
    unmanaged: bool,
    /// Create an empty cluster, although one of this name has backups or was deployed from this file before; NAME is
    /// optional unless the bucket may have backups
    #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    recreate: Option<String>,
    /// Consent to a loss without a prompt: revoke:CLIENT, readmit:CLIENT, disable:SETTING, new-ca:CLUSTER, undo:NUMBER or
    /// discard:SOURCE; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    allow: Vec<Consent>,
    /// Restore the cluster: "latest", a time such as "10 minutes ago", the name of a backup, or a snapshot file on this
    /// machine
    #[arg(long, value_name = "WHAT", conflicts_with_all = ["recreate", "adopt", "replace", "remove"])]
    pub(crate) restore: Option<String>,
    /// With --restore: the cluster in the bucket, if there is more than one candidate
    #[arg(long, value_name = "ID", requires = "restore")]
    pub(crate) from_cluster: Option<StoragePrefix>,
    /// With --restore: the cluster's name (cluster.token), to replace existing data without a prompt
    #[arg(long, value_name = "NAME", requires = "restore")]
    pub(crate) confirm: Option<String>,
    /// Overwrite settings and files that were changed on a host; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    overwrite_drift: bool,
    /// Issue no certificates for this machine or the applications, and do not copy the CA's key; for a CI job
    #[arg(long)]
    no_credentials: bool,
    /// Install a package that is older than a host's server
    #[arg(long)]
    downgrade: bool,
    /// Try a version again that was rolled back before; with --restore, repeat a restore that another run has finished
    #[arg(long)]
    again: bool,
    /// How long a new version may take to become healthy on a host before it is rolled back
    #[arg(long, value_name = "TIME", default_value_t = DEFAULT_TRIAL)]
    trial: TimeSpan,
    /// How long each step waits for the cluster's lock and for healthy members
    #[arg(long, value_name = "TIME", default_value_t = DEFAULT_WAIT)]
    wait: TimeSpan,
}

impl DeployArguments {
    fn read_file(&self) -> Result<ClusterFile, CommandError> {
        let path = self.file.as_ref().or(self.cluster.as_ref());
        let file = ClusterFile::read(path.expect("clap requires one"))?;
        check_names(&file, self)?;
        Ok(file)
    }

    /// Logs in to the hosts.
    pub(crate) fn open<'a>(&self, output: &'a Output) -> Result<(Context<'a>, Run), CommandError> {
        let file = self.read_file()?;
        let context = Context::open(file, self.options(), output).map_err(CommandError::before_any_change)?;
        let mut run = Run::new(self.intent(), self.plan);
        run.is_strict = self.strict;
        Ok((context, run))
    }

    fn options(&self) -> Options {
        Options {
            // The plan of a restore fetches and verifies the data on the hosts.
            takes_locks: !self.plan || self.restore.is_some(),
            is_read_only: self.read_only,
            packages: PackageUse::Install,
            absent_hosts: if self.restore.is_some() {
                AbsentHosts::Bare
            } else {
                AbsentHosts::None
            },
            skip: self.skip.clone(),
            wait: self.wait,
            upgrade: UpgradeOptions {
                trial: self.trial,
                may_downgrade: self.downgrade,
                may_repeat: self.again,
            },
            is_unmanaged: self.unmanaged,
            protects_images: true,
            keeps_credentials: !self.no_credentials,
            ..Options::changing()
        }
    }

    fn intent(&self) -> Intent {
        let removals = self.remove.iter().cloned().map(Consent::Remove);
        let recreation = self.recreate.clone().map(Consent::Recreate);
        Intent {
            consents: self.allow.iter().cloned().chain(removals).chain(recreation).collect(),
            replace: self.replace.clone(),
            adopt: self.adopt,
            overwrite_drift: self.overwrite_drift,
            accepted_cluster: self.accept_cluster,
            can_accept_cluster: true,
            ..Intent::default()
        }
    }
}

pub(crate) fn run(arguments: &DeployArguments, output: &Output) -> Result<Exit, CommandError> {
    if arguments.downgrade {
        let file = arguments.read_file()?;
        if let Some(package) = going_back::earlier_package(&file) {
            return Err(going_back::refusal(&package).before_any_change());
        }
    }

    let (context, mut run) = arguments.open(output)?;
    let result = converge(&context, &mut run);
    if arguments.plan {
        context.remove_staged_files();
    }
    result.map_err(|error| with_next_step(&context, error))
}

fn check_names(file: &ClusterFile, arguments: &DeployArguments) -> Result<(), CommandError> {
    let is_listed = |name: &&String| file.hosts.iter().any(|host| host.name.as_str() == *name);
    let path = file.path.display();
    if let Some(name) = arguments.remove.iter().find(is_listed) {
        let source = file.source_of("hosts").display();
        let text = format!("--remove {name}: delete this host from {source} first");
        return Err(CommandError::usage(text));
    }
    if let Some(name) = arguments
        .recreate
        .as_ref()
        .filter(|name| !name.is_empty() && *name != file.name.as_str())
    {
        return Err(CommandError::usage(format!(
            "--recreate={name}: {path} is for the cluster {}",
            file.name
        )));
    }
    for (flag, names) in [("--replace", &arguments.replace), ("--skip", &arguments.skip)] {
        if let Some(name) = names.iter().find(|name| !is_listed(name)) {
            return Err(CommandError::usage(format!("{flag} {name}: {path} has no such host")));
        }
    }
    Ok(())
}
