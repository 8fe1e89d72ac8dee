//! `provision deploy --restore`: takes a whole cluster back to a stored state.
//!
//! It verifies the data before it stops anything, makes one host a cluster of one, and lets an ordinary deployment add
//! the others. So no server ever runs with an empty store.

use std::path::{Path, PathBuf};

use crate::backup::BackupName;
use crate::backup::commands::restore::RestorePreview;
use crate::backup::newest::{self, Position};
use crate::clock;
use crate::command::confirm::finish_plan_only;
use crate::command::guard::{Confirmation, Consent, Loss};
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::config::{ClusterId, StoragePrefix};
use crate::deploy::context::{Context, STAGING_DIR};
use crate::deploy::converge::{Run, converge};
use crate::deploy::execute::new_cluster::{continue_alone, send, survey_hosts};
use crate::deploy::observe::{Host, RecoveryRecord, find_backups};
use crate::deploy::plan::{self, Action};
use crate::deploy::remote::{Execution, Request};
use crate::deploy::{DeployError, confirm, execute};
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::recovery::decision::Reading;

const RESTORE: &str = "restore";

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

    // An operator who repeats an interrupted command must not lose the writes since its restore.
    if let Some((host, record)) = RecoveryRecord::find(&hosts)
        && record.request == task
    {
        let text = "has already restored this; the run continues from there, and keeps what was written since";
        context.show(StepStatus::Ok, host.name(), RESTORE, text);
        return converge(context, run);
    }
    if !request.may_repeat {
        refuse_if_finished(&hosts, &task)?;
    }

    if let Some(exit) = set_up(context, run, &hosts, request.storage_prefix)? {
        return Ok(exit);
    }

    // The data is fetched and verified before any member stops.
    let source = request.source.argument();
    let may_discard = run.intent.consents.contains(&Consent::Discard("backups".to_owned()));
    let restore = |execution| Request::Restore {
        source: &source,
        may_discard,
        storage_prefix: request.storage_prefix,
        execution,
    };
    let previewed = preview(context, &hosts, request.source, restore(Execution::Preview)).map_err(with_own_consent);
    let (best, preview) = match previewed {
        // The hosts are only prepared, so a refusal keeps its exit code.
        Err(error) if error.exit == Exit::RefusedForSafety && context.changes() > 0 => {
            let error = error.and("The hosts are prepared, but nothing was restored.");
            context.output.error(&error.to_string());
            return Ok(Exit::RefusedForSafety);
        }
        previewed => previewed?,
    };

    context.show(StepStatus::Pending, best.name(), RESTORE, &preview.summary);
    let losses = show_undone(context, &hosts, request.source, &preview);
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
        confirm::require_flags(&losses, &run.intent.consents)?;
        return Ok(finish_plan_only(Exit::ChangesPending, context.output));
    }

    // Empty hosts need no confirmation, but a name that the operator has given must be right.
    let name = context.file.name.as_str();
    let replaces_data = hosts.iter().any(|host| host.state.has_data);
    if replaces_data || request.confirmation.is_some() {
        Confirmation::new(name, request.confirmation).require(
            "replacing the cluster's data",
            &losses,
            &mut run.intent.consents,
            context.output,
        )?;
    }

    let confirmed = restore(Execution::Confirmed(name));
    continue_alone(context, &hosts, best, &task, confirmed, RESTORE)?;
    converge(context, run)
}

fn refuse_if_finished(hosts: &[Host], task: &str) -> Result<(), DeployError> {
    let is_finished = hosts
        .iter()
        .filter(|host| host.state.member.is_some())
        .filter_map(|host| host.recovery.as_ref())
        .any(|record| record.is_finished && record.request == task);
    if !is_finished {
        return Ok(());
    }

    let text = "this restore was interrupted, and another run has finished it";
    let again = rerun::hint("to restore once more, and undo what was written since", &["--again"]);
    Err(DeployError::new(Exit::RefusedForSafety, text).hint(again))
}

/// Prepares the hosts to read the backups, and starts no server. Returns the exit code if a plan ends here.
fn set_up(
    context: &Context<'_>,
    run: &mut Run,
    hosts: &[Host],
    storage_prefix: Option<StoragePrefix>,
) -> Result<Option<Exit>, CommandError> {
    // After a total loss, the newest backup says which CA and which protections the cluster had.
    if hosts.iter().all(|host| !host.state.has_data) {
        run.intent.backups = find_backups(&hosts[0].remote, storage_prefix)?;
    }
    let mut plan = plan::before_restore(hosts, &run.intent(context)?)?;
    plan.losses = confirm::with_undone(context, hosts, &plan.losses, &run.intent.consents);

    let changes_hosts = plan.steps.iter().any(|step| step.action != Action::Check);
    if run.is_preview && changes_hosts {
        context
            .output
            .line("The backup is chosen and verified after these steps, which start no server.");
        let exit = confirm::show_plan(context, hosts, &plan, &[], &run.intent.consents)?;
        return Ok(Some(exit));
    }

    confirm::show_notes(context, hosts, &plan);
    if run.is_preview {
        confirm::require_flags(&plan.losses, &run.intent.consents)?;
    } else {
        confirm::require_consent(context, &plan.losses, &mut run.intent.consents)?;
        context.secrets.create()?;
        execute::steps(context, &plan.steps)?;
    }
    Ok(None)
}

/// Prints what the restore undoes. Returns the losses that the operator cannot have meant: who asks for the latest data
/// of a cluster that is down does not want less than a surviving member has.
fn show_undone(context: &Context<'_>, hosts: &[Host], source: &Source, preview: &RestorePreview) -> Vec<Loss> {
    let members = survey_hosts(
        context,
        hosts.iter().filter(|host| host.state.has_data),
        Reading::Members,
        None,
        true,
    );
    let is_serving = hosts.iter().any(|host| host.state.member.is_some());
    let expects_no_loss = *source == Source::Latest && !is_serving;

    for text in &preview.undone {
        context.warn(RESTORE, text);
    }

    // A snapshot file does not say where it is from.
    let restored = |present| {
        newest::Source::member(
            preview.origin.unwrap_or(present),
            Position::committed(0, 0, preview.revision),
        )
    };

    let (mut losses, mut lines) = (Vec::new(), Vec::new());
    for (host, member) in members.sources() {
        let Some(amount) = member.lead_over(&restored(member.origin)) else {
            continue;
        };
        let subject = if is_serving {
            "the running cluster"
        } else {
            "its member"
        };
        let text = format!("{subject} is ahead, and the restore undoes {amount}");
        if expects_no_loss {
            let recover = shell_command!["provision", "recover", "--cluster", context.file_argument()];
            losses.push(Loss {
                consent: Consent::Discard(host.to_owned()),
                text: format!("{host}: {text}. To keep them, run: {recover}"),
            });
        }
        lines.push((host, text));
    }

    // A member that cannot be read may be ahead too.
    if expects_no_loss {
        let origin = StoragePrefix {
            cluster: ClusterId::default(),
            incarnation: None,
        };
        losses.extend(members.unread_losses(&restored(origin)));
    }
    let unread = members.unread().map(|(host, unread)| {
        (
            host,
            format!("its member may be ahead, but cannot be read: {}", unread.why),
        )
    });
    context.show_once(StepStatus::Warning, RESTORE, lines.into_iter().chain(unread));
    losses
}

/// A host's refusal repeats its own command line, but the operator must add the flag to this one.
fn with_own_consent(mut error: DeployError) -> DeployError {
    const FLAG: [&str; 2] = ["--allow", "discard:backups"];
    let gives_consent = |hint: &&mut Hint| {
        hint.command
            .as_ref()
            .is_some_and(|command| command.words().ends_with(&FLAG.map(str::to_owned)))
    };
    for hint in error.hints.iter_mut().filter(gives_consent) {
        *hint = rerun::hint("if you intend this", &FLAG);
    }
    error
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

    // Only `latest` needs a comparison. For any other source, the first host that has it will do.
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

    // `max_by_key` returns the last of equal elements, and the first host is preferred.
    previews
        .into_iter()
        .rev()
        .max_by_key(|(_, preview)| preview.revision)
        .ok_or_else(|| failure.expect("a host was asked"))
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
