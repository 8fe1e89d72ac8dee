//! `provision defrag --recover-space`: ends the refusals of NOSPACE, the quota guard and budgets, or says what will.
//!
//! The steps that lose nothing come first. History is discarded only if a measurement shows that this ends a refusal.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;

use super::cluster::ClusterDefrag;
use super::common::{PHASE, report_defer, report_skip};
use super::results::{Decision, DefragVerdict};
use super::space_advice;
use super::space_state::{Forecast, SpaceState};
use crate::client::{
    Alarm, ClusterLock, ClusterView, LockError, MemberClient, MemberError, MemberView, WriteRefusal, no_space_advice,
};
use crate::clock;
use crate::command::{CommandError, shell_command};
use crate::config::{Compaction, quorum};
use crate::exit_code::Exit;
use crate::maintenance::rolling::turn::show_steps_and_blockers;
use crate::maintenance::rolling::{DefragOutcome, GateStep, find_blockers};
use crate::output::StepStatus;

/// Each member deletes compacted revisions at its own pace. They count as done once none has shrunk for this long.
const DELETION_POLL: Duration = Duration::from_secs(2);
const DELETION_POLLS_MAX: u32 = 300;
/// Some members report freed space only after a defragmentation, which may have begun before their last deletion.
const DEFRAG_ROUNDS_MAX: u32 = 2;
/// How long the members may take to learn that a refusal has ended.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
/// Revisions kept by the first compaction if the configuration does not give a number.
const REVISIONS_KEPT: i64 = 1000;

/// The members that take part. Holdfast reclaims space without a pause, so a majority is enough if it `recovers_in_place`.
/// The others get the compaction from the log.
fn members_for_recovery(view: &ClusterView, recovers_in_place: impl Fn(&ClusterView) -> bool) -> ClusterView {
    let serving = view.serving();
    let mut present = view.clone();
    present
        .members
        .retain(|member| serving.contains(&member.listed.id) && !member.listed.is_learner);
    if present.members.len() >= quorum(view.voters()) && recovers_in_place(&present) {
        present
    } else {
        view.clone()
    }
}

pub(crate) fn run(mut job: ClusterDefrag<'_>, view: ClusterView) -> Result<Exit, CommandError> {
    let present = members_for_recovery(&view, |present| job.recovers_in_place(present));
    for member in view
        .members
        .into_iter()
        .filter(|member| present.member(member.listed.id).is_none())
    {
        job.log(
            StepStatus::Warning,
            &format!("{} does not serve; it frees its space when it returns", member.name()),
        );
        job.absent.push(member.listed.id);
    }
    recover(&job, &present)
}

fn recover(job: &ClusterDefrag<'_>, view: &ClusterView) -> Result<Exit, CommandError> {
    let state = SpaceState::observe(job)?;
    if state.refusals.is_empty() && !view.has_alarm(Alarm::Corrupt) {
        return Ok(report_skip(job.output, "no limit on space refuses writes"));
    }
    for refusal in &state.refusals {
        job.log(StepStatus::Warning, &refusal.to_string());
    }

    // A budget counts only the current keys, so neither a defragmentation nor a compaction changes it.
    if !state.refusals.is_empty() && !state.is_store_full() {
        let why = "only deleting keys or a larger budget helps";
        let exit = report_end(job, &state)?;
        job.output.result(DefragVerdict {
            decision: Decision::Refuse,
            why: why.to_owned(),
        });
        return Ok(exit);
    }

    for member in &state.members {
        let facts = json!({ "member": member.status.member_id.to_string() });
        job.output
            .log(StepStatus::Ok, PHASE, &format!("before: {member}"), facts);
    }
    let blockers = find_blockers(view, GateStep::HealthCheck);
    if job.arguments.plan {
        return show_plan(job, &state, blockers);
    }
    if !blockers.is_empty() {
        return Ok(report_defer(job.output, &blockers.join("; ")));
    }
    let lock = match job.lock(view)? {
        Ok(lock) => lock,
        Err(exit) => return Ok(exit),
    };

    let mut outcome = job.defragment(&lock)?;
    let state = release(job, &BTreeSet::new())?;
    if state.is_store_full() {
        let forecast = state.forecast()?;
        let can_shrink = outcome.done.len() == view.members.len() || job.recovers_in_place(view);
        match reason_to_keep_history(job, &forecast, can_shrink) {
            Some(why) => job.log(StepStatus::Skipped, &why),
            None => discard_history(job, &lock, &forecast, &mut outcome)?,
        }
    }

    let exit = report_end(job, &SpaceState::observe(job)?)?;
    job.finish(&outcome)?;
    Ok(exit)
}

/// Ends the refusals whose cause is gone, and returns the state after that. `compacted_for` has the refusals for which
/// all history has just been discarded.
fn release(job: &ClusterDefrag<'_>, compacted_for: &BTreeSet<WriteRefusal>) -> Result<SpaceState, CommandError> {
    let state = SpaceState::observe(job)?;
    let mut ending = compacted_for.clone();
    if state.is_alarm_outdated(ending.remove(&WriteRefusal::NoSpace)) {
        job.clear_alarm(&state.view)?;
        ending.insert(WriteRefusal::NoSpace);
    }
    if ending.is_empty() {
        return Ok(state);
    }

    // The guard ends its refusals itself, with its next scan.
    let released = clock::wait_for(RELEASE_TIMEOUT, || {
        SpaceState::observe(job)
            .ok()
            .filter(|state| state.refusals.is_disjoint(&ending))
    });
    released.map_or_else(|| SpaceState::observe(job), Ok)
}

/// `can_shrink` says whether the files of all members would shrink after a compaction.
fn reason_to_keep_history(job: &ClusterDefrag<'_>, forecast: &Forecast, can_shrink: bool) -> Option<String> {
    let why = if forecast.ending.is_empty() {
        format!("discarding it would not help: {forecast}")
    } else if !can_shrink {
        let plan = shell_command!["provision", "defrag", "--plan"];
        format!("not every member can be defragmented; see: {plan}")
    } else if matches!(job.spec.compaction, Compaction::Off) {
        let compact = shell_command!["holdfast", "compact", forecast.revision];
        format!(
            "storage.compaction is off, although {forecast}. To discard it, run {compact}, and then this command again"
        )
    } else {
        return None;
    };
    Some(format!("the history is kept, because {why}"))
}

/// Compacts in steps, until the refusals of the forecast have ended.
fn discard_history(
    job: &ClusterDefrag<'_>,
    lock: &ClusterLock,
    forecast: &Forecast,
    outcome: &mut DefragOutcome,
) -> Result<(), CommandError> {
    job.log(StepStatus::Warning, &format!("discarding history, because {forecast}"));
    for to in compactions(&job.spec.compaction, forecast.revision) {
        lock.still_held().map_err(LockError::Lost)?;
        compact(job, to)?;

        let compacted_for = if to == forecast.revision {
            forecast.ending.clone()
        } else {
            BTreeSet::new()
        };
        for _ in 0..DEFRAG_ROUNDS_MAX {
            wait_for_deletions(job)?;
            outcome.add_round(job.defragment(lock)?);
            if release(job, &compacted_for)?.refusals.is_disjoint(&forecast.ending) {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// The revisions to compact to, tried in order until enough space is free. The last compaction keeps no history.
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
    bar.clear();
    let text = format!("compacted to revision {to}; watchers that are further behind have to start over");
    job.output
        .log(StepStatus::Changed, PHASE, &text, json!({ "revision": to }));
    Ok(())
}

fn wait_for_deletions(job: &ClusterDefrag<'_>) -> Result<(), CommandError> {
    let bar = job.output.bar(PHASE);
    bar.message("waiting until all members have deleted the compacted revisions");
    let mut before = SpaceState::observe(job)?;
    for _ in 0..DELETION_POLLS_MAX {
        std::thread::sleep(DELETION_POLL);
        let now = SpaceState::observe(job)?;
        let mut members = before.members.iter().zip(&now.members);
        if members.all(|(before, now)| now.status.in_use >= before.status.in_use) {
            break;
        }
        before = now;
    }
    bar.clear();
    Ok(())
}

/// Reports whether writes are accepted, and otherwise what the operator can do.
fn report_end(job: &ClusterDefrag<'_>, state: &SpaceState) -> Result<Exit, CommandError> {
    if state.refusals.is_empty() {
        // A member that does not respond reports no refusal either.
        if state.view.serving().len() < state.view.members.len() {
            let status = shell_command!["provision", "status"];
            job.log(
                StepStatus::Failed,
                &format!("not every member is serving; see: {status}"),
            );
            return Ok(Exit::Unhealthy);
        }
        job.log(StepStatus::Ok, "the cluster accepts writes again");
        return Ok(Exit::Done);
    }

    let refusals: Vec<String> = state.refusals.iter().map(WriteRefusal::to_string).collect();
    let text = format!("not recovered: {}", refusals.join("; "));
    job.output
        .log(StepStatus::Failed, PHASE, &text, json!({ "refusals": state.refusals }));
    for line in space_advice::lines(state, job.recovers_in_place(&state.view))? {
        job.log(StepStatus::Warning, &line);
    }
    Ok(Exit::Unhealthy)
}

fn show_plan(job: &ClusterDefrag<'_>, state: &SpaceState, mut blockers: Vec<String>) -> Result<Exit, CommandError> {
    let view = &state.view;
    let names: Vec<String> = view.members.iter().map(MemberView::name).collect();
    let mut steps = vec![
        format!(
            "reclaim space on {}, without pauses between the members",
            names.join(", ")
        ),
        "end the refusals if every member has enough space again".to_owned(),
    ];
    let forecast = state.forecast()?;
    match reason_to_keep_history(job, &forecast, true) {
        Some(why) => job.log(StepStatus::Skipped, &format!("at the present sizes, {why}")),
        None => steps.push(format!("otherwise discard history, because {forecast}")),
    }

    if view.has_alarm(Alarm::NoSpace) && !view.is_local_leader() && !job.recovers_in_place(view) {
        blockers.push(format!("not on this host: {}", no_space_advice(view)));
    }
    let steps: Vec<&str> = steps.iter().map(String::as_str).collect();
    Ok(show_steps_and_blockers(PHASE, &steps, &blockers, job.output))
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
