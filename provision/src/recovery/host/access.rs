//! Gives restored data the users that are in force, so that no revoked application returns with an older backup.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::rebuild::Rebuild;
use crate::applications::{restored, single_host};
use crate::backup::drill::{STARTUP_TIMEOUT, wait_for_leadership};
use crate::backup::scratch_member::{ScratchMember, ScratchOptions};
use crate::client::access::AccessChange;
use crate::client::{MemberAddress, MemberClient};
use crate::clock;
use crate::command::CommandError;
use crate::config::{ClientEntry, Spec};
use crate::deploy::history::{self, History};
use crate::host::{MemberDirs, state_file};
use crate::output::StepStatus;
use crate::setup::observe::status_with_leader;

/// If several hosts restore, the one that completes the quorum sees a leader within this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the data in a private server, so that the member never serves the users of the backup.
pub(super) fn update_before_start(rebuild: &Rebuild<'_>, restored: MemberDirs<'_>) {
    update(rebuild, |clients| {
        let mut server = ScratchMember::start(&ScratchOptions {
            tool: &rebuild.tool,
            dirs: restored,
            name: &rebuild.own.name,
            log: &restored.data.join("log"),
        })?;
        let (member, _) = wait_for_leadership(&mut server, STARTUP_TIMEOUT).map_err(CommandError::caused_by)?;
        restored::update_access(&member, rebuild.spec, clients)
    });
}

/// For a restore on several hosts, whose data can change only through their log, and as a second attempt.
pub(super) fn update_after_start(rebuild: &Rebuild<'_>) {
    let spec = rebuild.spec;
    update(rebuild, |clients| {
        if clock::wait_for(ELECTION_TIMEOUT, || status_with_leader(spec)).is_none() {
            return Ok(Vec::new());
        }
        restored::update_access(&MemberClient::connect(&MemberAddress::local(spec))?, spec, clients)
    });
}

/// A failure does not end the recovery. `provision status` reports a difference that remains.
fn update(
    rebuild: &Rebuild<'_>,
    execute: impl FnOnce(Option<&[ClientEntry]>) -> Result<Vec<AccessChange>, CommandError>,
) {
    let result = clients_in_force(rebuild.spec).and_then(|clients| match clients {
        None if !rebuild.spec.requires_users() => Ok(Vec::new()),
        clients => execute(clients.as_deref()),
    });

    let log = |status, text: &str| rebuild.output.log(status, single_host::PHASE, text, json!({}));
    match result {
        Ok(changes) => {
            for change in changes {
                log(StepStatus::Changed, &change.to_string());
            }
        }
        Err(error) => {
            let text = format!(
                "the restored data may have users that were removed since: {}",
                error.cause()
            );
            log(StepStatus::Warning, &text);
        }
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
