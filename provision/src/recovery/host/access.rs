//! Gives restored data the users that are in force, so that no revoked application returns with an older backup.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::rebuild::Rebuild;
use crate::applications::{WantedAccess, restored, single_host};
use crate::backup::drill::{STARTUP_TIMEOUT, wait_for_leadership};
use crate::backup::scratch_member::{ScratchMember, ScratchOptions};
use crate::client::access::AccessChange;
use crate::client::{MemberAddress, MemberClient};
use crate::clock;
use crate::cluster_file::history::{self, History};
use crate::command::CommandError;
use crate::config::Spec;
use crate::deploy::observe::RecoveryRecord;
use crate::host::MemberDirs;
use crate::host::records::state_file;
use crate::output::StepStatus;
use crate::setup::observe::status_with_leader;

/// If several hosts restore, the one that completes the quorum sees a leader within this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the data in a private server, so that the member never serves the users of the backup.
pub(super) fn update_before_start(rebuild: &Rebuild<'_>, restored: MemberDirs<'_>) {
    update(rebuild, |wanted| {
        let mut server = ScratchMember::start(&ScratchOptions {
            tool: &rebuild.tool,
            dirs: restored,
            name: &rebuild.own.name,
            log: &restored.data.join("log"),
        })?;
        let (member, _) = wait_for_leadership(&mut server, STARTUP_TIMEOUT).map_err(CommandError::caused_by)?;
        restored::update_access(&member, rebuild.spec, wanted)
    });
}

/// For a restore on several hosts, whose data can change only through their log, and as a second attempt.
pub(super) fn update_after_start(rebuild: &Rebuild<'_>) {
    let spec = rebuild.spec;
    update(rebuild, |wanted| {
        if clock::wait_for(ELECTION_TIMEOUT, || status_with_leader(spec)).is_none() {
            return Ok(Vec::new());
        }
        restored::update_access(&MemberClient::connect(&MemberAddress::local(spec))?, spec, wanted)
    });
}

/// A failure does not end the recovery. `provision status` reports a difference that remains.
fn update(
    rebuild: &Rebuild<'_>,
    execute: impl FnOnce(Option<&WantedAccess>) -> Result<Vec<AccessChange>, CommandError>,
) {
    let result = access_in_force(rebuild.spec).and_then(|wanted| match wanted {
        None if !rebuild.spec.requires_users() => Ok(Vec::new()),
        wanted => execute(wanted.as_ref()),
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
fn access_in_force(spec: &Spec) -> Result<Option<WantedAccess>, CommandError> {
    if single_host::manages_users(spec, spec) {
        return restored::access_of(&spec.clients, spec).map(Some);
    }

    let history: History = state_file::read(Path::new(history::PATH))?.unwrap_or_default();
    let Some(deployment) = history.last_finished() else {
        let recovery: Option<RecoveryRecord> = state_file::read(Path::new(RecoveryRecord::PATH))?;
        return Ok(recovery.and_then(|recovery| recovery.access));
    };
    let unreadable = || CommandError::failed(format!("cannot read the applications in {}", history::PATH));
    restored::access_of(&deployment.clients().ok_or_else(unreadable)?, spec).map(Some)
}
