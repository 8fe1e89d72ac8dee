//! The safety gate, which decides whether the cluster is healthy enough to take one member offline for a while. Does no
//! I/O.

use crate::client::{Alarm, ClusterView, MemberView};
use crate::config::{MemberId, quorum};

/// How many entries a member may lag behind. Some lag is expected, because the statuses are read one after the other
/// while writes continue. A leader keeps this many entries for followers that must catch up.
const LAG_MAX: u64 = 5000;

/// The planned step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GateStep {
    /// No change is planned; the gate only checks that the cluster is healthy.
    HealthCheck,
    /// The member is unavailable for a while.
    TakeOffline { member: MemberId },
    /// Like `TakeOffline`, but the operator accepts a pause of the whole cluster.
    TakeOfflineUnchecked,
}

/// Returns everything that prevents the step. An empty list means that the step is safe. The NOSPACE alarm is not a
/// blocker, because reclaiming space is the way to recover from that alarm.
pub(crate) fn find_blockers(view: &ClusterView, step: GateStep) -> Vec<String> {
    let mut blockers = Vec::new();
    check_availability(view, &mut blockers);
    check_leadership(view, &mut blockers);
    check_lag(view, &mut blockers);
    if view.has_alarm(Alarm::Corrupt) {
        blockers.push("the CORRUPT alarm is raised".to_owned());
    }
    for member in view.members.iter().filter(|it| it.listed.is_learner) {
        blockers.push(format!("{} is a learner; promote or remove it first", member.name()));
    }
    if let GateStep::TakeOffline { member } = step {
        check_quorum(view, member, &mut blockers);
        check_disks(view, member, &mut blockers);
    }
    blockers
}

fn check_availability(view: &ClusterView, blockers: &mut Vec<String>) {
    for member in &view.members {
        if let Err(why) = &member.status {
            blockers.push(format!("{} is unavailable ({why})", member.name()));
        }
        if let Some(why) = &member.read_error {
            blockers.push(format!("{} does not serve reads ({why})", member.name()));
        }
    }
}

fn check_leadership(view: &ClusterView, blockers: &mut Vec<String>) {
    let mut seen = None;
    for member in &view.members {
        let Ok(status) = &member.status else {
            continue;
        };
        let Some(leader) = status.leader_id else {
            blockers.push(format!("{} has no leader", member.name()));
            continue;
        };
        match seen {
            None => seen = Some((leader, status.term)),
            Some((other, _)) if other != leader => {
                blockers.push(format!("{} follows another leader", member.name()));
            }
            Some((_, term)) if term != status.term => {
                blockers.push(format!("{} is in another term", member.name()));
            }
            Some(_) => {}
        }
    }
    if let Some((leader, _)) = seen
        && view.member(leader).is_none()
    {
        blockers.push(format!("the leader {leader} is not in the list of members"));
    }
}

fn check_lag(view: &ClusterView, blockers: &mut Vec<String>) {
    let most = view.applied_max();
    for member in &view.members {
        let Ok(status) = &member.status else {
            continue;
        };
        let lag = most.saturating_sub(status.applied_index);
        if lag > LAG_MAX {
            blockers.push(format!("{} is {lag} entries behind", member.name()));
        }
    }
}

/// Adds a blocker if no quorum remains without the member `offline`. A single-member cluster is exempt: its pause is
/// unavoidable, and the decision to defragment already considers the length of the pause.
fn check_quorum(view: &ClusterView, offline: MemberId, blockers: &mut Vec<String>) {
    let voters = view.voters();
    let left = view
        .members
        .iter()
        .filter(|it| !it.listed.is_learner && it.listed.id != offline && it.status.is_ok())
        .count();
    let majority = quorum(voters);
    if voters > 1 && left < majority {
        blockers.push(format!(
            "without it, {left} of {voters} members would be left, but {majority} are needed"
        ));
    }
}

/// Adds a blocker if, without the member `offline`, every write would wait for a disk that is behind. A member whose
/// own disk is slow may go offline, for example for its repair.
fn check_disks(view: &ClusterView, offline: MemberId, blockers: &mut Vec<String>) {
    if view.member(offline).is_none_or(|it| it.slow_disk.is_some()) {
        return;
    }
    let is_behind = |it: &&MemberView| it.slow_disk.is_some_and(|disk| disk.unsynced_bytes > 0);
    let behind: Vec<String> = view
        .members
        .iter()
        .filter(|it| !it.listed.is_learner)
        .filter(is_behind)
        .map(MemberView::name)
        .collect();
    if !behind.is_empty() && view.voters() < quorum(view.voters()) + behind.len() + 1 {
        blockers.push(format!(
            "without it, writes would wait for the slow disk of {}",
            behind.join(" and ")
        ));
    }
}
