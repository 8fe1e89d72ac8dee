//! Executes the steps that need a serving member.

use serde_json::json;

use crate::applications::{authentication, single_host};
use crate::client::{MemberAddress, MemberClient, MemberStatus, MembershipClient};
use crate::command::{CommandError, ErrorKind, Failure, Hint};
use crate::config::{Cluster, Spec};
use crate::existing_etcd::{AdoptionRecord, package_dir, purge_guard};
use crate::invocation::arguments::ConfigVersion;
use crate::invocation::prepare::PreparedTarget;
use crate::output::{Output, StepStatus};
use crate::pki::commands::{sharing, token};
use crate::setup::observe::peer_urls;
use crate::setup::plan::{FinalStep, Plan};
use crate::setup::{Request, first_boot_state, founding};

/// Executes the final steps of `plan`, and prints each. Returns whether all were done.
pub(crate) fn execute(
    prepared: &mut PreparedTarget,
    plan: &Plan,
    status: &MemberStatus,
    request: &Request,
    output: &Output,
) -> Result<bool, CommandError> {
    let mut is_complete = true;
    for step in &plan.final_steps {
        let spec = &prepared.configuration.spec;
        let mut outcome = (StepStatus::Changed, step.to_string());
        match step {
            FinalStep::StartSigner => token::start_signing(spec, output),
            FinalStep::RecordMember => founding::record_member(prepared, status, output)?,
            FinalStep::SetClients(_) => {
                let is_edited = prepared.configuration.version == ConfigVersion::Edited;
                single_host::execute(spec, is_edited.then_some(&request.consents), output).map_err(|error| {
                    let cause = format!("the settings are applied, but not [[clients]]: {}", error.cause());
                    CommandError::new(ErrorKind::PartlyDone, cause).with_hints(error.hints().to_vec())
                })?;
            }
            FinalStep::EnableAuthentication => {
                let member = MemberClient::connect(&MemberAddress::local(spec));
                let changes = member
                    .and_then(|member| authentication::enable(&member))
                    .map_err(|error| {
                        let cause = format!("the settings are applied, but authentication is not enabled: {error}");
                        CommandError::new(ErrorKind::PartlyDone, cause).hint(Hint::text("run this again"))
                    })?;
                if changes.is_empty() {
                    outcome = (StepStatus::Ok, "authentication is enabled".to_owned());
                }
            }
            FinalStep::FinishFirstBoot => first_boot_state::mark_done("an operator")?,
            FinalStep::ProtectAdoptedMember => {
                let adoption = AdoptionRecord::completed();
                purge_guard::install_if_missing(spec, !matches!(adoption, Ok(None)))?;
                match adoption {
                    Ok(None) => {}
                    Ok(Some(adoption)) => {
                        let warnings = adoption.keeper.add_missing_inheritance()?;
                        adoption.keeper.protect_member(spec.data_dir.as_path())?;
                        package_dir::claim(spec)?;
                        for warning in warnings {
                            output.log(StepStatus::Warning, "adopt", &warning, json!({}));
                        }
                    }
                    // A recovery must not fail for this record, and the next plan has the step again.
                    Err(error) => {
                        is_complete = false;
                        let text = format!("the member may not be protected from etcd: {}", error.with_advice());
                        outcome = (StepStatus::Warning, text);
                    }
                }
            }
            // The member serves without this step, and the next plan has it again.
            FinalStep::UpdatePeerUrls(wanted) => {
                outcome = update_peer_urls(spec, status, wanted).unwrap_or_else(|error| {
                    is_complete = false;
                    let text = format!("the peer URLs of this member could not be updated in the cluster: {error}");
                    (StepStatus::Warning, text)
                });
            }
        }
        let (phase, action) = step.phase_and_action();
        output.log(outcome.0, phase, &outcome.1, json!({ "action": action }));
    }

    // This is no step of the plan, which could not converge while no other member gives the key.
    if request.starts_member() {
        sharing::become_signer(&prepared.configuration.spec, sharing::NEW_MEMBER_WAIT, output);
    } else if !request.is_reload() {
        sharing::become_signer(&prepared.configuration.spec, std::time::Duration::ZERO, output);
    }
    warn_if_no_longer_single(&prepared.configuration.spec, output);
    Ok(is_complete)
}

/// Takes the final steps out of `plan`, for lack of a leader, and returns whether it had none. The next plan has them
/// again, if they are still needed.
///
/// # Errors
/// When one of them changes the access of applications.
pub(super) fn skip(plan: &mut Plan, output: &Output) -> Result<bool, CommandError> {
    let skipped = std::mem::take(&mut plan.final_steps);
    for step in &skipped {
        let (phase, action) = step.phase_and_action();
        let text = format!("not done, because the member reports no leader: {step}");
        output.log(StepStatus::Warning, phase, &text, json!({ "action": action }));
    }
    if skipped.iter().any(|step| matches!(step, FinalStep::SetClients(_))) {
        let cause = "the settings are applied, but not [[clients]]: the member reports no leader";
        return Err(CommandError::new(ErrorKind::PartlyDone, cause).hint(Hint::text("run this again when it serves")));
    }
    Ok(skipped.is_empty())
}

/// Returns the step's line.
fn update_peer_urls(
    spec: &Spec,
    status: &MemberStatus,
    wanted: &[String],
) -> Result<(StepStatus, String), CommandError> {
    let present = peer_urls(spec, status)?;
    let (old, new) = (present.join(", "), wanted.join(", "));
    if wanted.iter().all(|url| present.contains(url)) {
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
