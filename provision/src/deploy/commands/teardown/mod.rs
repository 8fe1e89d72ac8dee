//! `provision teardown`: takes a whole cluster out of service. It deletes no data, so `deploy` can undo it.

mod last_backup;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::client::parallel_map;
use crate::cluster_file::ClusterFile;
use crate::command::confirm::{confirm, finish_plan_only};
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::quorum;
use crate::deploy::context::{AbsentHosts, Context, Options};
use crate::deploy::converge::Run;
use crate::deploy::execute::{BucketSecret, delete_bucket_secrets, delete_saved_ca};
use crate::deploy::observe::{ClusterMember, Host, observe};
use crate::deploy::plan::refuse_foreign;
use crate::deploy::results::Teardown;
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};
use crate::remote::{Format, Script, UNINSTALLER};

const PHASE: &str = "teardown";

#[derive(Debug, Args)]
pub(crate) struct TeardownArguments {
    /// The cluster's file
    #[arg(value_name = "FILE", required_unless_present = "cluster")]
    file: Option<PathBuf>,
    /// The cluster's file, as for the other commands
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    cluster: Option<PathBuf>,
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
        absent_hosts: AbsentHosts::BareOrUnreachable,
        ..Options::changing()
    };
    let file = request
        .file
        .as_ref()
        .or(request.cluster.as_ref())
        .expect("clap requires one");
    let context = Context::open(ClusterFile::read(file)?, options, output)?;
    let hosts = observe(&context)?;
    refuse_foreign(&hosts, &Run::default().intent(&context)?)?;
    let left_out = left_out(&context, &hosts)?;

    let repeat = shell_command![
        "provision",
        "teardown",
        context.file_argument(),
        "--confirm",
        context.file.name.as_str()
    ];
    let skip_backup = Hint::run("to do without a last backup", repeat.clone().args(["--no-backup"]));
    let saving = if request.no_backup {
        Vec::new()
    } else {
        last_backup::participants(&context, &hosts)
            .map_err(|error| error.before_any_change().hint(skip_backup.clone()))?
    };

    for host in &hosts {
        let mut text = "stop and disable all units".to_owned();
        if !host.state.connecting.is_empty() {
            text = format!("{text}; its recent clients are {}", host.state.connecting.join(", "));
        }
        context.show(StepStatus::Pending, host.name(), PHASE, &text);
    }
    if !saving.is_empty() {
        output.log(
            StepStatus::Pending,
            PHASE,
            "make a last backup, with the members closed to clients",
            json!({}),
        );
    }
    if hosts.iter().any(|host| !host.entry().secret_files.is_empty()) {
        let text = "delete the secrets of the bucket from the hosts, if this machine has a copy";
        output.log(StepStatus::Pending, PHASE, text, json!({}));
    }
    if hosts.iter().any(|host| host.state.pki.authority.is_some()) {
        let text = "delete the CA's key from the hosts, if this machine has a copy";
        output.log(StepStatus::Pending, PHASE, text, json!({}));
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

    let repeat = repeat.args(request.no_backup.then_some("--no-backup"));
    let unfinished = |error: CommandError| {
        let finish = Hint::run("remove the cause, then finish with", repeat.clone());
        error.with_kind(ErrorKind::PartlyDone).hint(finish)
    };
    stop(&hosts, output).map_err(unfinished)?;
    if !saving.is_empty() {
        last_backup::make(&context, &saving).map_err(|error| {
            unfinished(error.and("The cluster is stopped. Do not erase its hosts yet.")).hint(skip_backup)
        })?;
    }
    CommandError::collect(hosts.iter().map(|host| clean_up(&context, host))).map_err(unfinished)?;

    output.result(Teardown {
        stopped: hosts.len(),
        backed_up: !saving.is_empty(),
        not_stopped: left_out.clone(),
    });
    if !left_out.is_empty() {
        let text = format!(
            "{} could not be stopped. A host that is unreachable or not in the file keeps its units, data and secrets",
            left_out.join(", ")
        );
        return Err(unfinished(CommandError::of_hosts(Exit::PartlyDone, text)));
    }
    output.line(&format!(
"The cluster is stopped, and provision deploy would start it again. To erase it, {}, and delete the paths that stay.",
removal_advice(&hosts)
));
    Ok(Exit::Done)
}

/// How to remove Holdfast, which depends on how each host has got it.
fn removal_advice(hosts: &[Host]) -> String {
    let mut names_by_step: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for host in hosts {
        let step = match host.remote.machine().installed {
            Some(Format::Deb) => "run apt purge holdfast".to_owned(),
            Some(Format::Tarball) => format!("run {UNINSTALLER}"),
            None => "remove Holdfast's files".to_owned(),
        };
        names_by_step.entry(step).or_default().push(host.name());
    }

    let describe = |(step, names): (String, Vec<&str>)| {
        if names.len() == hosts.len() {
            format!("{step} on each host")
        } else {
            format!("{step} on {}", names.join(" and "))
        }
    };
    names_by_step.into_iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// The names of the hosts and members that the run cannot stop.
///
/// # Errors
/// If the cluster could continue with them.
fn left_out(context: &Context<'_>, hosts: &[Host]) -> Result<Vec<String>, CommandError> {
    let mut names = context.absent.clone();
    names.extend(last_backup::other_members(hosts).map(ClusterMember::label));
    names.sort();
    names.dedup();

    let voters = |host: &Host| host.state.members.iter().filter(|member| !member.is_learner).count();
    let could_continue = match hosts.iter().map(voters).max() {
        Some(size @ 1..) => {
            last_backup::other_members(hosts)
                .filter(|member| !member.is_learner)
                .count()
                >= quorum(size)
        }
        _ => names.len() >= quorum(context.file.hosts.len()),
    };
    if could_continue {
        let text = format!(
            "{} cannot be stopped from here, and could still form a quorum",
            names.join(", ")
        );
        let status = shell_command!["provision", "status", "--cluster", context.file_argument()];
        return Err(CommandError::of_hosts(Exit::RefusedForSafety, text)
            .before_any_change()
            .hint(Hint::run("see", status)));
    }
    Ok(names)
}

fn stop(hosts: &[Host], output: &Output) -> Result<(), CommandError> {
    let bar = output.bar(PHASE);
    bar.message("stopping the members");
    let results = parallel_map(hosts, |host| {
        // The member stops first, so that the archiver stores its last entries.
        host.remote.run(&Script::StopMember)?;
        host.remote.run(&Script::DisableUnits)
    });
    bar.clear();
    CommandError::collect(results).map(drop)
}

/// Deletes the secrets that `deploy` can copy again, and names everything that stays.
fn clean_up(context: &Context<'_>, host: &Host) -> Result<(), CommandError> {
    let spec = host.present.as_ref().unwrap_or(host.spec());
    let is_replaceable = |secret: &BucketSecret| secret.has_local_copy;
    let secrets = delete_bucket_secrets(context, &host.remote, spec, PHASE, is_replaceable)?;
    for path in &secrets {
        let text = format!("this machine has no copy of {path}. Save it before you erase the host: a restore needs it");
        context.show(StepStatus::Warning, host.name(), PHASE, &text);
    }

    if delete_saved_ca(context, host)? {
        let text = "the CA's key stays, because this machine has no copy. Save it before you erase the host";
        context.show(StepStatus::Warning, host.name(), PHASE, text);
    }

    let mut paths = vec![spec.data_dir.to_string()];
    paths.extend(spec.wal_dir.as_ref().map(ToString::to_string));
    paths.extend([spec.backup.dir.to_string(), spec.tls.dir.to_string()]);
    paths.extend(secrets);
    let last = paths.pop().unwrap_or_default();
    let text = format!("stopped; {} and {last} stay", paths.join(", "));
    context.show(StepStatus::Changed, host.name(), PHASE, &text);
    Ok(())
}
