//! The requests that replace the steps of a recovery which a host lacks. An outage is no time for an upgrade.

use super::Release;
use crate::command::{CommandError, Hint};
use crate::config::StoragePrefix;
use crate::deploy::observe::Host;
use crate::remote::{Outcome, RecoveryStep, SurvivorState};
use crate::survey::{Position, Reading, Source, SourceKind, Survey, UnreadKind};

/// Release 0.3.0 cannot compare its member with the listings.
pub(crate) fn possible_reading(host: &Host, wanted: Reading) -> Reading {
    if wanted == Reading::Listings && Release::of(host) == Release::V0_3_0 {
        Reading::Member
    } else {
        wanted
    }
}

/// The survey of a host up to release 0.2.0. `newest_backup` gets the cluster of the host's member.
pub(crate) fn survey(
    host: &Host,
    reading: Reading,
    send: impl FnOnce(&[String]) -> Result<Outcome, CommandError>,
    newest_backup: impl FnOnce(StoragePrefix) -> Result<Source, CommandError>,
) -> Result<Survey, CommandError> {
    let origin = StoragePrefix {
        cluster: host.state.cluster_id().unwrap_or_default(),
        incarnation: None,
    };
    let member_at = |revision| Source::member(origin, Position::committed(0, 0, revision));

    let mut survey = Survey::default();
    if let Some(damage) = &host.state.damage {
        survey = Survey::unread_member(UnreadKind::DamagedMember, damage.clone());
    } else if let Some(member) = &host.state.member {
        survey.sources.push(member_at(member.revision.unwrap_or(0)));
    } else if host.state.has_data {
        let look = ["recover-quorum", "--look"].map(str::to_owned);
        let state: SurvivorState = send(&look)?.result()?;
        survey.sources.push(member_at(state.revision));
    }

    let may_have_backups = || host.spec().backup.remote.is_some() || host.has_backups();
    if reading == Reading::Everything && may_have_backups() {
        match newest_backup(origin) {
            Ok(source) => survey.sources.push(source),
            Err(error) => survey.add_failure("its newest backup", &CommandError::failed(error.to_string())),
        }
    }
    Ok(survey)
}

/// What replaces [`RecoveryStep::Probe`]. Release 0.3.0 cannot leave out the members that the run is `stopping`. Every
/// release checks again in its rebuild.
pub(crate) fn probe_words(host: &Host, stopping: &[String]) -> Option<Vec<String>> {
    (Release::of(host).has(RecoveryStep::Check) && stopping.is_empty()).then(|| RecoveryStep::Check.words(None))
}

/// Up to release 0.3.0, a host has one command for its member's data, and `restore_latest` for the backups.
pub(crate) fn rebuild_words(source: &Source, confirmation: String, restore_latest: Vec<String>) -> Vec<String> {
    if source.kind == SourceKind::Member {
        vec!["recover-quorum".to_owned(), confirmation]
    } else {
        restore_latest
    }
}

/// `recover-quorum` of release 0.3.0 takes the newest data, which may be that of the other history.
pub(crate) fn require_rebuild_from_member(host: &Host) -> Result<(), CommandError> {
    if Release::of(host) != Release::V0_3_0 {
        return Ok(());
    }
    let cause = format!(
        "{} runs release 0.3.0, which cannot continue with its member alone",
        host.name()
    );
    Err(CommandError::refused(cause).hint(Hint::text(
        "install the package of this release there, and run this again",
    )))
}
