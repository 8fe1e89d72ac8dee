//! Reclaims space one member at a time. The followers go first, starting with the smallest. Then leadership moves to a
//! member that needs no more work, and the old leader is defragmented last.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{ClusterOps, GateStep, RollingError, find_blockers};
use crate::client::{ClusterView, LockError, MemberView};
use crate::command::CommandError;
use crate::config::{ByteSize, MemberId};
use crate::maintenance::defrag_policy::DefragDecision;

/// The maximum number of times to check, after a step, whether the members are healthy again.
const SETTLE_POLLS_MAX: u32 = 30;
const SETTLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Why the cluster is not healthy after a step.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unsettled {
    #[error("the member left the cluster")]
    MemberLeft,
    #[error(transparent)]
    Unreachable(#[from] std::sync::Arc<crate::client::ReachError>),
    #[error("{}", .0.join("; "))]
    Blocked(Vec<String>),
    #[error(transparent)]
    Inspection(CommandError),
}

/// The next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DefragStep {
    Defragment { member: MemberId },
    MoveLeader { to: MemberId },
    Finished,
}

/// The options of a run.
pub(crate) struct DefragRun<'a> {
    /// Decides whether to defragment a given member. It is called again before each step.
    pub(crate) decide: &'a dyn Fn(&ClusterView, MemberId) -> DefragDecision,
    /// If set, only this member is defragmented.
    pub(crate) only: Option<MemberId>,
    /// If false, the leader is defragmented while it leads.
    pub(crate) leadership_may_move: bool,
    /// Time between steps.
    pub(crate) settle: Duration,
    /// Whether the operator accepts a pause of the whole cluster.
    pub(crate) allow_quorum_loss: bool,
}

/// A member that was defragmented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DefragResult {
    pub(crate) member: MemberId,
    pub(crate) name: String,
    pub(crate) before: ByteSize,
    pub(crate) after: ByteSize,
    pub(crate) in_use: ByteSize,
    pub(crate) elapsed: Duration,
}

/// The result of a run.
#[derive(Debug)]
pub(crate) struct DefragOutcome {
    pub(crate) done: Vec<DefragResult>,
    /// Why members that should be defragmented were left out.
    pub(crate) deferred: Vec<String>,
}

impl DefragOutcome {
    /// Adds a later run. Each member keeps one result, with its size before the first run.
    pub(crate) fn add_round(&mut self, later: DefragOutcome) {
        self.deferred = later.deferred;
        for result in later.done {
            match self.done.iter_mut().find(|first| first.member == result.member) {
                Some(first) => {
                    *first = DefragResult {
                        before: first.before,
                        ..result
                    }
                }
                None => self.done.push(result),
            }
        }
    }
}

/// Decides on the next step. Has no side effects.
pub(crate) fn next_step(
    view: &ClusterView,
    decisions: &BTreeMap<MemberId, DefragDecision>,
    done: &BTreeSet<MemberId>,
) -> DefragStep {
    let should_run = |id: &MemberId| matches!(decisions.get(id), Some(DefragDecision::Run { .. }));
    let pending: Vec<_> = view
        .members
        .iter()
        .filter(|it| !done.contains(&it.listed.id) && should_run(&it.listed.id))
        .collect();
    let size = |it: &MemberView| it.status.as_ref().map_or(u64::MAX, |s| s.size.bytes());
    let follower = pending
        .iter()
        .filter(|it| !it.is_leader())
        .min_by_key(|it| (size(it), it.listed.id));
    if let Some(follower) = follower {
        return DefragStep::Defragment {
            member: follower.listed.id,
        };
    }
    let Some(leader) = pending.first() else {
        return DefragStep::Finished;
    };
    // Choose a new leader that needs no more work. Any other member would have to transfer leadership again for its own
    // defragmentation.
    let target = view
        .members
        .iter()
        .filter(|it| !it.listed.is_learner && !it.is_leader() && it.status.is_ok())
        .filter(|it| {
            let id = it.listed.id;
            done.contains(&id) || matches!(decisions.get(&id), Some(DefragDecision::Skip { .. }))
        })
        .max_by_key(|it| {
            let applied = it.status.as_ref().map_or(0, |status| status.applied_index);
            (done.contains(&it.listed.id), applied)
        });
    match target {
        Some(target) => DefragStep::MoveLeader { to: target.listed.id },
        None => DefragStep::Defragment {
            member: leader.listed.id,
        },
    }
}

/// Runs until nothing is left to do or a step is not safe. `on_step` is called before each step, `on_result` after each
/// defragmentation.
///
/// # Errors
/// When the next step cannot be taken. The [`RollingError`] variant says whether anything was changed.
pub(crate) fn run(
    cluster: &mut dyn ClusterOps,
    run: &DefragRun<'_>,
    on_step: &mut dyn FnMut(&ClusterView, &DefragStep),
    on_result: &mut dyn FnMut(&DefragResult),
) -> Result<DefragOutcome, RollingError> {
    let mut done: Vec<DefragResult> = Vec::new();
    let mut moved = false;
    let mut view = cluster.inspect()?;
    let blockers = find_blockers(&view, GateStep::HealthCheck);
    if !blockers.is_empty() {
        return Err(RollingError::Deferred(blockers));
    }
    loop {
        let decisions: BTreeMap<MemberId, DefragDecision> = view
            .members
            .iter()
            .map(|it| it.listed.id)
            .filter(|id| run.only.is_none_or(|only| only == *id))
            .map(|id| (id, (run.decide)(&view, id)))
            .collect();
        let ids = done.iter().map(|it| it.member).collect();
        let step = match next_step(&view, &decisions, &ids) {
            DefragStep::MoveLeader { .. } if !run.leadership_may_move => leader_in_place(&view),
            step => step,
        };
        let stop = |why: String| stopped(&done, moved, why);
        match step {
            DefragStep::Finished => {
                let deferred = deferred_reasons(&view, &decisions, &done);
                return Ok(DefragOutcome { done, deferred });
            }
            DefragStep::Defragment { member } => {
                let blockers = find_blockers(&view, gate_step(run, member));
                if !blockers.is_empty() {
                    return Err(stop(blockers.join("; ")));
                }
                cluster.check_lock().map_err(LockError::Lost)?;
                on_step(&view, &step);
                let name = view.member(member).map(MemberView::name).unwrap_or_default();
                let failed = |why: String| failed(&done, &name, why);
                let elapsed = cluster
                    .defragment(&view, member)
                    .map_err(|error| failed(error.to_string()))?;
                let after = cluster.inspect().map_err(|error| failed(error.to_string()))?;
                let result = result(&view, &after, member, elapsed).map_err(|why| failed(why.to_string()))?;
                on_result(&result);
                done.push(result);
            }
            DefragStep::MoveLeader { to } => {
                cluster.check_lock().map_err(LockError::Lost)?;
                on_step(&view, &step);
                cluster
                    .move_leader(&view, to)
                    .map_err(|error| failed(&done, "leadership", error.to_string()))?;
                moved = true;
            }
        }
        view = settle(cluster, &view, run.settle).map_err(|why| stopped(&done, moved, why.to_string()))?;
    }
}

fn leader_in_place(view: &ClusterView) -> DefragStep {
    match view.leader() {
        Some(leader) => DefragStep::Defragment {
            member: leader.listed.id,
        },
        None => DefragStep::Finished,
    }
}

fn gate_step(run: &DefragRun<'_>, member: MemberId) -> GateStep {
    if run.allow_quorum_loss {
        GateStep::TakeOfflineUnchecked
    } else {
        GateStep::TakeOffline { member }
    }
}

fn stopped(done: &[DefragResult], moved: bool, why: String) -> RollingError {
    let names: Vec<&str> = done.iter().map(|it| it.name.as_str()).collect();
    let done = match (names.is_empty(), moved) {
        (true, false) => return RollingError::Deferred(vec![why]),
        (true, true) => "moving leadership".to_owned(),
        (false, _) => names.join(", "),
    };
    RollingError::Stopped { done, why }
}

/// The error for a failure after a step was started. It must not claim that nothing was changed.
fn failed(done: &[DefragResult], object: &str, why: String) -> RollingError {
    let mut names: Vec<&str> = done.iter().map(|it| it.name.as_str()).collect();
    let attempt = format!("an attempt at {object}");
    names.push(&attempt);
    RollingError::Stopped {
        done: names.join(", "),
        why,
    }
}

fn deferred_reasons(
    view: &ClusterView,
    decisions: &BTreeMap<MemberId, DefragDecision>,
    done: &[DefragResult],
) -> Vec<String> {
    let pending = view.members.iter().filter(|it| {
        let id = it.listed.id;
        !done.iter().any(|done| done.member == id)
    });
    pending
        .filter_map(|it| match decisions.get(&it.listed.id)? {
            DefragDecision::Defer { why } | DefragDecision::Unhealthy { why } => Some(format!("{}: {why}", it.name())),
            DefragDecision::Run { .. } | DefragDecision::Skip { .. } => None,
        })
        .collect()
}

fn result(
    before: &ClusterView,
    after: &ClusterView,
    member: MemberId,
    elapsed: Duration,
) -> Result<DefragResult, Unsettled> {
    let seen = |view: &ClusterView| {
        let member = view.member(member).ok_or(Unsettled::MemberLeft)?;
        let status = member.status.clone()?;
        Ok::<_, Unsettled>((member.name(), status))
    };
    let (name, was) = seen(before)?;
    let (_, is) = seen(after)?;
    Ok(DefragResult {
        member,
        name,
        before: was.size,
        after: is.size,
        in_use: is.in_use,
        elapsed,
    })
}

/// Waits for `time`, then until the safety gate reports no blockers; returns the state at that moment.
pub(super) fn settle(
    cluster: &mut dyn ClusterOps,
    before: &ClusterView,
    time: Duration,
) -> Result<ClusterView, Unsettled> {
    if before.members.len() > 1 {
        cluster.pause(time);
    }
    let mut polls = 0;
    loop {
        let unsettled = match cluster.inspect() {
            Ok(view) => match find_blockers(&view, GateStep::HealthCheck) {
                blockers if blockers.is_empty() => return Ok(view),
                blockers => Unsettled::Blocked(blockers),
            },
            Err(error) => Unsettled::Inspection(error.into()),
        };
        polls += 1;
        if polls >= SETTLE_POLLS_MAX {
            return Err(unsettled);
        }
        cluster.sleep(SETTLE_POLL_INTERVAL);
    }
}
