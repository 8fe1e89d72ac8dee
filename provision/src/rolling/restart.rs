//! Restarts this host's member without an interruption for clients: leadership is handed over before the stop, and
//! the other members are healthy before and after.

use std::time::Duration;

use super::defrag::settle;
use super::{Fleet, RollingError, Step, View, gate};

/// The result of a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Restarted {
    /// The new leader, if this member was the leader before.
    pub(crate) leadership_to: Option<String>,
}

/// Hands leadership over if necessary, restarts, and waits until all members are healthy.
///
/// # Errors
/// What prevents the restart; the [`RollingError`] variant says whether anything was changed.
pub(crate) fn run(fleet: &mut dyn Fleet, time: Duration) -> Result<Restarted, RollingError> {
    let (view, leadership_to) = hand_over(fleet)?;
    fleet
        .restart_here()
        .map_err(|error| stopped(error.to_string()))?;
    settle(fleet, &view, time).map_err(stopped)?;
    Ok(Restarted { leadership_to })
}

/// Like [`run`], but for a change that is rolled back if this host's member does not become healthy.
///
/// # Errors
/// Like [`run`]; [`RollingError::RolledBack`] when the member was rolled back.
pub(crate) fn on_trial(fleet: &mut dyn Fleet, time: Duration) -> Result<Restarted, RollingError> {
    let (view, leadership_to) = hand_over(fleet)?;
    let why = match fleet.restart_here() {
        Ok(()) => match settle(fleet, &view, time) {
            Ok(_) => return Ok(Restarted { leadership_to }),
            // The problem is another member; stopping this one again would make it worse.
            Err(why) if is_well(fleet) => return Err(stopped(why)),
            Err(why) => why,
        },
        Err(error) => error.to_string(),
    };
    let failed = |error: String| RollingError::Stopped {
        done: "an attempt that could not be rolled back".to_owned(),
        why: format!("{why}; then: {error}"),
    };
    fleet
        .take_back_here()
        .map_err(|error| failed(error.to_string()))?;
    settle(fleet, &view, Duration::ZERO).map_err(failed)?;
    Err(RollingError::TakenBack(why))
}

fn stopped(why: String) -> RollingError {
    RollingError::Stopped {
        done: "the restart".to_owned(),
        why,
    }
}

fn is_well(fleet: &mut dyn Fleet) -> bool {
    let well = |view: View| view.member(view.asked).is_some_and(|it| it.status.is_ok());
    fleet.look().is_ok_and(well)
}

/// Prepares the stop of this host's member. Returns the new leader, if this member was the leader.
fn hand_over(fleet: &mut dyn Fleet) -> Result<(View, Option<String>), RollingError> {
    let mut view = fleet.look()?;
    let own = view.asked;
    let against = gate(&view, Step::TakeAway { member: own });
    if !against.is_empty() {
        return Err(RollingError::NotNow(against));
    }
    let mut leadership_to = None;
    if let Some(to) = successor(&view) {
        fleet.still_locked().map_err(RollingError::LockLost)?;
        fleet.move_leader(&view, to)?;
        leadership_to = view.member(to).map(super::SeenMember::name);
        let moved = |why| RollingError::Stopped {
            done: "moving leadership".to_owned(),
            why,
        };
        view = settle(fleet, &view, Duration::ZERO).map_err(moved)?;
        let against = gate(&view, Step::TakeAway { member: own });
        if !against.is_empty() {
            return Err(moved(against.join("; ")));
        }
    }
    fleet.still_locked().map_err(RollingError::LockLost)?;
    Ok((view, leadership_to))
}

/// The member that should take over leadership, if this host's member is the leader.
fn successor(view: &View) -> Option<u64> {
    if view.leader()?.listed.id != view.asked {
        return None;
    }
    let others = view
        .members
        .iter()
        .filter(|it| it.listed.id != view.asked && !it.listed.is_learner);
    let applied = |it: &&super::SeenMember| it.status.as_ref().map_or(0, |s| s.applied_index);
    others.max_by_key(applied).map(|it| it.listed.id)
}
