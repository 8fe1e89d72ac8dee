//! Gives restored data the users that are in force, so that no revoked application returns with an older backup.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use crate::applications::{restored, single_host};
use crate::client::{MemberAddress, MemberClient};
use crate::clock;
use crate::command::CommandError;
use crate::config::{ClientEntry, Spec};
use crate::deploy::history::{self, History};
use crate::host::state_file;
use crate::output::{Output, StepStatus};
use crate::setup::observe::status_with_leader;

/// If several hosts restore, the one that completes the quorum sees a leader within this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The member has just started. A failure does not end the recovery: `provision status` then reports the difference.
pub(super) fn update(spec: &Spec, output: &Output) {
    let update = || {
        let clients = clients_in_force(spec)?;
        let has_nothing_to_do = clients.is_none() && !spec.requires_users();
        if has_nothing_to_do || clock::wait_for(ELECTION_TIMEOUT, || status_with_leader(spec)).is_none() {
            return Ok(Vec::new());
        }
        let member = MemberClient::connect(&MemberAddress::local(spec))?;
        restored::update_access(&member, spec, clients.as_deref())
    };

    let log = |status, text: &str| output.log(status, single_host::PHASE, text, json!({}));
    match update() {
        Ok(changes) => changes
            .iter()
            .for_each(|change| log(StepStatus::Changed, &change.to_string())),
        Err(error) => log(
            StepStatus::Warning,
            &format!(
                "the restored data may have users that were removed since: {}",
                error.cause()
            ),
        ),
    }
}

/// `None` on a host whose users belong to the operator, or to a cluster's file that it has not seen.
fn clients_in_force(spec: &Spec) -> Result<Option<Vec<ClientEntry>>, CommandError> {
    if single_host::manages_users(spec, spec) {
        return Ok(Some(spec.clients.clone()));
    }
    let history: History = state_file::read(Path::new(history::PATH))?.unwrap_or_default();
    let Some(deployment) = history.last_finished() else {
        return Ok(None);
    };
    let unreadable = || CommandError::failed(format!("cannot read the applications in {}", history::PATH));
    deployment.clients().map(Some).ok_or_else(unreadable)
}
