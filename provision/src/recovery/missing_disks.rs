//! Keeps a recovery from taking a member for lost whose disk may only be unmounted.

use serde_json::json;

use super::request::Request;
use crate::command::{CommandError, guard};
use crate::diagnosis::Situation;
use crate::output::{Output, StepStatus};

/// Names each file system that the run does without.
///
/// # Errors
/// When one may still be attached, and no flag names it. The typed name of the cluster is not enough, because every
/// recovery asks for that.
pub(super) fn check(situation: &Situation, request: &Request, output: &Output) -> Result<(), CommandError> {
    let (mut losses, mut notes) = (Vec::new(), Vec::new());
    for (member, observation) in situation.observed() {
        let (own_losses, own_notes) = observation.obstacles.disk_losses(&member.name);
        losses.extend(own_losses);
        notes.extend(own_notes);
    }
    guard::require_flags(&losses, &request.consents)?;

    for note in notes {
        output.log(StepStatus::Warning, request.goal.phase(), &note, json!({}));
    }
    Ok(())
}
