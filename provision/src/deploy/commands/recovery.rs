//! `provision deploy --restore` and `provision recover-quorum --cluster`.
//!
//! Both find the best data before they stop anything, make its host a cluster of one, and let an ordinary deployment
//! add the others. So no server ever runs with an empty store.

use std::path::{Path, PathBuf};

use serde_json::json;

use crate::backup::BackupName;
use crate::backup::commands::recover_quorum::{RecoverArguments, SurvivorState, loss_warning};
use crate::backup::commands::restore::RestorePreview;
use crate::client::parallel_map;
use crate::clock;
use crate::command::confirm::{confirm, finish_plan_only};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::StoragePrefix;
use crate::deploy::context::{AbsentHosts, Context, Options, PackageUse, STAGING_DIR};
use crate::deploy::converge::{Run, converge, same_command, with_next_step};
use crate::deploy::file::ClusterFile;
use crate::deploy::observe::{Host, RecoveryRecord, find_backups};
use crate::deploy::plan::{self, Action, Intent, Step};
use crate::deploy::remote::{Execution, Outcome, Request, Script};
use crate::deploy::{DeployError, confirm, execute};
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};

const RESTORE: &str = "restore";
const RECOVER: &str = "recover";
/// The request in the record of a recovery.
const RECOVERY: &str = "recover the quorum";

/// What `--restore` names.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Source {
    Latest,
    /// A Unix time, resolved once so that the restore does what its preview has shown.
    Time(u64),
    Backup(String),
    File(PathBuf),
}

impl Source {
    pub(super) fn parse(text: &str) -> Result<Source, CommandError> {
        if text == "latest" {
            Ok(Source::Latest)
        } else if Path::new(text).is_file() {
            Ok(Source::File(text.into()))
        } else if BackupName::parse(text).is_some() {
            Ok(Source::Backup(text.to_owned()))
        } else {
            timespec::parse(text, clock::unix_seconds())
                .map(Source::Time)
                .map_err(|why| {
                    CommandError::usage(format!("--restore {text}: there is no such file, and as a time: {why}"))
                })
        }
    }

    /// The argument of `provision restore` on a host.
    fn argument(&self) -> String {
        match self {
            Source::Latest => "--at=latest".to_owned(),
            Source::Time(second) => format!("--at=@{second}"),
            Source::Backup(name) => name.clone(),
            Source::File(_) => format!("--file={}", uploaded_snapshot()),
        }
    }
}

fn uploaded_snapshot() -> String {
    format!("{STAGING_DIR}/restored.db")
}

pub(super) struct RestoreRequest<'a> {
    pub(super) source: &'a Source,
    /// The source as the operator has typed it.
    pub(super) text: &'a str,
    pub(super) storage_prefix: Option<StoragePrefix>,
    pub(super) confirmation: Option<&'a str>,
    /// Whether a restore that another run has finished is done again.
    pub(super) may_repeat: bool,
}

pub(super) fn restore(
    context: &Context<'_>,
    run: &mut Run,
    request: &RestoreRequest<'_>,
) -> Result<Exit, CommandError> {
    run.is_recovery = true;
    let hosts = run.observe(context)?;
    let task = format!(
        "restore {}{}",
        request.text,
        request.storage_prefix.map(|id| format!(" of {id}")).unwrap_or_default()
    );
    if let Some((host, _)) = RecoveryRecord::find(&hosts).filter(|(_, record)| record.request == task) {
        let text = "has already restored this; the run continues from there, and keeps what was written since";
        context.show(StepStatus::Ok, host.name(), RESTORE, text);
        return converge(context, run);
    }
    let has_finished = |host: &Host| {
        host.state.member.is_some()
            && host
                .recovery
                .as_ref()
                .is_some_and(|it| it.is_finished && it.request == task)
    };
    if hosts.iter().any(has_finished) && !request.may_repeat {
        let text = "this restore was interrupted, and another run has finished it";
        return Err(DeployError::new(Exit::RefusedForSafety, text)
            .hint(Hint::text(
                "to restore once more, and undo what was written since, add --again",
            ))
            .into());
    }
    if hosts.iter().all(|host| !host.state.has_data) {
        run.intent.backups = find_backups(&hosts[0].remote, request.storage_prefix)?;
    }
    let plan = plan::before_restore(&hosts, &run.intent(context)?)?;
    if run.is_preview && plan.steps.iter().any(|step| step.action != Action::Check) {
        context
            .output
            .line("The backup is chosen and verified after these steps, which start no server.");
        return Ok(confirm::show_plan(context, &hosts, &plan, &[], &run.intent.consents)?);
    }
    confirm::show_notes(context, &hosts, &plan);
    if run.is_preview {
        confirm::require_flags(&plan.losses, &run.intent.consents)?;
    } else {
        confirm::require_consent(context, &plan.losses, &mut run.intent.consents)?;
        context.secrets.create()?;
        execute::steps(context, &plan.steps)?;
    }

    let source = request.source.argument();
    let restore = |execution| Request::Restore {
        source: &source,
        storage_prefix: request.storage_prefix,
        execution,
    };
    let previewed = preview(context, &hosts, request.source, restore(Execution::Preview));
    let (best, preview) = match previewed {
        // The hosts are only prepared, so a refusal keeps its exit code.
        Err(error) if error.exit == Exit::RefusedForSafety && context.changes() > 0 => {
            context.output.error(
                &error
                    .and("The hosts are prepared, but nothing was restored.")
                    .to_string(),
            );
            return Ok(Exit::RefusedForSafety);
        }
        previewed => previewed?,
    };
    context.show(StepStatus::Pending, best.name(), RESTORE, &preview.summary);
    let running = hosts
        .iter()
        .filter_map(|host| host.state.member.as_ref()?.revision)
        .max();
    if let Some(revision) = running.filter(|revision| *revision > preview.revision) {
        let lost = if *request.source == Source::Latest {
            "changes that are not archived"
        } else {
            "later changes"
        };
        let text = format!("the running cluster is ahead, at revision {revision}; its {lost} will be undone");
        context.show(StepStatus::Warning, best.name(), RESTORE, &text);
    }
    if let Some(ca) = preview.ca_fingerprint
        && best.state.has_data
        && !best.state.pki.trusted.contains(&ca)
    {
        let text = format!(
            "the backup was made under the CA {ca:.16}. The hosts keep theirs, so certificates of that one do not work"
        );
        context.show(StepStatus::Warning, best.name(), RESTORE, &text);
    }
    show_rebuilt_hosts(context, &hosts, best, RESTORE);
    if run.is_preview {
        return Ok(finish_plan_only(Exit::ChangesPending, context.output));
    }
    let name = context.file.name.as_str();
    if hosts.iter().any(|host| host.state.has_data) || request.confirmation.is_some() {
        confirm(
            name,
            request.confirmation,
            "replacing the cluster's data",
            context.output,
        )?;
    }
    continue_alone(
        context,
        &hosts,
        best,
        &task,
        restore(Execution::Confirmed(name)),
        RESTORE,
    )?;
    converge(context, run)
}

/// Runs `provision recover-quorum --cluster PATH`.
pub(crate) fn recover_quorum(path: &Path, request: &RecoverArguments, output: &Output) -> Result<Exit, CommandError> {
    let options = Options {
        packages: PackageUse::WhereMissing,
        absent_hosts: AbsentHosts::BareOrUnreachable,
        ..Options::changing()
    };
    let context = Context::open(ClusterFile::read(path)?, options, output)?;
    let intent = Intent {
        consents: request.allow.clone(),
        ..Intent::default()
    };
    let mut run = Run::new(intent, request.plan || request.look);
    recover(&context, &mut run, request).map_err(|error| with_next_step(&context, error))
}

fn recover(context: &Context<'_>, run: &mut Run, request: &RecoverArguments) -> Result<Exit, CommandError> {
    run.is_recovery = true;
    let hosts = run.observe(context)?;
    let recovered = RecoveryRecord::find(&hosts).filter(|(host, _)| host.state.member.is_some());
    if let Some((host, _)) = recovered.filter(|_| !request.look) {
        let text = "has already recovered the cluster; the run continues from there";
        context.show(StepStatus::Ok, host.name(), RECOVER, text);
        return converge(context, run);
    }
    let plan = plan::before_recovery(&hosts, &run.intent(context)?)?;
    let best = best_survivor(context, &hosts)?;
    let text = "continue with this member's data, the newest on the hosts that respond";
    context.show(StepStatus::Pending, best.name(), RECOVER, text);
    context.show(StepStatus::Warning, best.name(), RECOVER, &loss_warning(best.spec()));
    if request.look {
        context.output.result(json!({ "best": best.name() }));
        return Ok(Exit::Done);
    }
    // This refuses if a member that ssh does not reach still has a leader.
    send(context, best, Request::RecoverQuorum(Execution::Preview), RECOVER)?;
    show_rebuilt_hosts(context, &hosts, best, RECOVER);
    if request.plan {
        confirm::require_flags(&plan.losses, &run.intent.consents)?;
        return Ok(finish_plan_only(Exit::ChangesPending, context.output));
    }
    confirm::require_consent(context, &plan.losses, &mut run.intent.consents)?;
    let name = context.file.name.as_str();
    confirm(
        name,
        request.confirm.as_deref(),
        "continuing without the other members",
        context.output,
    )?;
    execute::steps(context, &plan.steps)?;
    let recovery = Request::RecoverQuorum(Execution::Confirmed(name));
    continue_alone(context, &hosts, best, RECOVERY, recovery, RECOVER)?;
    converge(context, run)
}

/// Runs a command, or its preview.
fn send(context: &Context<'_>, host: &Host, request: Request<'_>, phase: &str) -> Result<Outcome, DeployError> {
    let table = context.output.progress_table(phase);
    let row = table.row(host.name());
    row.show(&request.to_string());
    // The host's progress has advice on the next steps, which does not apply here.
    execute::send_until_unlocked(context, &host.remote, request, &|_| {})?.success_or(Exit::ChangesPending)
}

/// Has the hosts fetch and verify the data, and returns the one with the newest. Each host may have backups of its own,
/// but those that never were members see the same.
fn preview<'a>(
    context: &Context<'_>,
    hosts: &'a [Host],
    source: &Source,
    request: Request<'_>,
) -> Result<(&'a Host, RestorePreview), DeployError> {
    let (first, others) = hosts.split_first().expect("a run has hosts");
    let mut asked = vec![first];
    if let Source::File(path) = source {
        first.remote.upload(path, &uploaded_snapshot())?;
    } else {
        asked.extend(others.iter().filter(|host| host.state.record.is_some()));
    }
    let (mut previews, mut failure) = (Vec::new(), None);
    for host in asked {
        match send(context, host, request, RESTORE).and_then(|outcome| outcome.result::<RestorePreview>()) {
            Ok(preview) if *source == Source::Latest => previews.push((host, preview)),
            Ok(preview) => return Ok((host, preview)),
            // A host that has backups and cannot decide may have the newest ones.
            Err(error) if *source == Source::Latest && host.has_backups() => return Err(error),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    previews
        .into_iter()
        .rev()
        .max_by_key(|(_, preview)| preview.revision)
        .ok_or_else(|| failure.expect("a host was asked"))
}

/// The host whose member has the most committed data.
fn best_survivor<'a>(context: &Context<'_>, hosts: &'a [Host]) -> Result<&'a Host, DeployError> {
    let mut survivors = Vec::new();
    for host in hosts.iter().filter(|host| host.state.has_data) {
        if let Some(damage) = &host.state.damage {
            let text = format!("its data is damaged ({damage}), so it is not considered");
            context.show(StepStatus::Warning, host.name(), RECOVER, &text);
            continue;
        }
        let state: SurvivorState = send(context, host, Request::InspectSurvivor, RECOVER)
            .and_then(|outcome| outcome.result())
            .map_err(|error| match error.exit {
                Exit::RefusedForSafety => error,
                _ => error
                    .and("It may have the newest data.")
                    .hint(Hint::text("to recover without it, move its data directory away")),
            })?;
        context.show(StepStatus::Ok, host.name(), RECOVER, &state.to_string());
        survivors.push((host, state));
    }
    let best = survivors
        .iter()
        .max_by_key(|(_, state)| (state.revision, state.applied));
    best.map(|(host, _)| *host).ok_or_else(|| {
        let text = "no host has usable data";
        DeployError::new(Exit::RefusedForSafety, text).hint(Hint::run(
            "restore a backup with",
            shell_command!["provision", "deploy", context.file_argument(), "--restore", "latest"],
        ))
    })
}

fn show_rebuilt_hosts(context: &Context<'_>, hosts: &[Host], best: &Host, phase: &str) {
    for host in hosts {
        let text = match (host == best, host.state.has_data) {
            (true, true) => "stop the member, keep a copy of its data, start as a cluster of one",
            (true, false) => "start as a cluster of one",
            (false, true) => "stop the member, move its data aside, join",
            (false, false) => "join",
        };
        context.show(StepStatus::Pending, host.name(), phase, text);
    }
}

/// Stops all members, and makes `best` a cluster of one with `request`. `task` identifies the operator's request.
fn continue_alone(
    context: &Context<'_>,
    hosts: &[Host],
    best: &Host,
    task: &str,
    request: Request<'_>,
    phase: &str,
) -> Result<(), DeployError> {
    context.count_change();
    execute::end_recovery(hosts)?;
    best.remote
        .write_record(RecoveryRecord::PATH, &RecoveryRecord::new(task, hosts))?;
    DeployError::collect(parallel_map(hosts, |host| host.remote.run(&Script::StopMember)))?;
    let outcome = send(context, best, request, phase).map_err(|error| DeployError {
        exit: Exit::PartlyDone,
        ..error.and("The members are stopped, and keep their data.")
    })?;
    for step in outcome
        .steps()?
        .iter()
        .filter(|step| step.status != StepStatus::Pending)
    {
        context.show(step.status, best.name(), phase, &step.detail);
    }
    context.output.line(&format!(
        "If this run is interrupted from here on, continue with: {}",
        same_command()
    ));
    let finish = Step {
        action: Action::FinishRecovery,
        hosts: vec![best],
    };
    execute::steps(context, &[finish])
}
