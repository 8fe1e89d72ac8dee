//! Plans and executes the steps of `bootstrap` and `apply` that need a serving member.

use serde_json::json;

use crate::backup::local_member::OwnUrls;
use crate::checks::has_data;
use crate::client::{MemberAddress, MemberClient, MemberStatus, MembershipClient};
use crate::command::CommandError;
use crate::config::{Cluster, Spec, Stage, TlsMode};
use crate::host::prepare::PreparedTarget;
use crate::host::render::PKI_UNIT;
use crate::output::{Output, StepStatus};
use crate::paths::SERVER_UNIT;
use crate::pki::commands::token;
use crate::setup::adopt::AdoptionRecord;
use crate::setup::plan::{FinalStep, Goal, Plan};
use crate::setup::{first_boot_state, wait_for_members};

/// The steps that follow those of `plan`. This queries the running member.
pub(crate) fn find(prepared: &PreparedTarget, plan: &Plan, goal: Goal) -> Result<Vec<FinalStep>, CommandError> {
    let (spec, facts) = (&prepared.configuration.spec, &prepared.facts);
    let is_bootstrap = goal != Goal::Configured;
    let status = facts
        .unit(SERVER_UNIT)
        .ready
        .then(|| status_with_leader(spec))
        .flatten();
    let starts = plan.starts_server() || plan.restarts_server();
    let mut steps = Vec::new();
    if !is_bootstrap && !starts && status.is_none() {
        return Ok(steps);
    }

    // A teardown has stopped it.
    if is_bootstrap && !plan.is_empty() && spec.tls.mode == TlsMode::ClusterCa && !facts.unit(PKI_UNIT).active {
        steps.push(FinalStep::StartSigner);
    }

    // `apply` only completes the record of an interrupted bootstrap, because it does not verify the cluster.
    let is_founding = prepared.record().is_some_and(|record| record.stage == Stage::Founding);
    if (is_bootstrap || is_founding) && !is_recorded(prepared, status.as_ref()) {
        steps.push(FinalStep::RecordMember);
    }

    // A member that cannot be queried now may have other URLs, unless it is new.
    let wanted: Vec<String> = OwnUrls::from_spec(spec)?
        .advertised
        .split(',')
        .map(str::to_owned)
        .collect();
    let may_differ = match status.and_then(|status| peer_urls(spec, &status).ok()) {
        Some(present) => !contains_all(&present, &wanted),
        None => starts && (has_data(spec) || !plan.disk.is_empty()),
    };
    if may_differ {
        steps.push(FinalStep::UpdatePeerUrls(wanted));
    }

    // An earlier release has adopted the member, or an installer has run since. Only root can read the record.
    if facts.is_live()
        && let Ok(Some(adoption)) = AdoptionRecord::completed()
        && !adoption.keeper.is_member_protected(spec.data_dir.as_path())
    {
        steps.push(FinalStep::ProtectAdoptedMember);
    }

    if is_bootstrap && first_boot_state::is_pending() {
        steps.push(FinalStep::FinishFirstBoot);
    }
    Ok(steps)
}

/// A single host and a learner need no record.
fn is_recorded(prepared: &PreparedTarget, status: Option<&MemberStatus>) -> bool {
    if prepared.configuration.spec.cluster == Cluster::Single {
        return true;
    }
    match (prepared.record(), status) {
        (_, Some(status)) if status.is_learner => true,
        (Some(record), Some(status)) => {
            record.stage == Stage::Member
                && record.cluster_id == Some(status.cluster_id)
                && record.member_id == Some(status.member_id)
        }
        _ => false,
    }
}

/// The status of this host's member, if it has a leader.
pub(crate) fn status_with_leader(spec: &Spec) -> Option<MemberStatus> {
    let status = MemberClient::status_at(&MemberAddress::local(spec));
    status.ok().filter(|status| status.leader_id.is_some())
}

/// Executes the final steps of `plan`, and prints each.
pub(crate) fn execute(
    prepared: &mut PreparedTarget,
    plan: &Plan,
    status: &MemberStatus,
    output: &Output,
) -> Result<(), CommandError> {
    for step in &plan.final_steps {
        let spec = &prepared.configuration.spec;
        let mut outcome = (StepStatus::Changed, step.to_string());
        match step {
            FinalStep::StartSigner => token::start_signing(spec, output),
            FinalStep::RecordMember => wait_for_members::record_member(prepared, status, output)?,
            FinalStep::FinishFirstBoot => first_boot_state::mark_done("an operator")?,
            FinalStep::ProtectAdoptedMember => {
                if let Some(adoption) = AdoptionRecord::completed()? {
                    adoption.keeper.protect_member(spec.data_dir.as_path())?;
                }
            }
            // The member serves without this step, and the next plan has it again.
            FinalStep::UpdatePeerUrls(wanted) => {
                outcome = update_peer_urls(spec, status, wanted).unwrap_or_else(|error| {
                    let text = format!("the peer URLs of this member could not be updated in the cluster: {error}");
                    (StepStatus::Warning, text)
                });
            }
        }
        let (phase, action) = step.phase_and_action();
        output.log(outcome.0, phase, &outcome.1, json!({ "action": action }));
    }

    warn_if_no_longer_single(&prepared.configuration.spec, output);
    Ok(())
}

/// The URLs at which the other members look for this one.
fn peer_urls(spec: &Spec, status: &MemberStatus) -> Result<Vec<String>, CommandError> {
    let members = MembershipClient::connect(&MemberAddress::local(spec))?.list()?.members;
    let own = members.into_iter().find(|member| member.id == status.member_id);
    own.map(|own| own.peer_urls)
        .ok_or_else(|| CommandError::failed("the cluster does not list this member"))
}

fn contains_all(present: &[String], wanted: &[String]) -> bool {
    wanted.iter().all(|url| present.contains(url))
}

/// Returns the step's line.
fn update_peer_urls(
    spec: &Spec,
    status: &MemberStatus,
    wanted: &[String],
) -> Result<(StepStatus, String), CommandError> {
    let present = peer_urls(spec, status)?;
    let (old, new) = (present.join(", "), wanted.join(", "));
    if contains_all(&present, wanted) {
        return Ok((
            StepStatus::Ok,
            format!("this member's peer URLs in the cluster stay {old}"),
        ));
    }

    MembershipClient::connect(&MemberAddress::local(spec))?.update(status.member_id, wanted.to_vec())?;
    Ok((
        StepStatus::Changed,
        format!("this member's peer URLs in the cluster are now {new} instead of {old}"),
    ))
}

fn warn_if_no_longer_single(spec: &Spec, output: &Output) {
    if spec.cluster == Cluster::Single
        && let Ok(members) = MemberClient::connect(&MemberAddress::local(spec)).and_then(|mut own| own.members())
        && members.len() > 1
    {
        output.progress(&format!(
            "cluster.mode is \"single\", but the cluster has {} members: set it to \"join\", so that this host can \
             rejoin them if its data is lost",
            members.len()
        ));
    }
}
