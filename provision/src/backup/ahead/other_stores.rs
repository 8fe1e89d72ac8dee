//! Finds the writes of another incarnation that the serving cluster should have continued.

use std::path::Path;

use super::{Ahead, Records, adopt_decision, connect, earlier_store, has_started_empty};
use crate::backup::catalog::{BackupRepository, successor};
use crate::backup::newest::began_after;
use crate::backup::{BackupError, UnixTime};
use crate::client::{LogPosition, MemberAddress, MemberClient, MemberMetrics};
use crate::config::Spec;
use crate::host::maintenance::runs::write_state_file;
use crate::host::{file_error, parent_dir};
use crate::paths::OPEN_QUESTION;

/// Like [`undecided`](super::undecided), after a look at the other incarnations in `repository`.
pub(crate) fn undecided_in(spec: &Spec, repository: &BackupRepository<'_>) -> Result<Option<Ahead>, BackupError> {
    let mut member = connect(spec)?;
    let Some(incarnation) = member.position()?.incarnation else {
        return Ok(None);
    };

    // The records are updated in memory first, so a full disk hides nothing.
    let mut records = Records::read(repository.directory, incarnation);
    let result = check_other_stores(spec, repository, &mut member, &mut records);
    match records.undecided() {
        Some(ahead) => Ok(Some(ahead.clone())),
        None => result.map(|()| None),
    }
}

/// Records the newest backup of a cluster that has replaced the member's, or of one that `bootstrap` could not see. This must precede the member's next backup or
/// segment, after which the two would look like a cluster and its copy.
pub(crate) fn check_other_stores(
    spec: &Spec,
    repository: &BackupRepository<'_>,
    member: &mut MemberClient,
    records: &mut Records,
) -> Result<(), BackupError> {
    let position = member.position()?;
    if records.undecided().is_none_or(|known| !known.is_successor)
        && let Some(ahead) = find_successor(spec, repository, &position)?
        && !records.is_decided(ahead.time)
    {
        records.fetch(repository.settings)?;
        records.add(ahead)?;
        adopt_decision(member, records)?;
    }

    // Only a listing of all places answers the question.
    let lists_all = repository.remote.is_some() == spec.backup.remote.is_some();
    if is_question_open() && lists_all {
        if let Some(ahead) = find_earlier(spec, repository, &position)? {
            records.fetch(repository.settings)?;
            records.add(ahead)?;
            adopt_decision(member, records)?;
        }
        // The records now have the answer. If this user may not remove the file, the next job does.
        let _ = std::fs::remove_file(OPEN_QUESTION);
    }
    Ok(())
}

/// Records that a store is about to be created, although it is unknown whether backups of an earlier one exist.
pub(crate) fn record_open_question() -> Result<(), BackupError> {
    let path = Path::new(OPEN_QUESTION);
    std::fs::create_dir_all(parent_dir(path)).map_err(file_error("create", parent_dir(path).display()))?;
    Ok(write_state_file(
        path,
        b"bootstrap could not list the backups. The first listing removes this file.\n",
    )?)
}

pub(super) fn is_question_open() -> bool {
    Path::new(OPEN_QUESTION).exists()
}

/// Unlike the comparison of revisions, this also finds a store whose revision the new one has passed meanwhile.
fn find_earlier(
    spec: &Spec,
    repository: &BackupRepository<'_>,
    position: &LogPosition,
) -> Result<Option<Ahead>, BackupError> {
    if !has_started_empty(spec, position) {
        return Ok(None);
    }
    let bases = repository
        .incarnations()?
        .into_iter()
        .flat_map(|incarnation| incarnation.bases);
    let backups = Vec::from_iter(bases.map(|base| base.meta));
    let earlier = earlier_store(spec, &backups, position);
    Ok(earlier.map(|meta| Ahead::of_backup(meta, position.storage_prefix(), position.now)))
}

fn find_successor(
    spec: &Spec,
    repository: &BackupRepository<'_>,
    position: &LogPosition,
) -> Result<Option<Ahead>, BackupError> {
    let own = position.storage_prefix();
    let mut later = repository.ids()?;
    later.retain(|id| *id != own && id.incarnation.is_some() && !began_after(own, *id));
    if later.is_empty() {
        return Ok(None);
    }

    let mut all = vec![repository.incarnation(own)?];
    for id in later {
        all.push(repository.incarnation(id)?);
    }
    let former = all[0].clone();
    all.sort_by_key(|incarnation| incarnation.start());
    let Some(found) = successor(&all, spec.token.as_str(), &former) else {
        return Ok(None);
    };

    // Without a log archive, a cluster that has kept running beside its copy leaves no trace until its next backup.
    let started_at = MemberMetrics::scrape(&MemberAddress::local(spec)).process_start_time();
    if started_at.is_some_and(|time| UnixTime(time) < found.start()) {
        return Ok(None);
    }

    Ok(found.newest_backup().map(|newest| Ahead {
        is_successor: true,
        ..Ahead::of_backup(&newest.meta, own, position.now)
    }))
}
