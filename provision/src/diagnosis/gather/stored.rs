//! What the bucket, the backups and the log archive have, and what they can restore.

use std::path::Path;
use std::time::Duration;

use super::TIMEOUT;
use crate::backup::catalog::ahead::{self, Ahead};
use crate::backup::catalog::{BackupRepository, Listings};
use crate::backup::ownership::{CloneSign, HostIdentity};
use crate::backup::stored::{Incarnation, TimeRange};
use crate::backup::{self, BackupError, UnixTime};
use crate::client::{MemberAddress, MemberClient};
use crate::command::Failure;
use crate::config::{Cluster, Spec};
use crate::desired::ARCHIVE_UNIT;
use crate::diagnosis::DiskLoss;
use crate::diagnosis::observation::Observed;
use crate::host::disk::backup_place::is_on_data_disk;
use crate::host::maintenance::{self, ArchiveState};
use crate::host::server::etcd_drop_in;
use crate::host::unit_state;
use crate::pki::{self, CertDir};
use crate::progress::ProgressLine;
use crate::survey::EarlierStore;
use crate::{clock, paths};

/// The maximum age of a current archive. The archive of an idle cluster is updated once a minute, and a takeover by
/// another host takes two minutes.
const ARCHIVE_AGE_MAX: Duration = Duration::from_secs(180);

pub(super) struct Stored {
    span: Observed<TimeRange>,
    /// Whether the member's incarnation, or this host's first backup of it, is recent. Under etcd no archive will begin.
    is_new: bool,
    /// Whether all backups share the data's disk.
    pub(super) has_one_disk: bool,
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
    let is_on_data_disk = is_on_data_disk(spec, spec.backup.dir.as_path());
    let has_one_disk = spec.backup.enabled && spec.backup.remote.is_none() && matches!(is_on_data_disk, Ok(true));
    let loss = match is_on_data_disk {
        _ if host.running.is_none() && host.incarnation.is_none() => {
            DiskLoss::unknown("neither the member nor its directory says which store it has")
        }
        Ok(is_on_data_disk) => loss(spec, current.cloned(), is_on_data_disk, now),
        Err(error) => DiskLoss::unknown(error.to_string()),
    };
    let first_backup = current.and_then(|store| store.bases.iter().map(|base| base.meta.finished()).min());
    let began = first_backup.or(host.incarnation.map(backup::stored::start_of));
    let age = began.map(|time| UnixTime::now().since(time));
    Ok(Stored {
        span: restorable_span(spec, current, now),
        is_new: age.is_some_and(|age| age < ARCHIVE_AGE_MAX) && !etcd_drop_in::exists(),
        has_one_disk,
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
            if seconds <= archive_age_max(spec) && spec.backup.archive.enabled {
                DiskLoss::LastSeconds { seconds }
            } else {
                DiskLoss::SinceArchive { unix_seconds: end }
            }
        }
    }
}

/// The last span of time that the archive can restore, or why it is not current.
fn restorable_span(spec: &Spec, current: Option<&Incarnation>, now: u64) -> Observed<TimeRange> {
    let Some(span) = current.and_then(|current| current.spans().pop()) else {
        return Err("no point in time of this member's incarnation of the cluster can be restored".to_owned());
    };
    if now.saturating_sub(span.end().0) > archive_age_max(spec) {
        return Err(format!("nothing after {} can be restored", span.end()));
    }
    Ok(span)
}

/// The state of the log archive.
#[derive(Default)]
pub(super) struct ArchiveVerdict {
    /// What it can restore, or why it has failed. `None` if it is turned off.
    pub(super) state: Option<Observed<String>>,
    /// Why it is not current, if that is no failure.
    pub(super) pause: Option<String>,
    pub(super) restorable_since: Option<u64>,
}

/// `listed` is the result of the listing, if there was one.
pub(super) fn archive_verdict(
    spec: &Spec,
    has_bucket_failed: bool,
    listed: Option<&Observed<Stored>>,
) -> ArchiveVerdict {
    let mut verdict = ArchiveVerdict::default();
    let failed = |why: String| ArchiveVerdict {
        state: Some(Err(why)),
        ..ArchiveVerdict::default()
    };
    if !spec.backup.archive.enabled {
        return verdict;
    }
    if has_bucket_failed {
        return failed(
            "changes cannot be archived, and the archive cannot be read, until the bucket works again".to_owned(),
        );
    }

    let state = match maintenance::archive_state(Path::new(paths::ARCHIVE_STATE)) {
        Ok(Some(ArchiveState { problem: Some(why), .. })) => return failed(why),
        Ok(state) => state,
        Err(error) => return failed(error.with_advice()),
    };
    let stored = match listed {
        Some(Ok(stored)) => stored,
        Some(Err(error)) => return failed(error.clone()),
        None => return verdict,
    };

    let is_fresh =
        |state: &ArchiveState| clock::unix_seconds().saturating_sub(state.unix_seconds) <= archive_age_max(spec);
    let pause = match state {
        None => Some("the archiver has not run yet".to_owned()),
        Some(state) if is_fresh(&state) => state.pause.or(Some("the archiver is catching up".to_owned())),
        Some(_) => None,
    };
    let text = match (&stored.span, pause) {
        (Ok(span), _) => {
            let (from, until) = (span.start(), span.end());
            verdict.restorable_since = Some(from.0);
            let reach = sizing::describe_span(UnixTime::now().since(*from).as_secs_f64());
            format!(
                "a mistake can be undone up to about {reach} back: any second from {from} to {until} can be restored"
            )
        }
        // The archiver of a new member first makes a backup.
        (Err(_), _) if stored.is_new && unit_state(ARCHIVE_UNIT).as_deref() == Some("active") => {
            "the archive is just beginning".to_owned()
        }
        (Err(gap), Some(why)) => {
            let text = format!("{gap}: {why}");
            verdict.pause = Some(why);
            text
        }
        (Err(gap), None) => return failed(gap.clone()),
    };
    verdict.state = Some(Ok(text));
    verdict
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
        let spec = crate::config::parse("", None).expect("valid");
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
