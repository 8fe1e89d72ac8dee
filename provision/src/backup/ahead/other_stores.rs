//! Finds the writes of another incarnation that the serving cluster should have continued.

use super::{Ahead, Records, adopt_decision, connect};
use crate::backup::catalog::{BackupRepository, successor};
use crate::backup::newest::began_after;
use crate::backup::{BackupError, UnixTime};
use crate::client::{LogPosition, MemberAddress, MemberClient, MemberMetrics};
use crate::config::Spec;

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

/// Records the newest backup of a cluster that has replaced the member's. This must precede the member's next backup or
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
    Ok(())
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
