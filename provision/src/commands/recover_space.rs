//! `provision defrag --recover-space`: recovers from the NOSPACE alarm. Writes are blocked anyway, so there is no
//! pause between the members.

use std::time::Duration;

use serde_json::json;

use super::CommandError;
use super::defrag::{PHASE, end};
use super::defrag_members::{ROOMY_PERCENT, Work, is_roomy};
use crate::clock;
use crate::exit_code::Exit;
use crate::member::{Alarm, Client, MemberError, MemberStatus};
use crate::output::StepStatus;
use crate::rolling::{self, Lock, SeenMember, Step, View, gate, way_out_of_no_space};
use crate::spec::{ByteSize, Compaction};

/// How long members may take to delete compacted revisions, and how often to check. Some report the free space only
/// after a defragmentation.
const DELETION_LIMIT: Duration = Duration::from_secs(10);
const DELETION_POLL: Duration = Duration::from_millis(200);
/// Revisions kept by the first compaction if the configuration does not give a number.
const REVISIONS_KEPT: i64 = 1000;

/// Compacts, reclaims space on every member and clears the alarm, or reports what prevents that.
pub(super) fn run(work: &Work<'_>, view: &View) -> Result<Exit, CommandError> {
    if !view.has(Alarm::NoSpace) {
        let text = "the NOSPACE alarm is not raised";
        return Ok(end(work.output, "skip", text, Exit::Done));
    }
    let compactions = compactions(&work.spec.compaction, revision(view));
    if work.arguments.plan {
        return Ok(show_plan(work, view, compactions.first().copied()));
    }
    let against = gate(view, Step::Look);
    if !against.is_empty() {
        let why = against.join("; ");
        return Ok(end(work.output, "defer", &why, Exit::Deferred));
    }
    let lock = match work.lock(view)? {
        Ok(lock) => lock,
        Err(exit) => return Ok(exit),
    };
    tell_fill(work, view);
    if compactions.is_empty() {
        let text = "storage.compaction is off, or there is no history: nothing is compacted";
        work.output.log(StepStatus::Skipped, PHASE, text, json!({}));
    }
    let mut ended = None;
    for to in compactions {
        compact(work, to)?;
        ended = Some(work.defragment(&lock)?);
        if work.disarm()? {
            break;
        }
    }
    finish(work, &lock, ended)
}

/// Members may report freed space late, so one more round decides.
fn finish(
    work: &Work<'_>,
    lock: &Lock,
    ended: Option<rolling::Ended>,
) -> Result<Exit, CommandError> {
    let mut is_over = ended.is_some() && work.disarm()?;
    let ended = match ended {
        Some(ended) if is_over || !has_emptied(work)? => ended,
        _ => {
            let ended = work.defragment(lock)?;
            is_over = work.disarm()?;
            ended
        }
    };
    work.finish(&ended)?;
    if is_over {
        return Ok(Exit::Done);
    }
    let view = rolling::look(work.spec, work.door)?;
    let text = judgement(&view, &|status| work.quota(status));
    work.output.log(StepStatus::Failed, PHASE, &text, json!({}));
    Ok(Exit::Unhealthy)
}

/// Revisions to compact to, one after the other until enough space is free. The last one keeps no history: without
/// writes, every connected watcher has caught up by then.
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

fn revision(view: &View) -> i64 {
    let statuses = view.members.iter().flat_map(|member| &member.status);
    statuses.map(|status| status.revision).max().unwrap_or(0)
}

fn compact(work: &Work<'_>, to: i64) -> Result<(), CommandError> {
    let bar = work.output.bar(PHASE);
    bar.say(&format!("compacting to revision {to}"));
    match Client::connect(work.door)?.compact(to) {
        // Already compacted further.
        Err(MemberError::Refused {
            code: tonic::Code::OutOfRange,
            ..
        }) => return Ok(()),
        compacted => compacted?,
    }
    bar.say("waiting until all members have deleted the compacted revisions");
    has_emptied(work)?;
    bar.clear();
    let text =
        format!("compacted to revision {to}; watchers that are further behind have to start over");
    work.output
        .log(StepStatus::Changed, PHASE, &text, json!({ "revision": to }));
    Ok(())
}

/// Waits until all members have enough free space: each deletes compacted revisions at its own pace.
fn has_emptied(work: &Work<'_>) -> Result<bool, CommandError> {
    let deadline = clock::now() + DELETION_LIMIT;
    loop {
        let view = rolling::look(work.spec, work.door)?;
        if work.all_roomy(&view, |status| status.in_use) {
            return Ok(true);
        }
        if clock::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(DELETION_POLL);
    }
}

/// Reports the full members before anything is changed.
fn tell_fill(work: &Work<'_>, view: &View) {
    for member in &view.members {
        let Ok(status) = &member.status else {
            continue;
        };
        let quota = work.quota(status);
        if !is_roomy(status.size, quota) {
            let text = format!("before: {}", fill(member, status, quota));
            let facts = json!({ "member": format!("{:x}", member.listed.id) });
            work.output.log(StepStatus::Warning, PHASE, &text, facts);
        }
    }
}

fn fill(member: &SeenMember, status: &MemberStatus, quota: ByteSize) -> String {
    format!(
        "{} has a database of {} with {} in use, and a quota of {}",
        member.name(),
        status.size.rounded(),
        status.in_use.rounded(),
        quota.rounded()
    )
}

/// Advice for the operator when reclaiming space was not enough.
fn judgement(view: &View, quota: &dyn Fn(&MemberStatus) -> ByteSize) -> String {
    let full = view.members.iter().filter_map(|member| {
        let status = member.status.as_ref().ok()?;
        let quota = quota(status);
        let is_full = !is_roomy(status.size, quota);
        is_full.then(|| (member.name(), fill(member, status, quota)))
    });
    let (names, fills): (Vec<String>, Vec<String>) = full.unzip();
    if names.is_empty() {
        return "the NOSPACE alarm stays: not every member reported its size; see: provision members".to_owned();
    }
    format!(
        "the NOSPACE alarm stays: {}, more than {ROOMY_PERCENT} % of it, and no more space can be reclaimed. Delete keys and run this again; or raise storage.quota on the host of {}, run provision apply --now there, and then run this again",
        fills.join("; "),
        names.join(" and ")
    )
}

fn show_plan(work: &Work<'_>, view: &View, compaction: Option<i64>) -> Exit {
    tell_fill(work, view);
    let mut steps = Vec::new();
    if let Some(to) = compaction {
        steps.push(format!("compact to revision {to}, or further if necessary"));
    }
    let names: Vec<String> = view.members.iter().map(SeenMember::name).collect();
    steps.push(format!(
        "reclaim space on {}, without pauses between the members",
        names.join(", ")
    ));
    steps.push("clear the NOSPACE alarm if every member has room again".to_owned());
    for step in &steps {
        work.output.log(StepStatus::Pending, PHASE, step, json!({}));
    }
    let mut against = gate(view, Step::Look);
    if view.leader().is_some_and(|it| it.listed.id != view.asked) {
        let text = format!("not on this host: {}", way_out_of_no_space(view));
        against.push(text);
    }
    for why in &against {
        let text = format!("not now: {why}");
        work.output
            .log(StepStatus::Warning, PHASE, &text, json!({}));
    }
    work.output
        .result(json!({ "steps": steps, "against": against }));
    match against.is_empty() {
        true => Exit::Done,
        false => Exit::Deferred,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::TimeSpan;

    #[test]
    fn history_goes_only_as_far_as_it_must_and_never_against_the_configuration() {
        let hour = Compaction::Periodic(TimeSpan::from_hours(1));
        assert_eq!(compactions(&hour, 5000), [4000, 5000]);
        assert_eq!(compactions(&hour, 900), [900]);
        assert_eq!(compactions(&Compaction::Revisions(1), 20), [19, 20]);
        assert_eq!(compactions(&Compaction::Revisions(0), 20), [20]);
        assert_eq!(compactions(&hour, 1), [0; 0]);
        assert_eq!(compactions(&Compaction::Off, 5000), [0; 0]);
    }
}
