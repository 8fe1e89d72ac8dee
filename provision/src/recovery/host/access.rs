//! Gives restored data the applications that are in force. The host knows of a revocation even if no data with it has
//! survived; [`super::users`] takes the users from such data.

use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::rebuild::Rebuild;
use crate::applications::{WantedAccess, restored, single_host};
use crate::backup::reading::drill::{STARTUP_TIMEOUT, wait_for_leadership};
use crate::backup::reading::scratch_member::{ScratchMember, ScratchOptions};
use crate::client::access::AccessChange;
use crate::client::{MemberAddress, MemberClient};
use crate::clock;
use crate::cluster_file::history::{self, History};
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint};
use crate::config::Spec;
use crate::deploy::observe::RecoveryRecord;
use crate::host::MemberDirs;
use crate::host::records::state_file;
use crate::output::StepStatus;
use crate::recovery::request::REVOCATIONS;
use crate::setup::observe::status_with_leader;

/// If several hosts restore, the one that completes the quorum sees a leader within this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

const RISK: &str = "the restored data may have users that were removed since";

/// Lets a run refuse before it stops a member. With the consent, the update itself reports the error.
pub(super) fn require_known(rebuild: &Rebuild<'_>, has_consent: bool) -> Result<(), CommandError> {
    if has_consent || !rebuild.member.has_service() {
        return Ok(());
    }
    let wanted = access_in_force(rebuild.spec).map_err(|error| refusal(&error))?;

    // Several members must start from the same data, so they would serve its users until they have a leader.
    if wanted.is_some() && !rebuild.is_alone() {
        let cause = "with several members in --initial-cluster, they can be removed only once the cluster serves";
        let instead = "restore on one host without --initial-cluster, and run provision recover on the others";
        return Err(refusal(&CommandError::failed(cause).hint(Hint::text(instead))));
    }
    Ok(())
}

/// Runs the data in a private server, so that the member never serves the users of the backup. Returns whether the data
/// has the users in force, which only `has_consent` lets it lack.
pub(super) fn update_before_start(
    rebuild: &Rebuild<'_>,
    restored: MemberDirs<'_>,
    has_consent: bool,
) -> Result<bool, CommandError> {
    let updated = update(rebuild, |wanted| {
        let mut server = ScratchMember::start(&ScratchOptions {
            tool: &rebuild.tool,
            dirs: restored,
            name: &rebuild.own.name,
            log: &restored.data.join("log"),
        })?;
        let (member, _) = wait_for_leadership(&mut server, STARTUP_TIMEOUT).map_err(CommandError::caused_by)?;
        restored::update_access(&member, rebuild.spec, wanted)
    });
    match updated {
        Ok(()) => Ok(true),
        Err(_) if has_consent => Ok(false),
        Err(error) => Err(refusal(&error)),
    }
}

/// For a restore on several hosts, whose data can change only through their log, and as a second attempt.
pub(super) fn update_after_start(rebuild: &Rebuild<'_>) -> Result<(), CommandError> {
    let spec = rebuild.spec;
    let warn = |text: &str| {
        rebuild
            .output
            .log(StepStatus::Warning, single_host::PHASE, text, json!({}));
    };
    let updated = update(rebuild, |wanted| {
        if clock::wait_for(ELECTION_TIMEOUT, || status_with_leader(spec)).is_some() {
            return restored::update_access(&MemberClient::connect(&MemberAddress::local(spec))?, spec, wanted);
        }
        if rebuild.is_alone() {
            return Err(CommandError::failed("the member has no leader"));
        }
        warn(&format!(
            "there is no leader yet, so {RISK}. The restore that completes the quorum removes them; after the last \
             host, check that with provision status"
        ));
        Ok(Vec::new())
    });

    let advice =
        "do not restore again; remove the cause, and run provision apply, or provision deploy with a cluster's file";
    updated.map_err(|error| error.context(RISK).hint(Hint::text(advice)))
}

fn update(
    rebuild: &Rebuild<'_>,
    execute: impl FnOnce(Option<&WantedAccess>) -> Result<Vec<AccessChange>, CommandError>,
) -> Result<(), CommandError> {
    let changes = match access_in_force(rebuild.spec)? {
        None if !rebuild.spec.requires_users() => Vec::new(),
        wanted => execute(wanted.as_ref())?,
    };
    for change in changes {
        rebuild
            .output
            .log(StepStatus::Changed, single_host::PHASE, &change.to_string(), json!({}));
    }
    Ok(())
}

/// The hint is no command, because this may run for a request from another machine.
pub(super) fn refusal(error: &CommandError) -> CommandError {
    let cause = format!("no data was replaced, because {RISK}: {}", error.cause());
    let consent = Consent::Discard(REVOCATIONS.to_owned());
    CommandError::refused(cause)
        .with_hints(error.hints().iter().cloned())
        .hint(Hint::text(format!(
            "to serve the data even if removed users get their access back, add {consent}"
        )))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit_code::Exit;

    #[test]
    fn refusal_for_a_damaged_record_names_both_ways_on() {
        let damaged = state_file::parse::<History>(Path::new(history::PATH), b"{").map(drop);
        let error = refusal(&damaged.expect_err("damaged").into());
        assert_eq!(error.exit(), Exit::RefusedForSafety);
        for part in [history::PATH, "or remove it", "--allow discard:revocations"] {
            assert!(error.to_string().contains(part), "{error}");
        }
    }
}
