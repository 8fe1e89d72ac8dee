//! Stored writes that the serving cluster lacks, because its disks were rolled back, it has started empty, or it
//! has returned after a recovery.
//!
//! The evidence does not last: the archiver starts another chain, and the cluster's revision passes that of the backup.
//! So the first process that sees it adds it to the [`Records`] of the serving incarnation. It stays undecided until the
//! operator keeps the serving data, or replaces that incarnation.

mod other_stores;
mod records;
pub(crate) mod terms;

use std::fmt;
use std::path::Path;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) use self::other_stores::check_other_stores;
pub(crate) use self::records::Records;
use self::terms::{Moment, TermWrites};
use super::local::LocalBackups;
use super::repository::BackupRepository;
use crate::backup::ownership::{CloneSign, HostIdentity, Owner, Place};
use crate::backup::stored::archive::{ArchiveStore, Segment, SegmentChain};
use crate::backup::stored::{
    BackupError, BackupInfo, BackupMeta, Incarnation, LogIndex, OVERLAP_MAX, UnixTime, began_after, snapshot, start_of,
};
use crate::client::{LogPosition, MemberAddress, MemberClient, MemberError, MemberMetrics};
use crate::config::{Backup, Spec, StoragePrefix, cluster_id_from_flags};
use crate::host::network::OwnUrls;
use crate::output::Output;
use crate::{clock, paths};

/// Carries a decision on one host to the others, which may share no bucket. Its value is [`Records::kept_at`].
const DECISION_KEY: &str = "/provision/rollback/kept";
/// The member has just responded to the caller.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
/// By how much clock skew may date an entry after a backup that contains it.
const SKEW_MAX: Duration = Duration::from_secs(60);

/// A backup, or the end of a chain of the log archive, with writes that the serving cluster lacks.
///
/// It is stored, and sent to the operator's machine. So a new key needs a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Ahead {
    /// The incarnation that lacks the writes.
    pub(crate) serving: StoragePrefix,
    /// The incarnation that has stored them.
    pub(crate) origin: StoragePrefix,
    pub(crate) stored: Stored,
    /// The index of the last entry.
    pub(crate) index: u64,
    /// Unknown for an archive that this host cannot decrypt.
    pub(crate) revision: Option<u64>,
    /// The Unix time of the backup, or of the last archived entry.
    pub(crate) time: u64,
    /// The Unix time of the discovery. No older backup or segment is pruned.
    pub(crate) found_at: u64,
    /// Whether `origin` was recovered from `serving` while that was down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_successor: bool,
    /// Whether another machine with a copy of this host's disk has stored the writes. They are then not the host's own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_of_copy: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Stored {
    Backup {
        name: String,
    },
    Archive {
        last_segment: String,
    },
    /// The record of the finding cannot be read. This is never stored.
    Unreadable {
        why: String,
    },
}

impl fmt::Display for Ahead {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.stored {
            Stored::Backup { name } => write!(formatter, "the backup {name}")?,
            Stored::Archive { .. } => formatter.write_str("the log archive")?,
            Stored::Unreadable { why } => {
                return write!(
                    formatter,
                    "a record of writes that the cluster lacks is unreadable, unless an intact copy is put back ({why})"
                );
            }
        }
        match self.revision {
            Some(revision) => write!(formatter, " has writes up to revision {revision}")?,
            None => write!(formatter, " has writes up to entry {}", self.index)?,
        }
        write!(
            formatter,
            " ({}) that the cluster lacks",
            timespec::format_utc(self.time)
        )
    }
}

impl Ahead {
    pub(crate) fn of_backup(meta: &BackupMeta, serving: StoragePrefix, now: u64) -> Ahead {
        Ahead {
            serving,
            origin: meta.storage_prefix(),
            stored: Stored::Backup {
                name: meta.name.clone(),
            },
            index: meta.log_index.unwrap_or_default().0,
            revision: Some(meta.revision),
            time: meta.unix_seconds(),
            found_at: now.max(meta.unix_seconds()),
            is_successor: false,
            is_of_copy: false,
        }
    }

    /// `head` ends a chain that the member's log does not continue.
    pub(crate) fn of_archive(storage: &ArchiveStore<'_>, head: Segment, serving: StoragePrefix, now: u64) -> Ahead {
        Ahead {
            serving,
            origin: serving,
            stored: Stored::Archive {
                last_segment: head.to_string(),
            },
            index: head.last.0,
            revision: storage.revision_at(head),
            time: head.to.0,
            found_at: now.max(head.end().0),
            is_successor: false,
            is_of_copy: false,
        }
    }

    /// Stands in for a finding from the Unix time `time` whose record cannot be read.
    fn of_damage(why: &str, time: u64, serving: StoragePrefix) -> Ahead {
        Ahead {
            serving,
            origin: serving,
            stored: Stored::Unreadable { why: why.to_owned() },
            index: 0,
            revision: None,
            time,
            found_at: time,
            is_successor: false,
            is_of_copy: false,
        }
    }

    /// Orders findings by how far they reach. A successor was made from the newest data of its time, and an archive also
    /// has the backups before its end.
    pub(crate) fn reach(&self) -> impl Ord + use<> {
        let is_archive = matches!(self.stored, Stored::Archive { .. });
        (self.is_successor.then_some(self.time), self.index, is_archive)
    }

    pub(crate) fn is_backup(&self, meta: &BackupMeta) -> bool {
        matches!(&self.stored, Stored::Backup { name } if *name == meta.name)
    }

    /// Whether a recovery that gives these writes up must first save their keys. The finding already says if they cannot
    /// be read, and the backups of a copy stay with its machine.
    pub(crate) fn must_be_saved(&self) -> bool {
        !self.is_of_copy && !matches!(self.stored, Stored::Unreadable { .. })
    }

    /// The incarnation `origin`, without what was stored after the rollback.
    pub(crate) fn history(&self, mut origin: Incarnation) -> Incarnation {
        if self.origin != self.serving {
            return origin;
        }

        let last = match &self.stored {
            Stored::Backup { .. } | Stored::Unreadable { .. } => None,
            Stored::Archive { last_segment } => Segment::parse(last_segment),
        };
        let end = last.map_or(self.time, |last| last.end().0);
        origin.bases.retain(|base| base.meta.unix_seconds() <= end);
        origin.unusable.retain(|backup| backup.name.unix_seconds <= end);
        origin.chains.retain(|chain| match last {
            Some(last) => chain.segments().contains(&last),
            // The archiver may not have run since the rollback.
            None => chain.segments()[0].end().0 < end,
        });
        origin
    }
}

/// What is ahead of this host's serving member, unless the operator has decided about it.
///
/// It reads only local files. If they show something, it confirms that with the member, and records it if it can.
pub(crate) fn undecided(spec: &Spec, position: &LogPosition) -> Option<Ahead> {
    let dir = spec.backup.dir.as_path();
    let mut records = Records::read(dir, position.incarnation?);
    let host = identity(spec, position);
    let backups = of_own_past(&host, &local_backups(dir));
    if host.is_clone() || (!records.needs_decision() && backup_ahead(spec, &backups, &records, position).is_none()) {
        return None;
    }

    // The records are updated in memory first, so a full disk hides nothing.
    if let Ok(mut member) = connect(spec) {
        let _ = compare_revisions(spec, &host, &backups, &mut member, &mut records);
    }
    records.finding(position.storage_prefix())
}

/// Like [`undecided`], after a comparison with all that `repository` lists. Also returns what shows a clone there.
pub(crate) fn undecided_in(
    spec: &Spec,
    repository: BackupRepository<'_>,
) -> Result<(Option<Ahead>, Option<CloneSign>), BackupError> {
    let position = connect(spec)?.position()?;
    let Some(incarnation) = position.incarnation else {
        return Ok((None, None));
    };
    let host = identity(spec, &position);
    let repository = repository.seen_by(&host);
    let stored = repository.incarnation(position.storage_prefix())?;
    let sign = host.clone_sign(&stored.all_metas(), UnixTime::now());
    if sign == Some(CloneSign::IsClone) {
        return Ok((None, sign));
    }

    // The records are updated in memory first, so a full disk hides nothing.
    let mut records = Records::read(repository.directory, incarnation);
    let fetched = records.fetch(repository.settings);
    let result = check_listings(spec, &host, &repository, &stored, &mut records);
    match records.undecided() {
        Some(ahead) => Ok((Some(ahead.clone()), sign)),
        None => fetched.and(result).map(|()| (None, sign)),
    }
}

/// Like [`undecided_in`] for a job, which also passes a finding on to the bucket.
pub(crate) fn check_and_exchange(local: LocalBackups<'_>, output: &Output) -> Result<Option<Ahead>, BackupError> {
    let LocalBackups { spec, dir, state } = local;
    let position = connect(spec)?.position()?;
    let Some(incarnation) = position.incarnation else {
        return Ok(None);
    };
    let host = HostIdentity::new(spec, Some(&position), spec.data_dir.as_path(), state);
    let repository = BackupRepository::open(&spec.backup, dir, output.bar("backup"))?.seen_by(&host);
    let stored = repository.incarnation(position.storage_prefix())?;

    let mut records = Records::read(dir, incarnation);
    check_listings(spec, &host, &repository, &stored, &mut records)?;
    if records.undecided().is_some() {
        exchange(&mut records, &spec.backup, &host)?;
    }
    Ok(records.undecided().cloned())
}

/// Compares the member with the backups in `dir` and with those `in_bucket`, and records what is ahead of it. Unlike
/// [`undecided`], this also finds a backup whose revision the cluster has passed.
pub(crate) fn check_backups(
    spec: &Spec,
    host: &HostIdentity,
    dir: &Path,
    in_bucket: &[BackupMeta],
    member: &mut MemberClient,
    records: &mut Records,
) -> Result<(), BackupError> {
    let listed = [&local_backups(dir), in_bucket].concat();
    if member.status()?.leader_id.is_none() || host.is_clone() {
        return Ok(());
    }
    let backups = of_own_past(host, &listed);
    let position = compare_revisions(spec, host, &backups, member, records)?;

    // The last backup may be one that the host has made since a rollback, while it could not reach the bucket.
    let terms = terms::read(&host.data);
    let open =
        Vec::from_iter(backups.iter().filter(|meta| {
            meta.storage_prefix() == position.storage_prefix() && !records.is_decided(meta.unix_seconds())
        }));
    let rewritten = open
        .iter()
        .filter(|meta| is_rewritten_from(meta, meta.usable_from(), &terms));
    let suspects = [
        rewritten.max_by_key(|meta| meta.revision),
        open.iter().max_by_key(|meta| meta.unix_seconds()),
    ];
    if records.undecided().is_none()
        && let Some(lost) = suspects
            .into_iter()
            .flatten()
            .find(|meta| has_other_history(meta, &terms, member))
    {
        records.add(finding_of(spec, host, lost, &position))?;
        adopt_decision(member, records)?;
    }

    let replacement = host.possible_replacement(&Vec::from_iter(&listed), server_start(spec));
    if let Some((meta, began)) = replacement
        && !records.is_decided(began.0)
        && records.undecided().is_none()
    {
        records.add(Ahead {
            is_of_copy: true,
            ..Ahead::of_backup(meta, position.storage_prefix(), position.now)
        })?;
        adopt_decision(member, records)?;
    }
    Ok(())
}

/// Like [`check_backups`], with all that `repository` has `stored` for the member's incarnation, so that the result does
/// not depend on the archiver or on a backup run.
pub(crate) fn check_listings(
    spec: &Spec,
    host: &HostIdentity,
    repository: &BackupRepository<'_>,
    stored: &Incarnation,
    records: &mut Records,
) -> Result<(), BackupError> {
    let mut member = connect(spec)?;
    let status = member.status()?;
    if status.leader_id.is_none() || status.is_learner {
        return check_other_stores(spec, repository, &mut member, records);
    }
    let backups = Vec::from_iter(stored.all_metas().into_iter().cloned());
    check_backups(spec, host, repository.directory, &backups, &mut member, records)?;

    check_other_stores(spec, repository, &mut member, records)?;

    // That check has made a linearizable read since the listing, so the member has all that its cluster has archived.
    let position = member.position()?;
    let storage = repository.storage(stored.id)?;
    if let Some(chain) = stored.chains.last()
        && chain.head().last.0 > position.applied_index
        && storage.last_change(chain).last.0 > position.applied_index
    {
        records.add(Ahead::of_archive(
            &storage,
            chain.head(),
            position.storage_prefix(),
            position.now,
        ))?;
        adopt_decision(&mut member, records)?;
    }
    Ok(())
}

/// Like [`check_listings`] for a member that does not serve, from the times of its writes. Stored data that merely
/// continues the member is no finding, because a recovery takes it without a loss.
pub(crate) fn check_write_times(
    repository: &BackupRepository<'_>,
    origin: StoragePrefix,
    terms: &[TermWrites],
    records: &mut Records,
) -> Result<(), BackupError> {
    let (stored, storage) = (repository.incarnation(origin)?, repository.storage(origin)?);
    let now = clock::unix_seconds();
    let backups = stored
        .bases
        .iter()
        .map(|base| (Ahead::of_backup(&base.meta, origin, now), base.meta.usable_from()));
    let heads = stored.chains.iter().map(SegmentChain::head);
    let archives = heads.map(|head| (Ahead::of_archive(&storage, head, origin, now), head.end()));

    let is_other_history = |(ahead, end): &(Ahead, UnixTime)| {
        let is_rewritten = |revision| terms::has_rewritten(terms, Moment { revision, time: end.0 });
        ahead.revision.is_some_and(is_rewritten) && !records.is_decided(ahead.time)
    };
    let furthest = backups
        .chain(archives)
        .filter(is_other_history)
        .max_by_key(|(ahead, _)| ahead.reach());
    furthest.map_or(Ok(()), |(ahead, _)| records.add(ahead))
}

/// Compares this host's backups with a store that `bootstrap` may have just created, before clients raise its revision.
pub(crate) fn check_new_store(spec: &Spec) -> Option<Ahead> {
    undecided(spec, &connect(spec).ok()?.position().ok()?)
}

/// Records that the operator wants the empty store of this host's member, whatever the backups have.
pub(crate) fn keep_new_store(spec: &Spec) -> Result<(), BackupError> {
    let dir = spec.backup.dir.as_path();
    if !local_backups(dir).is_empty()
        && let Some(incarnation) = connect(spec)?.position()?.incarnation
    {
        Records::read(dir, incarnation).keep(clock::unix_seconds())?;
    }
    Ok(())
}

/// Exchanges `records` with the bucket. A host that may be a clone only reads there, so that it cannot tell its original
/// that writes are lost, nor give them up.
pub(crate) fn exchange(records: &mut Records, settings: &Backup, host: &HostIdentity) -> Result<(), BackupError> {
    if host.may_be_clone(UnixTime::now()) {
        records.fetch(settings)
    } else {
        records.share(settings)
    }
}

/// Passes the decision in `records` to the other hosts of the cluster.
pub(crate) fn publish_decision(spec: &Spec, records: &Records) -> Result<(), MemberError> {
    let time = records.kept_at().unwrap_or_default();
    connect(spec)?.put(DECISION_KEY, time.to_string().into_bytes())
}

/// Records a decision that another host has published.
pub(crate) fn adopt_decision(member: &mut MemberClient, records: &mut Records) -> Result<(), BackupError> {
    if !records.needs_decision() {
        return Ok(());
    }
    // If the key cannot be read, the finding stays.
    let value = member.get(DECISION_KEY).ok().flatten().unwrap_or_default();
    match String::from_utf8_lossy(&value).parse() {
        Ok(time) => records.add_decision(time),
        Err(_) => Ok(()),
    }
}

pub(crate) fn connect(spec: &Spec) -> Result<MemberClient, MemberError> {
    MemberClient::connect_for_probe(&MemberAddress::local(spec), MEMBER_TIMEOUT)
}

/// Since when the member's server has run without a break.
pub(crate) fn server_start(spec: &Spec) -> Option<UnixTime> {
    MemberMetrics::scrape(&MemberAddress::local(spec))
        .process_start_time()
        .map(UnixTime)
}

fn identity(spec: &Spec, position: &LogPosition) -> HostIdentity {
    HostIdentity::new(
        spec,
        Some(position),
        spec.data_dir.as_path(),
        paths::MAINTENANCE_DIR.as_ref(),
    )
}

/// Those of `listed` that the member should have continued.
pub(crate) fn of_own_past(host: &HostIdentity, listed: &[BackupMeta]) -> Vec<BackupMeta> {
    let metas = Vec::from_iter(listed);
    let owners = host.owners(&metas, Place::Shared);
    let is_own = |meta: &&BackupMeta| match owners.whose(Some(meta)) {
        Owner::ThisHost | Owner::Peer | Owner::BeforeMove => true,
        Owner::Namesake => !owners.is_of_other_machine(meta),
        Owner::OtherStore | Owner::Clone | Owner::Original | Owner::Unknown => false,
    };
    listed.iter().filter(is_own).cloned().collect()
}

/// A backup that another server has made under this host's ID, while this one ran without a break, is not from its past.
fn finding_of(spec: &Spec, host: &HostIdentity, meta: &BackupMeta, position: &LogPosition) -> Ahead {
    let starts = server_start(spec).zip(meta.machine().and_then(|machine| machine.server_start));
    let is_concurrent =
        |(own, its): (UnixTime, UnixTime)| own != its && (own.next()..=UnixTime::now()).contains(&meta.started());
    Ahead {
        is_of_copy: host.has_id_of(meta) && starts.is_some_and(is_concurrent),
        ..Ahead::of_backup(meta, position.storage_prefix(), position.now)
    }
}

fn local_backups(dir: &Path) -> Vec<BackupMeta> {
    let backups = snapshot::list(dir).unwrap_or_default();
    backups.iter().filter_map(BackupInfo::verified_meta).cloned().collect()
}

fn compare_revisions(
    spec: &Spec,
    host: &HostIdentity,
    backups: &[BackupMeta],
    member: &mut MemberClient,
    records: &mut Records,
) -> Result<LogPosition, BackupError> {
    // The backups were listed before this read, so even a lagging follower then has all their writes.
    member.check_linearizable_read()?;
    let position = member.position()?;

    let added = match backup_ahead(spec, backups, records, &position) {
        Some(meta) => records.add(finding_of(spec, host, meta, &position)),
        None => Ok(()),
    };
    adopt_decision(member, records).and(added)?;
    Ok(position)
}

/// The undecided backup with a revision that the cluster should have, but has not.
fn backup_ahead<'b>(
    spec: &Spec,
    backups: &'b [BackupMeta],
    records: &Records,
    position: &LogPosition,
) -> Option<&'b BackupMeta> {
    let is_own = |meta: &BackupMeta| meta.storage_prefix() == position.storage_prefix();
    let is_ahead = |meta: &&BackupMeta| {
        meta.revision > position.revision.cast_unsigned() && !records.is_decided(meta.unix_seconds())
    };

    // The first backup of an incarnation has made the comparison with the earlier ones.
    if backups.iter().any(is_own) {
        let own = backups.iter().filter(|meta| is_own(meta));
        return own.filter(is_ahead).max_by_key(|meta| meta.revision);
    }
    if !has_started_empty(spec, position) {
        return None;
    }
    earlier_store(spec, backups, position).filter(is_ahead)
}

/// The newest backup of another store with this cluster's name. One that still makes backups only shares the place.
fn earlier_store<'b>(spec: &Spec, backups: &'b [BackupMeta], position: &LogPosition) -> Option<&'b BackupMeta> {
    let own = position.storage_prefix();
    let begin = position
        .incarnation
        .map_or(UnixTime::MAX, |id| start_of(id) + OVERLAP_MAX);
    let is_running = |id| {
        backups
            .iter()
            .any(|meta| meta.storage_prefix() == id && meta.started() > begin)
    };
    backups
        .iter()
        .filter(|meta| !meta.is_empty() && meta.cluster_name.as_deref() == Some(spec.token.as_str()))
        .filter(|meta| meta.storage_prefix() != own && !began_after(meta.storage_prefix(), own))
        .filter(|meta| !is_running(meta.storage_prefix()))
        .max_by_key(|meta| meta.unix_seconds())
}

/// A restore derives another token, so only a bootstrap gives the cluster ID of the configuration.
fn has_started_empty(spec: &Spec, position: &LogPosition) -> bool {
    let members = match spec.cluster.listed() {
        [] => OwnUrls::from_spec(spec)
            .map(|own| own.initial_cluster())
            .unwrap_or_default(),
        listed => Vec::from_iter(listed.iter().map(|member| format!("{}={}", member.name, member.peer))).join(","),
    };
    position.revision <= 1 || position.cluster_id == cluster_id_from_flags(&members, spec.token.as_str())
}

/// Whether the member has written a revision of the backup at `time` or later.
fn is_rewritten_from(meta: &BackupMeta, time: UnixTime, terms: &[TermWrites]) -> bool {
    let (revision, time) = (meta.revision, time.0.saturating_sub(1));
    terms::has_rewritten(terms, Moment { revision, time })
}

/// Whether the member has overwritten the backup's last entry. `terms` still show that once its log lacks the entry.
fn has_other_history(meta: &BackupMeta, terms: &[TermWrites], member: &mut MemberClient) -> bool {
    let written_at = meta.log_index.filter(|index| index.0 > 0).and_then(|LogIndex(index)| {
        let message = member.log(index - 1, 0).and_then(|mut log| log.next(MEMBER_TIMEOUT));
        let moment = *message.ok()?.moments.first()?;
        (moment.after_index < index).then(|| UnixTime(moment.second.cast_unsigned()))
    });
    let is_written_from = |time| written_at >= Some(time) || is_rewritten_from(meta, time, terms);
    if !is_written_from(meta.usable_from()) {
        return false;
    }

    // A clock may have been wrong, so the hashes decide unless a compaction has made them incomparable.
    let saved = meta.key_hash;
    match member.hash_kv(saved.revision.cast_signed(), HASH_TIMEOUT) {
        Ok((hash, compacted)) if compacted == saved.compact_revision => hash != saved.hash,
        _ => is_written_from(meta.usable_from() + SKEW_MAX),
    }
}
