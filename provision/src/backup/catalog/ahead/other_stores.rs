//! Finds the writes of another incarnation that the serving cluster should have continued.

use super::{Ahead, Records, adopt_decision, server_start};
use crate::backup::catalog::repository::BackupRepository;
use crate::backup::ownership::successor;
use crate::backup::stored::{BackupError, began_after};
use crate::client::{LogPosition, MemberClient};
use crate::config::Spec;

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
    if server_start(spec).is_some_and(|time| time < found.start()) {
        return Ok(None);
    }

    Ok(found.newest_backup().map(|newest| Ahead {
        is_successor: true,
        ..Ahead::of_backup(&newest.meta, own, position.now)
    }))
}
