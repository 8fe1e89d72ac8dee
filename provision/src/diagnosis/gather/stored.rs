//! What the bucket, the backups and the log archive have, and what they can restore.

use std::path::Path;
use std::time::Duration;

use super::TIMEOUT;
use crate::backup::catalog::ahead::{self, Ahead};
use crate::backup::catalog::{BackupRepository, Listings};
use crate::backup::ownership::{CloneSign, HostIdentity};
use crate::backup::stored::Incarnation;
use crate::backup::{self, BackupError, UnixTime};
use crate::client::{MemberAddress, MemberClient};
use crate::command::Failure;
use crate::config::{Cluster, Spec};
use crate::desired::ARCHIVE_UNIT;
use crate::diagnosis::DiskLoss;
use crate::diagnosis::observation::Observed;
use crate::host::disk::backup_place::{is_archived, is_on_data_disk};
use crate::host::maintenance::{self, ArchiveState};
use crate::host::unit_state;
use crate::pki::{self, CertDir};
use crate::progress::ProgressLine;
use crate::survey::EarlierStore;
use crate::{clock, paths};

/// The maximum age of a current archive. The archive of an idle cluster is updated once a minute, and a takeover by
/// another host takes two minutes.
const ARCHIVE_AGE_MAX: Duration = Duration::from_secs(180);

pub(super) struct Stored {
    /// What the archive can restore, or why it is not current.
    archive: Observed<String>,
    /// What the loss of the data's disk would cost, if no other member had the data.
    pub(super) loss: DiskLoss,
    /// The CA that a recovery would get from the bucket.
    ca: Option<String>,
}

/// In seconds.
fn archive_age_max(spec: &Spec) -> u64 {
    (ARCHIVE_AGE_MAX + spec.backup.archive.interval.as_duration()).as_secs()
}

pub(super) fn list(spec: &Spec, listings: &Listings) -> Observed<Stored> {
    let member = MemberClient::connect_for_probe(&MemberAddress::local(spec), TIMEOUT);
    let position = member.and_then(|mut member| member.position()).ok();
    let host = HostIdentity::new(
        spec,
        position.as_ref(),
        spec.data_dir.as_path(),
        Path::new(paths::MAINTENANCE_DIR),
    );
    let lineage = repository(spec, listings).and_then(|repository| repository.seen_by(&host).lineage(&host));
    let lineage = lineage.map_err(|error| error.with_advice())?;

    let current = lineage.incarnations.last().filter(|last| last.replaced_at.is_none());
    let now = position.map_or_else(clock::unix_seconds, |position| position.now);
    let loss = match is_on_data_disk(spec, spec.backup.dir.as_path()) {
        _ if host.running.is_none() && host.incarnation.is_none() => {
            DiskLoss::unknown("neither the member nor its directory says which store it has")
        }
        Ok(is_on_data_disk) => loss(spec, current.cloned(), is_on_data_disk, now),
        Err(error) => DiskLoss::unknown(error.to_string()),
    };
    Ok(Stored {
        archive: restorable_span(spec, current, &host, now),
        loss,
        ca: current.and_then(ca_in_bucket),
    })
}

fn ca_in_bucket(store: &Incarnation) -> Option<String> {
    let in_bucket = store.bases.iter().filter(|base| base.remote.is_some());
    let mut backups = Vec::from_iter(in_bucket.map(|base| &base.meta));
    backups.sort_by_key(|backup| backup.started());
    backup::reading::ca::with_present_ca(&backups)
        .first()?
        .ca_fingerprint
        .clone()
}

/// The file with the CA's key, unless the bucket is known to have that CA.
pub(super) fn ca_to_keep(spec: &Spec, listed: &Observed<Stored>) -> Option<String> {
    let (dir, ca) = (CertDir::for_host(&spec.tls), pki::newest_ca(spec)?);
    let is_in_bucket = listed.as_ref().is_ok_and(|stored| stored.ca.as_ref() == Some(&ca));
    (dir.has_authority() && !is_in_bucket).then(|| dir.authority_path("ca.key").display().to_string())
}

fn loss(spec: &Spec, store: Option<Incarnation>, is_on_data_disk: bool, now: u64) -> DiskLoss {
    let surviving = store.map(|mut store| {
        store.bases.retain(|base| base.remote.is_some() || !is_on_data_disk);
        store
    });
    let Some((store, backup)) = surviving
        .as_ref()
        .and_then(|store| Some((store, store.newest_backup()?)))
    else {
        let reason = match (&spec.backup.remote, is_on_data_disk) {
            _ if !spec.backup.enabled => "backups are disabled",
            (None, true) => "the backups are on the same disk; set backup.dir or backup.remote",
            (Some(_), true) => "the bucket has no backup of this store",
            (_, false) => "this store has no backup",
        };
        return DiskLoss::Everything {
            reason: reason.to_owned(),
        };
    };

    let end = store.spans().pop().map(|span| *span.end());
    match end.filter(|end| *end >= backup.meta.started()) {
        None => DiskLoss::SinceBackup {
            unix_seconds: backup.meta.unix_seconds(),
        },
        Some(UnixTime(end)) => {
            let seconds = now.saturating_sub(end).max(1);
            if seconds <= archive_age_max(spec) && is_archived(spec, spec.backup.dir.as_path()) {
                DiskLoss::LastSeconds { seconds }
            } else {
                DiskLoss::SinceArchive { unix_seconds: end }
            }
        }
    }
}

fn restorable_span(spec: &Spec, current: Option<&Incarnation>, host: &HostIdentity, now: u64) -> Observed<String> {
    let Some(span) = current.and_then(|current| current.spans().pop()) else {
        // The archiver of a new or recovered cluster first makes a backup.
        let age = host
            .incarnation
            .map(|id| clock::unix_seconds().saturating_sub(backup::stored::start_of(id).0));
        let is_new = age.is_some_and(|age| age < ARCHIVE_AGE_MAX.as_secs());
        if is_new && unit_state(ARCHIVE_UNIT).as_deref() == Some("active") {
            return Ok("the cluster is new, and its archive is just beginning".to_owned());
        }
        return Err("no point in time of this member's incarnation of the cluster can be restored".to_owned());
    };

    let (from, until) = (span.start().to_string(), span.end().to_string());
    if now.saturating_sub(span.end().0) > archive_age_max(spec) {
        Err(format!("nothing after {until} can be restored"))
    } else {
        Ok(format!("any second from {from} to {until} can be restored"))
    }
}

/// `listed` is the result of the listing, if there was one.
pub(super) fn archive_verdict(
    spec: &Spec,
    has_bucket_failed: bool,
    listed: Option<&Observed<Stored>>,
) -> Option<Observed<String>> {
    if !is_archived(spec, spec.backup.dir.as_path()) {
        return None;
    }
    if has_bucket_failed {
        let problem = "changes cannot be archived, and the archive cannot be read, until the bucket works again";
        return Some(Err(problem.to_owned()));
    }

    let state = match maintenance::archive_state(Path::new(paths::ARCHIVE_STATE)) {
        Ok(state) => state,
        Err(error) => return Some(Err(error.with_advice())),
    };
    if let Some(problem) = state.as_ref().and_then(|state| state.problem.clone()) {
        return Some(Err(problem));
    }
    let span = match listed? {
        Ok(stored) if spec.backup.archive.is_default => stored.archive.clone(),
        Ok(stored) => return Some(stored.archive.clone()),
        Err(error) => return Some(Err(error.clone())),
    };

    // A default archive may be short or paused. It fails only if its archiver has gone silent.
    let (Ok(text) | Err(text)) = &span;
    Some(match state {
        Some(ArchiveState { pause: Some(why), .. }) => Ok(format!("{text}; it pauses: {why}")),
        Some(state) if clock::unix_seconds().saturating_sub(state.unix_seconds) > archive_age_max(spec) => span,
        _ => Ok(text.clone()),
    })
}

pub(super) fn find_other_store(spec: &Spec, listings: &Listings) -> Observed<(Option<Ahead>, Option<CloneSign>)> {
    let found = repository(spec, listings).and_then(|repository| ahead::undecided_in(spec, repository));
    found.map_err(|error| error.with_advice())
}

fn repository<'a>(spec: &'a Spec, listings: &Listings) -> Result<BackupRepository<'a>, BackupError> {
    let hidden = ProgressLine::new("status", false);
    Ok(BackupRepository::open(&spec.backup, spec.backup.dir.as_path(), hidden)?.listing_once(listings))
}

#[derive(Clone)]
pub(super) struct Bucket {
    pub(super) url: String,
    /// Whether it has a verified backup of the member's store.
    pub(super) has_backup: Observed<bool>,
}

pub(super) fn list_bucket(spec: &Spec) -> Result<Bucket, BackupError> {
    let remote = repository(spec, &Listings::default())?
        .remote
        .expect("a bucket is configured");
    let stores = remote.clusters()?;

    // The member may hang, so it is asked only if its directory does not identify the store.
    let (data, state) = (spec.data_dir.as_path(), Path::new(paths::MAINTENANCE_DIR));
    let mut host = HostIdentity::new(spec, None, data, state);
    if host.incarnation.is_none() {
        host = HostIdentity::query(spec, data, state);
    }
    let has_backup = match (host.incarnation, host.running) {
        (None, None) => Err("the member does not say which store it has".to_owned()),
        // An interrupted upload leaves a directory too.
        _ => {
            let mut own = stores.into_iter().filter(|store| host.is_member_of(*store));
            Ok(own.try_fold(false, |found, store| remote.has_verified(store).map(|has| found || has))?)
        }
    };
    Ok(Bucket {
        url: remote.display_url(),
        has_backup,
    })
}

pub(super) fn has_backup_of_lost_host(spec: &Spec, listings: &Listings) -> bool {
    spec.cluster == Cluster::Single
        && repository(spec, listings).is_ok_and(|found| EarlierStore::is_listed(spec, &found))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::stored::BaseBackup;
    use crate::backup::stored::archive::{Segment, SegmentChain, segment_after};
    use crate::backup::{LogIndex, example_meta};

    /// The store has a local backup at the time 1000, and an archive from then up to `archive_end`.
    fn loss_at(now: u64, archive_end: Option<u64>, is_on_data_disk: bool) -> String {
        let spec = crate::config::parse("backup.archive.enabled = true", None).expect("valid");
        let mut meta = example_meta("c", "holdfast-19700101T001640Z-r10");
        (meta.log_index, meta.completed) = (Some(LogIndex(10)), Some(1000));
        let first = segment_after(Segment::default(), 10, 990, 999);
        let segments = archive_end.map_or(Vec::new(), |end| vec![first, segment_after(first, 20, 1001, end)]);

        let (id, bases) = (meta.storage_prefix(), vec![BaseBackup { meta, remote: None }]);
        let store = Incarnation::new(id, bases, SegmentChain::all(&segments), UnixTime(now));
        loss(&spec, Some(store), is_on_data_disk, now).to_string()
    }

    #[test]
    fn loss_counts_only_what_survives_the_disk() {
        for (now, archive_end, is_on_data_disk, expected) in [
            (2007, Some(2000), false, "the writes of the last 7 s"),
            (
                9000,
                Some(2000),
                false,
                "since 1970-01-01T00:33:20Z, where the log archive ends",
            ),
            (2007, None, false, "since the backup of 1970-01-01T00:16:40Z"),
            (
                2007,
                Some(2000),
                true,
                "everything, because the backups are on the same disk",
            ),
        ] {
            let found = loss_at(now, archive_end, is_on_data_disk);
            assert!(found.contains(expected), "{found}");
        }
    }
}
