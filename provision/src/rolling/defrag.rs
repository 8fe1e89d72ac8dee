//! Reclaims space member by member: followers first, the smallest first. Then leadership moves to a member that needs
//! no more work, and the old leader comes last.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Fleet, RollingError, Step, View, gate};
use crate::maintenance::Decision;
use crate::spec::ByteSize;

/// How often to check, after a step, whether the members are healthy again.
const SETTLE_LOOKS_MAX: u32 = 30;
const SETTLE_LOOK_EVERY: Duration = Duration::from_secs(2);

/// The next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Defragment { member: u64 },
    MoveLeader { to: u64 },
    Finished,
}

/// The options of a run.
pub(crate) struct DefragRun<'a> {
    /// Decides about one member; called again before each step.
    pub(crate) decide: &'a dyn Fn(&View, u64) -> Decision,
    /// Only this member.
    pub(crate) only: Option<u64>,
    /// If false, the leader is defragmented while it leads.
    pub(crate) leadership_may_move: bool,
    /// Time between steps.
    pub(crate) settle: Duration,
    /// The operator accepts a pause of the whole cluster.
    pub(crate) regardless: bool,
}

/// A member that was defragmented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Defragmented {
    pub(crate) member: u64,
    pub(crate) name: String,
    pub(crate) before: ByteSize,
    pub(crate) after: ByteSize,
    pub(crate) in_use: ByteSize,
    pub(crate) took: Duration,
}

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) done: Vec<Defragmented>,
    /// Why members that should be defragmented were left out.
    pub(crate) put_off: Vec<String>,
}

/// Decides on the next step. Pure.
pub(crate) fn next(view: &View, decisions: &BTreeMap<u64, Decision>, done: &BTreeSet<u64>) -> Next {
    let worth = |id: &u64| matches!(decisions.get(id), Some(Decision::Run { .. }));
    let open: Vec<_> = view
        .members
        .iter()
        .filter(|it| !done.contains(&it.listed.id) && worth(&it.listed.id))
        .collect();
    let size = |it: &super::SeenMember| it.status.as_ref().map_or(u64::MAX, |s| s.size.bytes());
    let follower = open
        .iter()
        .filter(|it| !it.leads())
        .min_by_key(|it| (size(it), it.listed.id));
    if let Some(follower) = follower {
        return Next::Defragment {
            member: follower.listed.id,
        };
    }
    let Some(leader) = open.first() else {
        return Next::Finished;
    };
    // A member that still needs work would have to hand leadership over again.
    let target = view
        .members
        .iter()
        .filter(|it| !it.listed.is_learner && !it.leads() && it.status.is_ok())
        .filter(|it| {
            let id = it.listed.id;
            done.contains(&id) || matches!(decisions.get(&id), Some(Decision::Skip { .. }))
        })
        .max_by_key(|it| {
            let applied = it.status.as_ref().map_or(0, |status| status.applied_index);
            (done.contains(&it.listed.id), applied)
        });
    match target {
        Some(target) => Next::MoveLeader {
            to: target.listed.id,
        },
        None => Next::Defragment {
            member: leader.listed.id,
        },
    }
}

/// Runs until nothing is left to do or a step is not safe. `on_step` is called before each step, `on_result` after each
/// defragmentation.
///
/// # Errors
/// What prevents the next step; the [`RollingError`] variant says whether anything was changed.
pub(crate) fn run(
    fleet: &mut dyn Fleet,
    run: &DefragRun<'_>,
    tell: &mut dyn FnMut(&View, &Next),
    gained: &mut dyn FnMut(&Defragmented),
) -> Result<Ended, RollingError> {
    let mut done: Vec<Defragmented> = Vec::new();
    let mut moved = false;
    let mut view = fleet.look()?;
    let against = gate(&view, Step::Look);
    if !against.is_empty() {
        return Err(RollingError::NotNow(against));
    }
    loop {
        let decisions: BTreeMap<u64, Decision> = view
            .members
            .iter()
            .map(|it| it.listed.id)
            .filter(|id| run.only.is_none_or(|only| only == *id))
            .map(|id| (id, (run.decide)(&view, id)))
            .collect();
        let ids = done.iter().map(|it| it.member).collect();
        let step = match next(&view, &decisions, &ids) {
            Next::MoveLeader { .. } if !run.leadership_may_move => leader_in_place(&view),
            step => step,
        };
        let stop = |why: String| stopped(&done, moved, why);
        match step {
            Next::Finished => {
                let put_off = put_off(&view, &decisions, &done);
                return Ok(Ended { done, put_off });
            }
            Next::Defragment { member } => {
                let against = gate(&view, taken(run, member));
                if !against.is_empty() {
                    return Err(stop(against.join("; ")));
                }
                fleet.still_locked().map_err(RollingError::LockLost)?;
                tell(&view, &step);
                let name = view.member(member).map(super::SeenMember::name);
                let name = name.unwrap_or_default();
                let failed = |why: String| failed(&done, &name, why);
                let took = fleet
                    .defragment(&view, member)
                    .map_err(|error| failed(error.to_string()))?;
                let after = fleet.look().map_err(|error| failed(error.to_string()))?;
                let result = result(&view, &after, member, took).map_err(failed)?;
                gained(&result);
                done.push(result);
            }
            Next::MoveLeader { to } => {
                fleet.still_locked().map_err(RollingError::LockLost)?;
                tell(&view, &step);
                fleet
                    .move_leader(&view, to)
                    .map_err(|error| failed(&done, "leadership", error.to_string()))?;
                moved = true;
            }
        }
        view = settle(fleet, &view, run.settle).map_err(|why| stopped(&done, moved, why))?;
    }
}

fn leader_in_place(view: &View) -> Next {
    match view.leader() {
        Some(leader) => Next::Defragment {
            member: leader.listed.id,
        },
        None => Next::Finished,
    }
}

fn taken(run: &DefragRun<'_>, member: u64) -> Step {
    match run.regardless {
        true => Step::TakeAwayRegardless,
        false => Step::TakeAway { member },
    }
}

fn stopped(done: &[Defragmented], moved: bool, why: String) -> RollingError {
    let names: Vec<&str> = done.iter().map(|it| it.name.as_str()).collect();
    match (names.is_empty(), moved) {
        (true, false) => RollingError::NotNow(vec![why]),
        (true, true) => RollingError::Stopped {
            done: "moving leadership".to_owned(),
            why,
        },
        (false, _) => RollingError::Stopped {
            done: names.join(", "),
            why,
        },
    }
}

/// A step was started, so the error must not claim that nothing was changed.
fn failed(done: &[Defragmented], object: &str, why: String) -> RollingError {
    let mut names: Vec<&str> = done.iter().map(|it| it.name.as_str()).collect();
    let attempt = format!("an attempt at {object}");
    names.push(&attempt);
    RollingError::Stopped {
        done: names.join(", "),
        why,
    }
}

fn put_off(view: &View, decisions: &BTreeMap<u64, Decision>, done: &[Defragmented]) -> Vec<String> {
    let open = view.members.iter().filter(|it| {
        let id = it.listed.id;
        !done.iter().any(|done| done.member == id)
    });
    open.filter_map(|it| match decisions.get(&it.listed.id)? {
        Decision::Defer { why } | Decision::Unfit { why } => Some(format!("{}: {why}", it.name())),
        Decision::Run { .. } | Decision::Skip { .. } => None,
    })
    .collect()
}

fn result(
    before: &View,
    after: &View,
    member: u64,
    took: Duration,
) -> Result<Defragmented, String> {
    let seen = |view: &View| {
        let member = view.member(member).ok_or("the member left the cluster")?;
        let status = member.status.clone()?;
        Ok::<_, String>((member.name(), status))
    };
    let (name, was) = seen(before)?;
    let (_, is) = seen(after)?;
    Ok(Defragmented {
        member,
        name,
        before: was.size,
        after: is.size,
        in_use: is.in_use,
        took,
    })
}

/// Waits for `time`, then until the safety gate reports no blockers; returns the state at that moment.
pub(super) fn settle(fleet: &mut dyn Fleet, before: &View, time: Duration) -> Result<View, String> {
    if before.members.len() > 1 {
        fleet.rest(time);
    }
    let mut looks = 0;
    loop {
        let against = match fleet.look() {
            Ok(view) => match gate(&view, Step::Look) {
                against if against.is_empty() => return Ok(view),
                against => against.join("; "),
            },
            Err(error) => error.to_string(),
        };
        looks += 1;
        if looks >= SETTLE_LOOKS_MAX {
            return Err(against);
        }
        fleet.rest(SETTLE_LOOK_EVERY);
    }
}
