//! Plans the checks of the hosts. They precede all other steps, so a failure leaves the cluster as it was.

use super::{Action, Plan, running_cluster, select};
use crate::checks::QuotaChange;
use crate::config::{Profile, QUOTA_DEFAULT};
use crate::deploy::observe::{Host, RecoveryRecord};

impl<'a> Plan<'a> {
    /// The checks of the steps, which a preview runs too.
    pub(crate) fn checks(&self) -> Vec<(&'a Host, QuotaChange)> {
        let mut checks = Vec::new();
        for step in &self.steps {
            if let Action::Check(quota) = step.action {
                checks.extend(step.hosts.iter().map(|host| (*host, quota)));
            }
        }
        checks
    }
}

/// Whether the host has the data of its recorded member. Any other data may be on a disk that only the start mounts, so
/// the host then checks itself.
pub(crate) fn is_known_member(host: &Host) -> bool {
    host.state.has_data && host.state.record.is_some()
}

/// Checks those of the running `members` whose settings change.
pub(super) fn of_new_settings<'a>(plan: &mut Plan<'a>, members: &[&'a Host], hosts: &[Host]) {
    let changed = select(members.iter().copied(), |host| !host.changes.is_empty());
    let (quick, probing): (Vec<_>, Vec<_>) = changed.into_iter().partition(|host| host.checks_only_settings());
    together(plan, &quick, |host| quota_change(host, hosts));

    // The others probe the disk, which would slow down a quorum if it happened on all members at once.
    for host in probing {
        plan.together(Action::Check(quota_change(host, hosts)), &[host]);
    }
}

/// Checks the hosts whose server is about to start. No check may keep a recovery from starting a member.
pub(super) fn before_start<'a>(plan: &mut Plan<'a>, starting: &[&'a Host], hosts: &[Host]) {
    let is_stopped_member =
        |host: &Host| is_known_member(host) && host.state.running_version.is_none() && !host.entry().keeps_settings;
    let checked = select(starting.iter().copied(), |host| {
        !host.state.has_data || is_stopped_member(host)
    });
    together(plan, &checked, |host| quota_change(host, hosts));
}

/// Checks the empty hosts. The restored cluster has had its quota before.
pub(super) fn before_restore<'a>(plan: &mut Plan<'a>, stopped: &[&'a Host]) {
    let empty = select(stopped.iter().copied(), |host| !host.state.has_data);
    plan.together(Action::Check(QuotaChange::Kept), &empty);
}

fn together<'a>(plan: &mut Plan<'a>, checked: &[&'a Host], change_of: impl Fn(&Host) -> QuotaChange) {
    for change in [QuotaChange::Raised, QuotaChange::Initial, QuotaChange::Kept] {
        let alike = select(checked.iter().copied(), |host| change_of(host) == change);
        plan.together(Action::Check(change), &alike);
    }
}

fn quota_change(host: &Host, hosts: &[Host]) -> QuotaChange {
    let in_force = |host: &Host| Some(host.present.as_ref().filter(|_| host.state.has_data)?.quota);
    let own = in_force(host);
    let wanted = host.spec().quota;

    let Some(present) = own.or_else(|| hosts.iter().filter_map(in_force).max()) else {
        // A new cluster has no data to lose, so a test machine may have any quota.
        let is_large = wanted > QUOTA_DEFAULT && host.spec().profile == Profile::Prod;
        return if is_large {
            QuotaChange::Raised
        } else {
            QuotaChange::Initial
        };
    };

    // The successor of a lost member is a repair, also in a recovery that has removed that member. A further host is not.
    let is_whole = running_cluster(hosts).is_some_and(|members| members.iter().all(|member| member.is_serving));
    let is_repair = !is_whole || RecoveryRecord::find(hosts).is_some();
    if wanted > present {
        QuotaChange::Raised
    } else if own.is_some() || is_repair {
        QuotaChange::Kept
    } else {
        QuotaChange::Initial
    }
}
