//! What each planner guarantees about the plans that it returns.
//!
//! These assertions hold for any report of the hosts, even a contradictory one. A failure is therefore a bug in a
//! planner, and ends the run before the plan is executed. A state that allows no safe plan needs a refusal instead.

use super::applications::AccessPlan;
use super::rotation::Next;
use super::securing::{self, Round};
use super::{Action, Intent, Plan, Step, running_cluster};
use crate::client::access::AccessChange;
use crate::command::guard::{Consent, Loss};
use crate::config::{HttpUrl, Spec, Stage};
use crate::deploy::observe::{Backups, Host};
use crate::pki::RotationPhase;

pub(super) fn assert_deployment(plan: &Plan<'_>, hosts: &[Host], intent: &Intent) {
    assert_nothing_is_discarded_without_consent(plan, hosts, intent);
    assert_one_member_changes_at_a_time(&plan.steps, hosts);
    assert_checks_come_first(&plan.steps);
    assert_lost_members_leave_first(&plan.steps);
    assert_no_cluster_is_created_over_data(plan, hosts, intent);
    assert_members_can_dial_each_other(plan, hosts);
}

/// A member gives up its plain peer URL only when all others have certificates.
fn assert_members_can_dial_each_other(plan: &Plan<'_>, hosts: &[Host]) {
    let lacks_certificates =
        |host: &Host| host.has_peers() && securing::applied(host, hosts).is_some_and(|spec| !spec.tls.is_on());
    if !hosts.iter().any(lacks_certificates) {
        return;
    }

    for step in &plan.steps {
        let applies_settings = matches!(
            step.action,
            Action::Apply { .. } | Action::Bootstrap | Action::Join | Action::Replace
        );
        let requires_tls = |spec: &Spec| spec.listen.peer.iter().all(HttpUrl::is_https);
        let begins_to_require_tls = |host: &&Host| {
            host.round != Some(Round::First)
                && requires_tls(host.spec())
                && !host.present.as_ref().is_some_and(requires_tls)
        };
        assert!(
            !applies_settings || !step.hosts.iter().any(begins_to_require_tls),
            "{step:?} cuts a member off from those without certificates"
        );
    }
}

/// The steps before a restore or a recovery. They may run before the data is verified, so they leave it alone.
pub(super) fn assert_preparation(plan: &Plan<'_>, hosts: &[Host], intent: &Intent) {
    assert_nothing_is_discarded_without_consent(plan, hosts, intent);

    for Step { action, .. } in &plan.steps {
        let sets_up_host = matches!(
            action,
            Action::Check(_) | Action::Install | Action::InstallSecrets | Action::Apply { .. }
        );
        assert!(
            sets_up_host || provides_certificates(action),
            "a preparation has the step {action:?}"
        );
    }
}

pub(super) fn assert_rotation(next: &Next<'_>, hosts: &[Host], intent: &Intent) {
    let signer = match next {
        Next::Execute(steps) => return assert_rotation_steps(steps, hosts, intent),
        Next::Start(signer) => {
            assert!(signer.state.pki.rotation.is_none(), "a rotation is started twice");
            signer
        }
        Next::Distribute { signer, to } => {
            assert!(!to.is_empty(), "the rotation makes no progress");
            signer
        }
        Next::Complete { signer, rotation, .. } => {
            let has_switched = rotation.phase != RotationPhase::BundleHasBoth;
            assert!(has_switched, "the old CA is removed before the switch");
            signer
        }
        Next::StartWithoutKey(signer) | Next::Switch { signer, .. } | Next::InstallKey(signer) => signer,
    };
    assert!(signer.state.member.is_some(), "the signing host is not a member");

    // A member that misses a phase would be cut off by a later one.
    let is_whole = running_cluster(hosts).is_some_and(|members| members.iter().all(|member| member.is_serving));
    assert!(is_whole, "the rotation advances while a member is down");
}

fn assert_rotation_steps(steps: &[Step<'_>], hosts: &[Host], intent: &Intent) {
    assert!(!steps.is_empty(), "the rotation makes no progress");
    assert_one_member_changes_at_a_time(steps, hosts);

    for Step { action, .. } in steps {
        if let Action::RemoveLost(name) = action {
            assert_is_lost(name, hosts, intent);
        } else if let Action::Remove(name) = action {
            let is_allowed = intent.removed().any(|allowed| allowed == name);
            assert!(is_allowed, "{name} is removed without consent");
        } else {
            assert!(provides_certificates(action), "a rotation has the step {action:?}");
        }
    }
}

/// `changes` are those that `plan` describes in words.
pub(super) fn assert_access(plan: &AccessPlan<'_>, changes: &[AccessChange]) {
    let knows_users = plan.listing_error.is_none();
    assert!(
        knows_users || plan.changes.is_empty(),
        "users are changed although they are unknown"
    );

    for change in changes {
        if let AccessChange::DeleteUser(name) = change {
            let needs_consent = asks_for(
                &plan.losses,
                &Consent::Revoke(crate::pki::application_of(name).to_owned()),
            );
            assert!(needs_consent, "the user {name} is deleted without consent");
        }
    }

    // An application whose user is not complete yet would be locked out.
    if let Some((_, earlier)) = changes.split_last() {
        assert!(
            !earlier.contains(&AccessChange::Enable),
            "authentication is not enabled last"
        );
    }
}

fn assert_nothing_is_discarded_without_consent(plan: &Plan<'_>, hosts: &[Host], intent: &Intent) {
    let Plan { steps, losses, .. } = plan;
    let asks_for_new_ca = losses.iter().any(|loss| matches!(loss.consent, Consent::NewCa(_)));
    let in_use = super::certificates::cas_in_use(hosts, intent);
    let trusts_ca_in_use =
        |host: &&Host| intent.keeps_data(host) && host.state.pki.trusted.iter().any(|ca| in_use.contains(ca));
    let has_lost_ca = hosts.iter().any(super::certificates::has_lost_certificates);
    let restores_ca = steps
        .iter()
        .any(|step| matches!(step.action, Action::RestoreCa | Action::FetchCa { .. }));
    let creates_ca = |host: &&Host| host.state.pki.authority.is_none() && !restores_ca;

    for step in steps {
        match &step.action {
            Action::Replace => {
                let is_given_up = step.hosts.iter().all(|host| !intent.keeps_data(host));
                assert!(is_given_up, "{step:?} discards data without consent");
            }
            Action::Remove(name) => {
                let needs_consent = asks_for(losses, &Consent::Remove(name.clone()));
                assert!(needs_consent, "{name} is removed without consent");
            }
            Action::RemoveLost(name) => assert_is_lost(name, hosts, intent),
            Action::InitCa if has_lost_ca && step.hosts.iter().any(creates_ca) => {
                assert!(asks_for_new_ca, "{step:?} creates another CA without consent");
            }
            Action::DiscardCertificates if step.hosts.iter().any(trusts_ca_in_use) => {
                assert!(asks_for_new_ca, "{step:?} replaces the CA without consent");
            }
            _ => {}
        }
    }
}

/// A member is removed without a question only if it is down, and its host has no data to keep.
fn assert_is_lost(name: &str, hosts: &[Host], intent: &Intent) {
    let members = running_cluster(hosts).unwrap_or_default();
    let is_down = members.iter().any(|member| member.name == name && !member.is_serving);
    assert!(is_down, "{name} is removed as lost, but serves");

    // An absent host is not among `hosts`.
    let keeps_data = hosts.iter().any(|host| host.name() == name && intent.keeps_data(host));
    assert!(!keeps_data, "{name} is removed as lost, but has its data");
}

/// The hosts of a step run in parallel. So a step that may stop a voter, or that changes the membership, has one host.
fn assert_one_member_changes_at_a_time(steps: &[Step<'_>], hosts: &[Host]) {
    let members = running_cluster(hosts).unwrap_or_default();
    let is_serving = |host: &&Host| {
        let listed = members.iter().find(|member| Some(member.id) == host.state.member_id());
        host.state.member.is_some() && listed.is_some_and(|member| member.is_serving)
    };

    for step in steps {
        let must_run_alone = match step.action {
            Action::Adopt | Action::Upgrade | Action::Apply { .. } | Action::FinishRecovery => true,
            Action::Join | Action::Replace | Action::Remove(_) | Action::RemoveLost(_) => true,
            Action::Bootstrap => step.hosts.iter().any(is_serving),
            Action::Check(_) | Action::Install | Action::InstallSecrets => false,
            Action::DiscardCertificates | Action::RestoreCa | Action::FetchCa { .. } => false,
            Action::InitCa | Action::GetCertificates(_) => false,
        };
        assert!(
            !must_run_alone || step.hosts.len() == 1,
            "{step:?} changes several members at once"
        );
    }
}

/// A preview runs the checks on unchanged hosts, so only then does it have the verdict of the deployment.
fn assert_checks_come_first(steps: &[Step<'_>]) {
    let is_in_order = steps.is_sorted_by_key(|step| !step.action.is_check());
    assert!(is_in_order, "a host is checked after a change");
}

/// No host can join while a member is down.
fn assert_lost_members_leave_first(steps: &[Step<'_>]) {
    let has_late_removal = steps
        .iter()
        .skip_while(|step| !matches!(step.action, Action::Join | Action::Replace))
        .any(|step| matches!(step.action, Action::RemoveLost(_)));
    assert!(!has_late_removal, "a host joins before a lost member has left");
}

fn assert_no_cluster_is_created_over_data(plan: &Plan<'_>, hosts: &[Host], intent: &Intent) {
    let starts_empty_host =
        |step: &Step<'_>| step.action == Action::Bootstrap && step.hosts.iter().any(|host| !host.state.has_data);
    let creates_cluster = running_cluster(hosts).is_none() && plan.steps.iter().any(starts_empty_host);
    if !creates_cluster {
        return;
    }

    let was_member = |host: &Host| host.runs_etcd() || host.state.stage().is_some_and(|stage| stage != Stage::Founding);
    assert!(!hosts.iter().any(was_member), "a cluster is created over a member");
    assert!(intent.skipped.is_empty(), "a cluster is created without all hosts");

    // Only an interrupted creation explains data on a host.
    if hosts.iter().any(|host| host.state.has_data) {
        let mut with_data = hosts.iter().filter(|host| host.state.has_data);
        let is_resumed = with_data.all(|host| host.state.stage() == Some(Stage::Founding));
        assert!(is_resumed, "a cluster is created over data");
    } else if !matches!(intent.backups, Backups::None) {
        let needs_consent = asks_for(&plan.losses, &Consent::Recreate(hosts[0].spec().token.to_string()));
        assert!(
            needs_consent,
            "a cluster that may have backups is created without consent"
        );
    }
}

/// `Apply` gives a host the unit that signs.
fn provides_certificates(action: &Action<'_>) -> bool {
    matches!(
        action,
        Action::DiscardCertificates
            | Action::RestoreCa
            | Action::FetchCa { .. }
            | Action::InitCa
            | Action::GetCertificates(_)
    )
}

fn asks_for(losses: &[Loss], consent: &Consent) -> bool {
    losses.iter().any(|loss| loss.consent == *consent)
}
