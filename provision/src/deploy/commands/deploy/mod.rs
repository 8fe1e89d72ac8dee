//! `provision deploy`: makes the hosts of a cluster's file match it, by running their own commands over ssh.

mod access;
mod credentials;
pub(crate) mod issue;
pub(crate) mod recovery;
mod retirement;
pub(crate) mod rotation;
mod steps;
mod summary;
mod survey;
pub(crate) mod teardown;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::{Args, FromArgMatches};

use self::access::AccessPlan;
use crate::clock;
use crate::command::CommandError;
use crate::config::TimeSpan;
use crate::deploy::fleet::{Fleet, read_file};
use crate::deploy::{self, Action, ClusterFile, DeployError, Intent, SecretsDir};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::output::Output;
use steps::Executor;

/// How often the hosts are inspected and changed in one run. The longest run starts or adopts members, changes
/// them, upgrades those that it started, and finds nothing more to do.
const ROUNDS_MAX: usize = 5;

#[derive(Debug, Args)]
pub(crate) struct DeployArguments {
    /// The cluster's file; provision init-config --hosts writes one
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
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
    accept_cluster: Option<String>,
    /// Replace etcd with holdfast on the hosts that run it, as provision adopt does
    #[arg(long)]
    adopt: bool,
    /// With --adopt: confirm that no configuration management tool controls etcd any more
    #[arg(long, requires = "adopt")]
    unmanaged: bool,
    /// Create an empty cluster although one was deployed from this file before
    #[arg(long)]
    recreate: bool,
    /// Restore the cluster: "latest", a time such as "10 minutes ago", the name of a backup, or a snapshot file on this
    /// machine
    #[arg(long, value_name = "WHAT", conflicts_with_all = ["recreate", "adopt", "replace", "remove"])]
    restore: Option<String>,
    /// With --restore: the cluster in the bucket, if there is more than one candidate
    #[arg(long, value_name = "ID", requires = "restore")]
    cluster: Option<String>,
    /// With --restore: the cluster's name (cluster.token), to replace existing data without a prompt
    #[arg(long, value_name = "NAME", requires = "restore")]
    confirm: Option<String>,
    /// Overwrite settings and files that were changed on a host; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    overwrite_drift: bool,
    /// Install a package that is older than the running version
    #[arg(long)]
    downgrade: bool,
    /// Try a version again that was rolled back before
    #[arg(long)]
    again: bool,
    /// How long a new version may take to become healthy on a host before it is rolled back
    #[arg(long, value_name = "TIME", default_value = "10m")]
    trial: TimeSpan,
    /// How long each step waits for the cluster's lock and for healthy members
    #[arg(long, value_name = "TIME", default_value = "5m")]
    wait: TimeSpan,
}

impl DeployArguments {
    /// For other commands that use the steps of `deploy`.
    fn defaults(file: &Path) -> DeployArguments {
        let matches = DeployArguments::augment_args(clap::Command::new("deploy")).get_matches_from([
            Path::new("deploy"),
            Path::new("--"),
            file,
        ]);
        DeployArguments::from_arg_matches(&matches).expect("the defaults are valid")
    }
}

/// What a run has done so far.
struct RunState {
    start_time: Instant,
    /// The number of steps that may have changed a host.
    changes: usize,
    /// The hosts whose data is given up.
    replace: Vec<String>,
    /// The members that are still to be removed.
    remove: Vec<String>,
    /// The host on which the cluster was restored or recovered.
    recovered_on: Option<usize>,
}

impl RunState {
    fn new(arguments: &DeployArguments) -> RunState {
        RunState {
            start_time: clock::now(),
            changes: 0,
            replace: arguments.replace.clone(),
            remove: arguments.remove.clone(),
            recovered_on: None,
        }
    }

    fn resume_command(&self, file: &ClusterFile) -> String {
        let replace: String = self.replace.iter().map(|name| format!(" --replace {name}")).collect();
        let remove: String = self.remove.iter().map(|name| format!(" --remove {name}")).collect();
        format!("provision deploy {}{replace}{remove}", file.path.display())
    }

    fn intent(&self, arguments: &DeployArguments, secrets: &SecretsDir) -> Result<Intent, CommandError> {
        Ok(Intent {
            remove: self.remove.clone(),
            replace: self.replace.clone(),
            adopt: arguments.adopt,
            recreate: arguments.recreate,
            overwrite_drift: arguments.overwrite_drift,
            accepted_cluster: arguments.accept_cluster.clone(),
            has_begun: self.changes > 0,
            skipped: arguments.skip.clone(),
            known_cluster: secrets.cluster_id()?,
            saved_ca: secrets.ca()?.map(|ca| ca.fingerprint()),
        })
    }
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &DeployArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let file = read_file(global, &arguments.file)?;
    check_names(&file, arguments)?;
    let source = arguments.restore.as_deref().map(recovery::Source::parse).transpose()?;
    let mut run = RunState::new(arguments);
    let result = connect_and_run(&file, source.as_ref(), arguments, &mut run, output);
    with_next_step(result, &file, &run, source.is_some())
}

fn connect_and_run(
    file: &ClusterFile,
    source: Option<&recovery::Source>,
    arguments: &DeployArguments,
    run: &mut RunState,
    output: &Output,
) -> Result<Exit, CommandError> {
    // The plan of a restore fetches and verifies the data on the hosts.
    let only_reads = arguments.plan && source.is_none();
    let mut fleet = Fleet::new(file, (!only_reads).then_some(arguments.wait.as_duration()))?;
    fleet
        .hosts
        .retain(|host| !arguments.skip.contains(&host.entry.name.to_string()));
    let mut fleet = fleet.log_in(output)?;
    let result = match source {
        Some(source) => recovery::restore(&mut fleet, source, arguments, run, output),
        None => converge(&mut fleet, arguments, run, output),
    };
    if only_reads {
        fleet.remove_staged_files();
    }
    result
}

/// Adds to a failure how the operator continues.
fn with_next_step(
    result: Result<Exit, CommandError>,
    file: &ClusterFile,
    run: &RunState,
    is_recovery: bool,
) -> Result<Exit, CommandError> {
    let failure = result
        .as_ref()
        .err()
        .and_then(CommandError::downcast_ref::<DeployError>);
    let Some(mut error) = failure.cloned() else {
        return result;
    };
    if run.changes == 0 {
        error.problems.push("Nothing was changed.".to_owned());
    } else if is_recovery && run.recovered_on.is_none() {
        // The hosts are only prepared, so a refusal keeps its exit code.
        if error.exit != Exit::RefusedForSafety {
            error.exit = Exit::PartlyDone;
        }
        error
            .problems
            .push("The recovery is not complete. Once the cause is fixed, run the command again.".to_owned());
    } else {
        error.exit = Exit::PartlyDone;
        let next = format!(
            "Once the cause is fixed, this resumes from here: {}",
            run.resume_command(file)
        );
        error.problems.push(next);
    }
    Err(error.into())
}

fn check_names(file: &ClusterFile, arguments: &DeployArguments) -> Result<(), CommandError> {
    let is_listed = |name: &&String| file.hosts.iter().any(|host| host.name.as_str() == *name);
    let path = file.path.display();
    if let Some(name) = arguments.remove.iter().find(is_listed) {
        let text = format!("--remove {name}: delete this host from {path} first");
        return Err(CommandError::Usage(text));
    }
    for (flag, names) in [("--replace", &arguments.replace), ("--skip", &arguments.skip)] {
        if let Some(name) = names.iter().find(|name| !is_listed(name)) {
            return Err(CommandError::Usage(format!("{flag} {name}: {path} has no such host")));
        }
    }
    Ok(())
}

/// Inspects the hosts and executes a plan, until the plan is empty.
fn converge(
    fleet: &mut Fleet<'_>,
    arguments: &DeployArguments,
    run: &mut RunState,
    output: &Output,
) -> Result<Exit, CommandError> {
    let secrets = SecretsDir::beside(&fleet.file.path);
    let (mut previous, mut is_new) = (Vec::new(), false);
    // Only the host that has recovered the cluster knows which one it replaces, so it must make the first backup. After
    // an interrupted recovery it is one of those that already serve the new cluster.
    let mut restored = BTreeSet::from_iter(run.recovered_on);
    for _ in 0..ROUNDS_MAX {
        let hosts = survey::observe(fleet, arguments.downgrade, output)?;
        if previous.is_empty()
            && let Some(known) = secrets.cluster_id()?
        {
            let is_restored = |host: &usize| {
                hosts[*host]
                    .state
                    .member
                    .as_ref()
                    .is_some_and(|member| member.cluster_id != known)
            };
            restored.extend((0..hosts.len()).filter(is_restored));
        }
        is_new |= hosts
            .iter()
            .all(|it| !it.state.has_data && it.state.etcd_config.is_none());
        let plan = deploy::plan(&hosts, &run.intent(arguments, &secrets)?)?;
        let executor = Executor {
            fleet,
            hosts: &hosts,
            secrets: &secrets,
            arguments,
            output,
        };
        let access = match AccessPlan::new(&executor, plan.signer) {
            Err(error) if run.changes == 0 => return Err(error.into()),
            // A recovery first gets all its members back.
            access => access,
        };
        if arguments.plan {
            return Ok(summary::show_plan(&executor, &plan, &access?.changes));
        }
        secrets.create()?;
        for host in &fleet.file.hosts {
            secrets.save_destination(&host.name, &host.ssh)?;
        }
        if plan.steps.is_empty() {
            for name in &arguments.remove {
                retirement::retire(&executor, name, plan.signer.is_some());
            }
            access?.execute(&executor, &mut run.changes)?;
            if run.changes > 0 {
                executor.write_and_read_key()?;
            }
            for host in restored.into_iter().chain(is_new.then_some(0)) {
                executor.make_first_backup(host);
            }
            fleet.remove_staged_files();
            return summary::finish(&executor, &plan, run.changes, run.start_time.elapsed());
        }
        if plan.steps == previous {
            break;
        }
        summary::show_settings(&hosts, output);
        executor.execute_all(&plan.steps, &mut run.changes)?;
        for step in plan.steps.iter().filter(|step| step.action == Action::Replace) {
            run.replace.retain(|name| name != hosts[step.hosts[0]].name());
        }
        run.remove.retain(|name| {
            plan.steps
                .iter()
                .all(|step| step.action != Action::Remove(name.clone()))
        });
        previous = plan.steps;
    }
    let text = "the hosts still differ from the file after all steps were done. Check whether another tool changes them; --plan shows what remains";
    Err(DeployError::new(Exit::PartlyDone, text).into())
}
