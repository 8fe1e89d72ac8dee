//! The steps on the hosts that a restore and a recovery share: reading their data, and making one of them a new
//! cluster.

use crate::backup::commands::restore::RestorePreview;
use crate::backup::newest::{Comparison, Position, Source, SourceKind, Survey, UnreadKind};
use crate::client::parallel_map;
use crate::command::CommandError;
use crate::command::rerun::same_command;
use crate::config::StoragePrefix;
use crate::deploy::context::Context;
use crate::deploy::observe::{Host, RecoveryRecord};
use crate::deploy::plan::{Action, Step};
use crate::deploy::remote::{Execution, Outcome, Request, Script};
use crate::deploy::{DeployError, execute};
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::recovery::commands::recover_quorum::SurvivorState;
use crate::recovery::decision::Reading;

/// Runs a command, or its preview.
pub(crate) fn send(
    context: &Context<'_>,
    host: &Host,
    request: Request<'_>,
    phase: &str,
) -> Result<Outcome, DeployError> {
    let table = context.output.progress_table(phase);
    let row = table.row(host.name());
    row.show(&request.to_string());
    // The host's progress has advice on the next steps, which does not apply here.
    send_quietly(context, host, request)
}

/// Has the hosts read their data in parallel. A host that fails counts as a source that cannot be read.
pub(crate) fn survey_hosts<'a>(
    context: &Context<'_>,
    hosts: impl IntoIterator<Item = &'a Host>,
    reading: Reading,
    from_cluster: Option<StoragePrefix>,
    is_read_only: bool,
) -> Comparison {
    let table = context.output.progress_table("compare");
    let surveys = parallel_map(hosts, |host| {
        let row = table.row(host.name());
        row.show("reading its data");

        let survey = if host.has_recovery_steps() {
            let request = Request::Survey {
                reading,
                from_cluster,
                is_read_only,
            };
            send_quietly(context, host, request).and_then(|outcome| outcome.result())
        } else {
            survey_earlier_release(context, host, reading, from_cluster)
        };

        let unread = |error: DeployError| Survey::unread_member(UnreadKind::Member, error.to_string());
        (host.name().to_owned(), survey.unwrap_or_else(unread))
    });

    Comparison {
        surveys,
        wanted: from_cluster,
    }
}

fn send_quietly(context: &Context<'_>, host: &Host, request: Request<'_>) -> Result<Outcome, DeployError> {
    execute::send_until_unlocked(context, &host.remote, request, &|_| {})?.success_or(Exit::ChangesPending)
}

/// A host before 0.3.0 reports the revisions of its member and of its newest stored data, and cannot combine them.
fn survey_earlier_release(
    context: &Context<'_>,
    host: &Host,
    reading: Reading,
    from_cluster: Option<StoragePrefix>,
) -> Result<Survey, DeployError> {
    let origin = StoragePrefix {
        cluster: host.state.cluster_id().unwrap_or_default(),
        incarnation: None,
    };
    let member_at = |revision| Source::member(origin, Position::committed(0, 0, revision));

    let mut survey = Survey::default();
    if let Some(damage) = &host.state.damage {
        survey = Survey::unread_member(UnreadKind::DamagedMember, damage.clone());
    } else if let Some(member) = &host.state.member {
        survey.sources.push(member_at(member.revision.unwrap_or(0)));
    } else if host.state.has_data {
        let state: SurvivorState = send_quietly(context, host, Request::InspectSurvivor)?.result()?;
        survey.sources.push(member_at(state.revision));
    }

    let may_have_backups = || host.spec().backup.remote.is_some() || host.has_backups();
    if reading == Reading::Everything && may_have_backups() {
        let request = restore_latest(from_cluster, Execution::Preview);
        match send_quietly(context, host, request).and_then(|outcome| outcome.result::<RestorePreview>()) {
            Ok(preview) => survey.sources.push(Source {
                kind: SourceKind::BackupAndArchive,
                origin: from_cluster.unwrap_or(origin),
                description: preview.summary,
                ..member_at(preview.revision)
            }),
            Err(error) => survey.add_failure("its newest backup", &CommandError::failed(error.to_string())),
        }
    }
    Ok(survey)
}

pub(crate) fn restore_latest(storage_prefix: Option<StoragePrefix>, execution: Execution<'_>) -> Request<'_> {
    Request::Restore {
        source: "--at=latest",
        storage_prefix,
        may_discard: false,
        execution,
    }
}

/// Stops and disables the members of `hosts`. The units that stop with a member start again with it.
pub(crate) fn stop_members<'a>(
    context: &Context<'_>,
    hosts: impl IntoIterator<Item = &'a Host>,
) -> Result<(), DeployError> {
    let stop = |host: &Host| {
        context.count_change();
        let was_member = host.state.has_data || host.state.record.is_some();
        let can_record_units = host.has_recovery_steps() && host.present.is_some();
        if was_member && can_record_units {
            host.remote.send(Request::StopMember)?.success()?;
        }
        host.remote.run(&Script::StopMember)
    };
    DeployError::collect(parallel_map(hosts, stop)).map(drop)
}

/// Stops all members, and makes `best` a cluster of one with `request`. `task` identifies the operator's request.
pub(crate) fn continue_alone(
    context: &Context<'_>,
    hosts: &[Host],
    best: &Host,
    task: &str,
    request: Request<'_>,
    phase: &str,
) -> Result<(), DeployError> {
    // The record is written first, so that a run after an interruption knows whose data is given up.
    context.count_change();
    execute::end_recovery(hosts)?;
    best.remote
        .write_record(RecoveryRecord::PATH, &RecoveryRecord::new(task, hosts))?;
    stop_members(context, hosts)?;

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
