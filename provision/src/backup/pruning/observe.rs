//! Makes the plans for the directory and for the bucket.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use crate::backup::catalog::ahead::Records;
use crate::backup::catalog::{BackupRepository, Listings, LocalBackups};
use crate::backup::ownership::{HostIdentity, Owner, Place};
use crate::backup::retention::{
    self, Disk, ListedArchive, ListedBackup, Listing, NextBackup, Plan, Policy, Quality, Scope, Space,
};
use crate::backup::stored::snapshot::{self, Mark};
use crate::backup::stored::store::StoreError;
use crate::backup::stored::{BackupError, BackupInfo, BackupMeta, BackupName, UnixTime};
use crate::config::{Backup, ByteSize, StoragePrefix};
use crate::desired::space::DiskUsage;
use crate::host::clock::doubt::{CLOCK_RECORD, ClockReading, ClockRecord};
use crate::host::disk::measure::{allocated_bytes, free_inodes};
use crate::host::records::state_file;
use crate::output::{Output, StepStatus};
use crate::progress::ProgressLine;

const PHASE: &str = "backup";

/// What a command knows about the need for space, beyond the files.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demand {
    /// The largest size of the database that it has seen since the newest backup.
    pub(crate) database: u64,
    pub(crate) next_backup: Option<NextBackup>,
}

pub(crate) fn plan_for_dir(local: LocalBackups<'_>, demand: Demand) -> Result<Plan, BackupError> {
    let (host, place) = (local.host(), Place::of_dir(local.dir));
    let all = snapshot::list(local.dir)?;
    let division = host.divide(&all, place);

    let mut listing = Listing::default();
    for backup in &all {
        let (path, is_own) = (local.dir.join(&backup.name), division.own.contains(backup));
        let listed = ListedBackup {
            quality: match backup.unreadable {
                Some(_) => Quality::Unreadable,
                None if is_own => Quality::of(backup.verified_meta()),
                None => Quality::Foreign,
            },
            mark: Mark::of(&path),
            // The files of other hosts count like those of other programs.
            bytes: if is_own { allocated_bytes(&path) } else { 0 },
        };
        listing
            .backups
            .extend(BackupName::parse(&backup.name).map(|name| (name, listed)));
    }

    // The archive of a clone is its original's. A predecessor with backups of another host may be a store that still runs.
    if !host.is_clone() {
        let stores = |backups: &[BackupInfo]| {
            let metas = backups.iter().filter_map(|backup| backup.meta.as_ref());
            BTreeSet::from_iter(metas.map(BackupMeta::storage_prefix))
        };
        let mut ids = BTreeSet::from_iter(host.recorded.iter().copied());
        ids.retain(|id| host.is_member_of(*id) || !stores(&division.others).contains(id));
        ids.extend(stores(&division.own));

        // After a bucket has been configured, the directory may still have an earlier archive.
        let settings = Backup {
            remote: None,
            ..local.spec.backup.clone()
        };
        let repository = BackupRepository::open(&settings, local.dir, ProgressLine::new(PHASE, false))?
            .seen_by(&host)
            .listing_once(&Listings::default());
        for id in ids {
            listing.archives.push(archive_of(&repository, id)?);
        }
        listing.archives.sort_by_key(|archive| archive.store.start());
    }

    let disk = measure(local, &listing, demand)?;
    let mut policy = policy(local, &host, place);
    policy.is_archived = local.spec.backup.has_local_archive();
    Ok(retention::plan(&listing, Space::Disk(disk), &policy))
}

/// The bytes that `backup prune` would give up for lack of space.
pub(crate) fn prunable_bytes(local: LocalBackups<'_>) -> Result<u64, BackupError> {
    let plan = plan_for_dir(local, Demand::default())?;
    Ok(plan.removals(Scope::OnlyIfShort).map(|item| item.bytes).sum())
}

fn measure(local: LocalBackups<'_>, listing: &Listing, demand: Demand) -> Result<Disk, BackupError> {
    let LocalBackups { spec, dir, .. } = local;
    let temporary = local.temporary_bytes()?;
    let backups: u64 = listing.backups.values().map(|backup| backup.bytes).sum();
    let segments = listing.archives.iter().flat_map(|archive| archive.sizes.values());

    let mut usage = DiskUsage::without_backups(spec, dir)?;
    usage.backups = Some(ByteSize::from_bytes(backups + temporary));
    usage.archive = Some(ByteSize::from_bytes(segments.sum()));
    if usage.file_system.reserved.is_none() {
        usage.file_system.reserved = local.measured_reserve()?;
    }

    let member = spec.data_dir.as_path().join("member");
    let log = spec
        .wal_dir
        .as_ref()
        .map_or_else(|| member.join("wal"), |wal| wal.as_path().to_owned());
    Ok(Disk {
        shares: usage.divide(spec),
        size: usage.file_system.size,
        free_inodes: free_inodes(dir)?,
        temporary,
        database: ByteSize::from_bytes(allocated_bytes(&member.join("snap/db")).max(demand.database)),
        member_log: ByteSize::from_bytes(allocated_bytes(&log)),
        next_backup: demand.next_backup,
        may_displace: local.is_configured_dir() && local.futile_removal()?.is_none(),
    })
}

/// What the refusal of an upload says about the space in the bucket.
pub(crate) fn space_after(refusal: &StoreError) -> Space {
    if refusal.is_full() {
        Space::Exhausted
    } else {
        Space::Unknown
    }
}

/// The plan for the incarnation `id`. Those before it stay in the bucket until the operator removes them.
pub(crate) fn plan_for_bucket(
    local: LocalBackups<'_>,
    id: StoragePrefix,
    space: Space,
    output: &Output,
) -> Result<Plan, BackupError> {
    let LocalBackups { spec, dir, state } = local;
    let mut host = HostIdentity::query(spec, spec.data_dir.as_path(), state);
    host.running = Some(id);
    let repository = BackupRepository::open(&spec.backup, dir, output.bar(PHASE))?
        .seen_by(&host)
        .listing_once(&Listings::default());
    let Some(remote) = &repository.remote else {
        return Ok(Plan::default());
    };

    let mut backups = BTreeMap::new();
    let listed = remote.list(Some(id))?;
    let metas = Vec::from_iter(listed.iter().flat_map(|backup| &backup.meta));
    let owners = host.owners(&metas, Place::Shared);
    for backup in &listed {
        // The members of a cluster share one retention in the bucket. An upload without metadata has been abandoned.
        let is_own = matches!(owners.whose(backup.meta.as_ref()), Owner::ThisHost | Owner::Peer);
        let quality = if backup.is_complete && backup.meta.is_none() {
            let why = backup.unreadable.as_deref().unwrap_or("it has no metadata");
            let text = format!("{} stays in the remote, because it cannot be read: {why}", backup.name);
            output.log(StepStatus::Warning, PHASE, &text, json!({ "name": backup.name }));
            Quality::Unreadable
        } else if backup.meta.is_some() && !is_own {
            Quality::Foreign
        } else if backup.verified {
            Quality::of(backup.meta.as_ref())
        } else {
            Quality::Invalid
        };
        let (mark, bytes) = (None, backup.size);
        backups.extend(BackupName::parse(&backup.name).map(|name| (name, ListedBackup { quality, mark, bytes })));
    }

    let mut archives = Vec::new();
    if !host.is_clone() {
        archives.push(archive_of(&repository, id)?);
    }
    let plan = retention::plan(
        &Listing { backups, archives },
        space,
        &policy(local, &host, Place::Shared),
    );
    if plan.items.iter().any(|item| !item.stays() && item.backup().is_some())
        && let Some(text) = remote.versioning_warning()
    {
        output.log(StepStatus::Warning, PHASE, text, json!({}));
    }
    Ok(plan)
}

fn archive_of(repository: &BackupRepository<'_>, id: StoragePrefix) -> Result<ListedArchive, BackupError> {
    let sizes = repository.segment_sizes(id)?;
    let mut store = repository.incarnation(id)?;
    store
        .bases
        .retain(|base| base.remote.is_some() == repository.remote.is_some());
    Ok(ListedArchive { store, sizes })
}

fn policy<'a>(local: LocalBackups<'a>, host: &HostIdentity, place: Place) -> Policy<'a> {
    let LocalBackups { spec, dir, state } = local;
    let clock = read_clock(local).1;
    let incarnation = || {
        host.incarnation
            .or_else(|| HostIdentity::query(spec, spec.data_dir.as_path(), state).incarnation)
    };
    Policy {
        settings: &spec.backup,
        is_archived: spec.backup.archive.enabled,
        clock,
        incarnation: host.incarnation,
        protection: Records::protection(dir, incarnation),
        moves: host.unconfirmed_moves(place, UnixTime(clock.earliest())),
    }
}

/// A clock that has jumped ahead must not end the periods for which some backups are protected.
pub(super) fn read_clock(local: LocalBackups<'_>) -> (ClockRecord, ClockReading) {
    let now = UnixTime::now().0;

    // Without a record, as after an upgrade, the backup before the newest one shows the clock at the last run. An
    // unreadable record may have noted a jump before that one.
    let last_run = || {
        let own = local.own().unwrap_or_default();
        let mut names = own.iter().filter_map(|backup| BackupName::parse(&backup.name));
        let trusted = if state_file::may_exist(&local.state.join(CLOCK_RECORD)) {
            names.min()
        } else {
            names.nth_back(1)
        };
        trusted.map_or(now, |name| name.unix_seconds.min(now))
    };
    let record = ClockRecord::current(local.state, now, last_run);
    (record, record.reading(now))
}
