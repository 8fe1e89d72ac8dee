//! `provision defrag --recover-space`: recovers from the NOSPACE alarm. Writes are blocked anyway, so there is no
//! pause between the members.

use std::time::Duration;

use serde_json::json;

use super::cluster::{ClusterDefrag, HEADROOM_THRESHOLD_PERCENT, has_headroom};
use super::common::{PHASE, report_defer, report_skip};
use crate::client::{
    Alarm, ClusterLock, ClusterView, MemberClient, MemberError, MemberStatus, MemberView, inspect_cluster,
    no_space_advice,
};
use crate::clock;
use crate::cluster::rolling::turn::show_steps_and_blockers;
use crate::cluster::rolling::{self, GateStep, find_blockers};
use crate::command::{CommandError, shell_command};
use crate::config::{ByteSize, Compaction};
use crate::exit_code::Exit;
use crate::output::StepStatus;

/// How long members may take to delete compacted revisions, and how often to check. Some members report the freed space
/// only after a defragmentation.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10);
const DELETION_POLL: Duration = Duration::from_millis(200);
/// Revisions kept by the first compaction if the configuration does not give a number.
const REVISIONS_KEPT: i64 = 1000;

/// Compacts, reclaims space on every member and clears the alarm, or reports what prevents that.
pub(crate) fn run(job: &ClusterDefrag<'_>, view: &ClusterView) -> Result<Exit, CommandError> {
    if !view.has_alarm(Alarm::NoSpace) {
        let text = "the NOSPACE alarm is not raised";
        return Ok(report_skip(job.output, text));
    }
    let compactions = compactions(&job.spec.compaction, revision(view));
    if job.arguments.plan {
        return Ok(show_plan(job, view, compactions.first().copied()));
    }
    let blockers = find_blockers(view, GateStep::HealthCheck);
    if !blockers.is_empty() {
        let why = blockers.join("; ");
        return Ok(report_defer(job.output, &why));
    }
    let lock = match job.lock(view)? {
        Ok(lock) => lock,
        Err(exit) => return Ok(exit),
    };
    report_full_members(job, view);
    if compactions.is_empty() {
        let text = "storage.compaction is off, or there is no history: nothing is compacted";
        job.log(StepStatus::Skipped, text);
    }
    let mut outcome = None;
    for to in compactions {
        compact(job, to)?;
        outcome = Some(job.defragment(&lock)?);
        if job.disarm()? {
            break;
        }
    }
    finish(job, &lock, outcome)
}

/// Clears the alarm if possible. Members may report freed space late, so this may run one more round of defragmentation
/// before it gives up.
fn finish(
    job: &ClusterDefrag<'_>,
    lock: &ClusterLock,
    outcome: Option<rolling::DefragOutcome>,
) -> Result<Exit, CommandError> {
    let mut is_cleared = outcome.is_some() && job.disarm()?;
    let outcome = match outcome {
        Some(outcome) if is_cleared || !wait_for_free_space(job)? => outcome,
        _ => {
            let outcome = job.defragment(lock)?;
            is_cleared = job.disarm()?;
            outcome
        }
    };
    job.finish(&outcome)?;
    if is_cleared {
        return Ok(Exit::Done);
    }
    let view = inspect_cluster(job.spec, job.endpoint)?;
    let text = still_full_advice(&view, &|status| job.quota(status));
    job.log(StepStatus::Failed, &text);
    Ok(Exit::Unhealthy)
}

/// The revisions to compact to, tried in order until enough space is free. The last compaction keeps no history. Writes
/// are blocked, so every connected watcher has caught up by then.
fn compactions(compaction: &Compaction, revision: i64) -> Vec<i64> {
    let kept = match compaction {
        Compaction::Off => return Vec::new(),
        Compaction::Revisions(kept) => i64::try_from(*kept).unwrap_or(i64::MAX),
        Compaction::Periodic(_) => REVISIONS_KEPT,
    };
    let mut steps = vec![revision.saturating_sub(kept), revision];
    // The first revision of a cluster is 1, and holds no data.
    steps.retain(|to| *to > 1);
    steps.dedup();
    steps
}

fn revision(view: &ClusterView) -> i64 {
    view.members
        .iter()
        .flat_map(|member| &member.status)
        .map(|status| status.revision)
        .max()
        .unwrap_or(0)
}

fn compact(job: &ClusterDefrag<'_>, to: i64) -> Result<(), CommandError> {
    let bar = job.output.bar(PHASE);
    bar.message(&format!("compacting to revision {to}"));
    match MemberClient::connect(job.endpoint)?.compact(to) {
        // The store is already compacted beyond this revision, so there is nothing to do.
        Err(MemberError::Refused {
            code: tonic::Code::OutOfRange,
            ..
        }) => return Ok(()),
        compacted => compacted?,
    }
    bar.message("waiting until all members have deleted the compacted revisions");
    wait_for_free_space(job)?;
    bar.clear();
    let text = format!("compacted to revision {to}; watchers that are further behind have to start over");
    job.output
        .log(StepStatus::Changed, PHASE, &text, json!({ "revision": to }));
    Ok(())
}

/// Waits until all members have enough free space: each deletes compacted revisions at its own pace.
fn wait_for_free_space(job: &ClusterDefrag<'_>) -> Result<bool, CommandError> {
    let deadline = clock::now() + DELETION_TIMEOUT;
    loop {
        let view = inspect_cluster(job.spec, job.endpoint)?;
        if job.all_have_headroom(&view, |status| status.in_use) {
            return Ok(true);
        }
        if clock::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(DELETION_POLL);
    }
}

/// Reports the members that are out of space, before anything is changed.
fn report_full_members(job: &ClusterDefrag<'_>, view: &ClusterView) {
    for member in &view.members {
        let Ok(status) = &member.status else {
            continue;
        };
        let quota = job.quota(status);
        if !has_headroom(status.size, quota) {
            let text = format!("before: {}", describe_usage(member, status, quota));
            let facts = json!({ "member": format!("{:x}", member.listed.id) });
            job.output.log(StepStatus::Warning, PHASE, &text, facts);
        }
    }
}

fn describe_usage(member: &MemberView, status: &MemberStatus, quota: ByteSize) -> String {
    format!(
        "{} has a database of {} with {} in use, and a quota of {}",
        member.name(),
        status.size.rounded(),
        status.in_use.rounded(),
        quota.rounded()
    )
}

/// Advice for the operator when reclaiming space was not enough.
fn still_full_advice(view: &ClusterView, quota: &dyn Fn(&MemberStatus) -> ByteSize) -> String {
    let full = view.members.iter().filter_map(|member| {
        let status = member.status.as_ref().ok()?;
        let quota = quota(status);
        let is_full = !has_headroom(status.size, quota);
        is_full.then(|| describe_usage(member, status, quota))
    });
    let usages: Vec<String> = full.collect();
    if usages.is_empty() {
        return "the NOSPACE alarm stays: not every member reported its size; see: provision members".to_owned();
    }
    format!(
        "the NOSPACE alarm stays, because the data takes more than {HEADROOM_THRESHOLD_PERCENT} % of the quota: {}. \
         Delete keys, or raise storage.quota, and run this again. To raise the quota, change the cluster's file and \
         run {}; without such a file, run provision apply --now on each host",
        usages.join("; "),
        shell_command!["provision", "deploy", "FILE"]
    )
}

fn show_plan(job: &ClusterDefrag<'_>, view: &ClusterView, compaction: Option<i64>) -> Exit {
    report_full_members(job, view);
    let mut steps = Vec::new();
    if let Some(to) = compaction {
        steps.push(format!("compact to revision {to}, or further if necessary"));
    }
    let names: Vec<String> = view.members.iter().map(MemberView::name).collect();
    steps.push(format!(
        "reclaim space on {}, without pauses between the members",
        names.join(", ")
    ));
    steps.push("clear the NOSPACE alarm if every member is below its quota again".to_owned());

    let mut blockers = find_blockers(view, GateStep::HealthCheck);
    if view.leader().is_some_and(|it| it.listed.id != view.local_id) {
        let text = format!("not on this host: {}", no_space_advice(view));
        blockers.push(text);
    }
    let steps: Vec<&str> = steps.iter().map(String::as_str).collect();
    show_steps_and_blockers(PHASE, &steps, &blockers, job.output)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TimeSpan;

    #[test]
    fn compaction_steps_follow_the_configured_retention() {
        let hour = Compaction::Periodic(TimeSpan::from_hours(1));
        assert_eq!(compactions(&hour, 5000), [4000, 5000]);
        assert_eq!(compactions(&hour, 900), [900]);
        assert_eq!(compactions(&Compaction::Revisions(1), 20), [19, 20]);
        assert_eq!(compactions(&Compaction::Revisions(0), 20), [20]);
        assert_eq!(compactions(&hour, 1), [0; 0]);
        assert_eq!(compactions(&Compaction::Off, 5000), [0; 0]);
    }
}
