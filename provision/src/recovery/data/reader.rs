//! Makes the survey of this host, and keeps a snapshot of its newest source.

use std::path::{Path, PathBuf};

use super::SelectedSnapshot;
use crate::backup::catalog::ahead::terms;
use crate::backup::reading::DownloadError;
use crate::backup::reading::replay::{BackupSelection, Recovery};
use crate::backup::stored::archive::Segment;
use crate::backup::stored::{Incarnation, RestorePlan, began_after, is_same_log};
use crate::backup::{BackupError, BackupMeta, ScratchDir, check_free_space, ownership};
use crate::clock::Deadline;
use crate::command::{CommandError, Failure};
use crate::config::{ByteSize, ClusterId, StoragePrefix};
use crate::host::records::state_file;
use crate::host::server::server_tool::{AuthRecords, ExportSummary, ExportWith};
use crate::host::{LogSources, MemberDirs, file_error, server_damage, tree_bytes};
use crate::recovery::data::local_member::LocalMember;
use crate::survey::search::{self, ARCHIVE, FailedPart, ReadError, SourceReader};
use crate::survey::{Extent, Position, Reading, Source, SourceKind, Survey, Unread, UnreadKind};

const PHASE: &str = "compare";
/// A running member may write while its files are copied, so one bad copy does not prove damage.
const ATTEMPTS_WHILE_RUNNING: usize = 3;
/// The names in the scratch directory: the snapshot of the newest source so far, and the files of the present attempt.
const NEWEST: &str = "newest.db";
const ATTEMPT: &str = "attempt";
const DATABASE: &str = "its database without the log";

pub(crate) struct HostReader<'a> {
    recovery: &'a Recovery<'a>,
    member: &'a LocalMember<'a>,
    /// The cluster and the backups that the operator has named.
    selection: BackupSelection<'a>,
    deadline: Deadline,
    scratch: ScratchDir,
    /// The source of the kept snapshot, and its base backup with the snapshot's number of keys.
    newest: Option<(Source, Option<(BackupMeta, u64)>)>,
    /// Why the first backup has failed.
    backup_error: Option<CommandError>,
    /// A backup with other writes than the member has at the same revisions.
    pub(crate) other_history: Option<BackupMeta>,
}

impl<'a> HostReader<'a> {
    /// Replaces the directory `scratch`.
    pub(crate) fn new(
        scratch: PathBuf,
        recovery: &'a Recovery<'a>,
        member: &'a LocalMember<'a>,
        selection: BackupSelection<'a>,
        deadline: Deadline,
    ) -> Result<HostReader<'a>, BackupError> {
        Ok(HostReader {
            recovery,
            member,
            selection,
            deadline,
            scratch: ScratchDir::create(scratch, ByteSize::from_bytes(0))?,
            newest: None,
            backup_error: None,
            other_history: None,
        })
    }

    /// Adds the member `name` to `survey`, if this host has its data.
    pub(crate) fn add_member(&mut self, name: &str, reading: Reading, survey: &mut Survey) {
        survey.terms = terms::read(self.member.data_dir());

        // The files of a serving member change all the time, and it reports its position itself. Only its files
        // show whether damaged data can be repaired.
        let status = self.member.status();
        if let Some(status) = &status
            && status.leader_id.is_some()
            && !(reading == Reading::Everything && self.member.reports_damage())
        {
            let position = Position::committed(0, status.applied_index, status.revision.cast_unsigned());
            return survey.sources.push(Source {
                size: Some(status.size.bytes()),
                ..Source::member(self.origin(status.cluster_id), position)
            });
        }

        if !state_file::may_exist(&self.member.data_dir().join("member")) {
            return;
        }
        if let Some(damage) = self.member.has_service().then(server_damage).flatten() {
            return survey.unread.push(Unread::member(UnreadKind::DamagedMember, damage));
        }

        let with = if reading == Reading::Position {
            ExportWith::PositionOnly
        } else {
            ExportWith::Nothing
        };
        let mut exported = self.read_member_alone(with);
        if self.member.is_active() || status.is_some() {
            for _ in 1..ATTEMPTS_WHILE_RUNNING {
                exported = exported.or_else(|_| self.read_member_alone(with));
            }
        }
        match exported {
            Ok((source, ExportSummary { damage: Some(why), .. })) => survey.unread.push(Unread {
                extent: Extent::Revision(source.origin, source.position.revision),
                ..Unread::member(UnreadKind::DamagedMember, why)
            }),
            Ok((source, summary)) => {
                survey.sources.push(source);
                survey.voters = summary.other_voters;
                survey.voters.extend(summary.is_voter.then(|| name.to_owned()));
            }
            Err(BackupError::Tool(error)) if error.is_corruption() => {
                // The tool has read a copy, whose path means nothing to the operator.
                let copy = self.attempt_dir().join("snapshot.db.exporting/");
                let finding = error.finding().replace(&*copy.to_string_lossy(), "");
                survey.unread.push(Unread::member(UnreadKind::DamagedMember, finding));
            }
            Err(error @ BackupError::InsufficientSpace { .. }) => {
                survey
                    .unread
                    .push(Unread::member(UnreadKind::Member, error.to_string()));
            }
            Err(error) => survey
                .unread
                .push(Unread::member(UnreadKind::Member, error.with_advice())),
        }
    }

    /// The users of the stopped member, at the end of its log. `None` if its data is damaged.
    pub(crate) fn read_users(&mut self) -> Result<Option<(Source, AuthRecords)>, BackupError> {
        match self.read_member_alone(ExportWith::Users) {
            Ok((source, summary)) => Ok(summary.users.map(|users| (source, users))),
            Err(BackupError::Tool(error)) if error.is_corruption() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Adds the database of a member whose log is missing or damaged. It has only committed entries, but may lack the
    /// last ones, so the member stays listed as unread.
    pub(crate) fn add_database_without_log(&mut self, survey: &mut Survey) {
        // The server marks a database that has wrong values, which no check of the file would find.
        let dirs = self.member.dirs();
        let may_be_intact = dirs.database().is_file() && !dirs.data.join("member/damaged").exists();
        if !has_damaged_member(survey) || !may_be_intact {
            return;
        }

        let attempt = ScratchDir::create(self.attempt_dir(), ByteSize::from_bytes(0));
        match attempt.and_then(|attempt| self.export(&attempt, ExportWith::NoLog(None))) {
            Ok((_, summary)) if summary.damage.is_some() => {}
            Ok((source, summary)) => {
                survey.sources.push(source);
                survey.voters = summary.other_voters;
            }
            Err(BackupError::Tool(error)) if error.is_corruption() => {}
            Err(error) => survey.unread.push(Unread {
                description: DATABASE.to_owned(),
                ..Unread::member(UnreadKind::Member, error.to_string())
            }),
        }
    }

    /// Adds the backups and the log archive to `survey`, and their combination with the member in it.
    ///
    /// # Errors
    /// When they cannot be listed, or it is not clear which are those of this cluster.
    pub(crate) fn add_stored(&mut self, survey: &mut Survey) -> Result<(), CommandError> {
        let member = survey.sources.first().cloned();
        let all = self.recovery.repository.all_incarnations()?;

        // An earlier incarnation counts only if nothing of the later ones can be read.
        let mut searched = Vec::new();
        for incarnation in self.incarnations(member.as_ref(), &all)? {
            let id = incarnation.id;
            let own = member.as_ref().filter(|member| is_same_log(member.origin, id));
            searched.push(incarnation.clone());
            search::search(incarnation, own, self, survey);
            if survey.sources.iter().any(|source| source.origin == id) {
                break;
            }
        }

        // A later incarnation may have replaced these, although its backups do not prove it.
        let is_later = |other: &&Incarnation| searched.iter().all(|own| began_after(other.id, own.id));
        for other in all.iter().filter(is_later) {
            if self.selection.is_named() || !other.may_be_named(self.recovery.name) || other.is_overruled(&all) {
                continue;
            }
            if other.bases.is_empty() {
                survey.unread.extend(search::unusable_backups(other));
            } else if member.is_some() && searched.iter().any(|own| other.follows(own)) {
                survey.unread.push(Unread {
                    kind: UnreadKind::Stored,
                    description: format!("cluster {}", other.id),
                    why: "it was made from this one, but both kept running, so only --from-cluster chooses it"
                        .to_owned(),
                    extent: Extent::Revision(other.id, other.revision()),
                });
            }
        }
        Ok(())
    }

    /// The incarnations that may have the newest data, the last one first.
    fn incarnations(&self, member: Option<&Source>, all: &[Incarnation]) -> Result<Vec<Incarnation>, CommandError> {
        let Recovery { repository, name, .. } = self.recovery;
        let is_named = self.selection.is_named();
        if let Some(member) = member.filter(|member| self.is_wanted(member)) {
            let own = repository.incarnation(member.origin)?;
            let successor = if is_named {
                None
            } else {
                ownership::successor(all, name, &own)
            };
            return Ok(successor.cloned().into_iter().chain([own]).collect());
        }

        let mut lineage = self.recovery.lineage(self.selection, |_| false)?;
        if !is_named {
            if let Some(successor) = lineage
                .incarnations
                .last()
                .and_then(|own| ownership::successor(all, name, own))
            {
                let selection = BackupSelection {
                    cluster: Some(successor.id),
                    ..self.selection
                };
                lineage = self.recovery.lineage(selection, |_| false)?;
            }
            if let Some(plan) = lineage.incarnations.iter().rev().find_map(Incarnation::furthest_plan) {
                self.recovery
                    .check_newest(&lineage, &plan.base.meta, !plan.segments.is_empty())?;
            }
        }
        Ok(lineage.incarnations.into_iter().rev().collect())
    }

    /// The snapshot of the newest source that was read.
    ///
    /// # Errors
    /// When none could be read.
    pub(crate) fn into_snapshot(self) -> Result<SelectedSnapshot, CommandError> {
        let Some((source, base)) = self.newest else {
            return Err(self.backup_error.unwrap_or_else(|| self.recovery.no_backup_at_all()));
        };
        let (base, keys) = base.unzip();
        let description = match &base {
            Some(base) if source.kind == SourceKind::Backup => base.name.clone(),
            Some(base) => format!("{} with {ARCHIVE}", base.name),
            None if source.kind == SourceKind::BackupAndMemberLog => source.description.clone(),
            None if source.kind == SourceKind::Member => "the member's data".to_owned(),
            None if source.description.starts_with(DATABASE) => source.description.replacen("its", "the member's", 1),
            None => format!("the member's data with {ARCHIVE}"),
        };
        Ok(SelectedSnapshot {
            snapshot: self.scratch.path().join(NEWEST),
            description,
            token_suffix: format!("{:x}", source.position.index),
            origin: Some(source.origin),
            position: source.position,
            keys,
            base,
            scratch: Some(self.scratch),
        })
    }

    fn origin(&self, cluster: ClusterId) -> StoragePrefix {
        StoragePrefix {
            cluster,
            incarnation: self.recovery.host.incarnation,
        }
    }

    /// The cluster of a member without a log, which alone has the ID. Backups and records have it beside the incarnation.
    /// If none does, the default stands for a cluster that no other source belongs to.
    fn recorded_cluster(&self) -> ClusterId {
        let Recovery { repository, host, .. } = self.recovery;
        let stored = repository
            .ids()
            .unwrap_or_default()
            .into_iter()
            .find(|id| host.is_member_of(*id));
        let cluster = stored.map(|id| id.cluster).or_else(|| self.member.recorded_cluster());
        cluster.unwrap_or_default()
    }

    fn is_wanted(&self, source: &Source) -> bool {
        self.selection
            .cluster
            .is_none_or(|wanted| is_same_log(wanted, source.origin))
    }

    fn attempt_dir(&self) -> PathBuf {
        self.scratch.path().join(ATTEMPT)
    }

    fn read_member_alone(&mut self, with: ExportWith<'_>) -> Result<(Source, ExportSummary), BackupError> {
        let attempt = ScratchDir::create(self.attempt_dir(), ByteSize::from_bytes(0))?;
        self.export(&attempt, with)
    }

    /// Adds the best backup with the log of the damaged member. That log is often intact, and has the last writes.
    pub(crate) fn add_log_of_damaged_member(&mut self, survey: &mut Survey) {
        let (Some((stored, _)), true) = (self.newest.clone(), has_damaged_member(survey)) else {
            return;
        };
        if !self.recovery.host.is_member_of(stored.origin) {
            return;
        }

        // If the log is damaged too, or does not reach back to the backup, the member is still listed as unread.
        let snapshot = self.scratch.path().join(NEWEST);
        let attempt = ScratchDir::create(self.attempt_dir(), ByteSize::from_bytes(0));
        let exported = attempt.and_then(|attempt| self.export(&attempt, ExportWith::Database(&snapshot)));
        if let Ok((source, ExportSummary { damage: None, .. })) = exported {
            for unread in survey
                .unread
                .iter_mut()
                .filter(|unread| unread.kind == UnreadKind::DamagedMember)
            {
                unread.extent = Extent::Index(source.origin, source.position.index);
            }
            survey.sources.push(source);
        }
    }

    fn export(&mut self, attempt: &ScratchDir, with: ExportWith<'_>) -> Result<(Source, ExportSummary), BackupError> {
        let dirs = self.member.dirs();

        // The users of a stopped member are usually read in place, so a full disk does not hold a restore up.
        if !matches!(with, ExportWith::Users) {
            require_space_to_read(dirs, self.recovery.repository.directory)?;
        }

        let bar = self.recovery.output.bar(PHASE);
        bar.message("reading the member's data");
        let snapshot = attempt.path().join("snapshot.db");
        let summary = self
            .recovery
            .tool
            .export(dirs.data, dirs.wal, with, &snapshot, self.deadline.remaining());
        bar.clear();
        let summary = summary?;

        let position = Position {
            term: summary.term,
            index: summary.index,
            revision: summary.revision,
            committed_index: summary.committed_index,
            committed_revision: summary.committed_revision,
        };
        let cluster = summary.cluster_id.unwrap_or_else(|| self.recorded_cluster());
        let mut source = Source::member(self.origin(cluster), position);
        match with {
            ExportWith::PositionOnly | ExportWith::Users => return Ok((source, summary)),
            ExportWith::Nothing => {}
            ExportWith::NoLog(None) => {
                (source.kind, source.description) = (SourceKind::MemberAndArchive, DATABASE.to_owned());
            }
            ExportWith::NoLog(Some(_)) => {
                (source.kind, source.description) =
                    (SourceKind::MemberAndArchive, format!("{DATABASE}, and {ARCHIVE}"));
            }
            ExportWith::Archive(_) => {
                (source.kind, source.description) = (SourceKind::MemberAndArchive, format!("its member and {ARCHIVE}"));
            }
            ExportWith::Database(_) => {
                (source.kind, source.description) = (
                    SourceKind::BackupAndMemberLog,
                    "the newest backup with the member's own log".to_owned(),
                );
            }
        }
        source.size = Some(file_size(&snapshot)?);
        if self.is_wanted(&source) && summary.damage.is_none() {
            self.keep_if_newest(&snapshot, &source, None)?;
        }
        Ok((source, summary))
    }

    /// Whether a backup that is ahead of the member has other keys at the member's revision. Unlike the times of the
    /// writes, this depends on no clock. It is unknown once a compaction has made the hashes incomparable.
    fn contradicts_member(&self, meta: &BackupMeta, backup: &Path) -> bool {
        let Some((member, None)) = &self.newest else {
            return false;
        };
        let revision = member.position.committed_revision;
        if member.origin != meta.storage_prefix() || revision >= meta.revision {
            return false;
        }

        let hash = |file: &Path| {
            self.recovery
                .tool
                .key_hash(file, Some(revision), self.deadline.remaining())
        };
        match (hash(&self.scratch.path().join(NEWEST)), hash(backup)) {
            (Ok(own), Ok(stored)) => own.compact_revision == stored.compact_revision && own.hash != stored.hash,
            _ => false,
        }
    }

    /// Keeps only one snapshot, because each has the size of the database.
    fn keep_if_newest(
        &mut self,
        snapshot: &Path,
        source: &Source,
        base: Option<(BackupMeta, u64)>,
    ) -> Result<(), BackupError> {
        if self
            .newest
            .as_ref()
            .is_none_or(|(newest, _)| source.is_ahead_of(newest))
        {
            let kept = self.scratch.path().join(NEWEST);
            std::fs::rename(snapshot, &kept).map_err(file_error("rename to", kept.display()))?;
            self.newest = Some((source.clone(), base));
        }
        Ok(())
    }
}

impl SourceReader for HostReader<'_> {
    fn read_member(&mut self, member: &Source, segments: &[Segment]) -> Result<Source, ReadError> {
        let attempt = ScratchDir::create(self.attempt_dir(), ByteSize::from_bytes(0)).map_err(archive_error)?;
        let log = attempt.path().join("log");
        self.recovery
            .fetch_log(member.origin, segments, &[], &log)
            .map_err(archive_error)?;
        let with = if member.kind == SourceKind::Member {
            ExportWith::Archive(&log)
        } else {
            ExportWith::NoLog(Some(&log))
        };
        let (source, _) = self.export(&attempt, with).map_err(archive_error)?;
        Ok(source)
    }

    fn read_backup(&mut self, plan: &RestorePlan<'_>) -> Result<Source, ReadError> {
        let meta = &plan.base.meta;
        let fetched = self
            .recovery
            .fetch_backup_into(self.attempt_dir(), plan.base, 2, self.deadline);
        let (attempt, backup, content) = fetched.map_err(|error| {
            let why = error.to_string();
            self.backup_error.get_or_insert(error.into());
            ReadError {
                part: FailedPart::Backup,
                why,
            }
        })?;
        if self.contradicts_member(meta, &backup) {
            self.other_history = Some(meta.clone());
        }

        let snapshot = attempt.path().join("snapshot.db");
        let (position, keys) = if plan.segments.is_empty() && plan.duplicates.is_empty() {
            link_or_copy(&backup, &snapshot).map_err(archive_error)?;
            (
                Position::committed(content.term, content.index, meta.revision),
                content.keys,
            )
        } else {
            let log = attempt.path().join("log");
            self.recovery
                .fetch_log(plan.id, &plan.segments, &plan.duplicates, &log)
                .map_err(archive_error)?;

            let bar = self.recovery.output.bar(PHASE);
            bar.message("applying the log");
            let sources = LogSources {
                backup,
                backup_time: meta.finished().0,
                log,
            };
            let replayed = self
                .recovery
                .tool
                .replay(&sources, None, &snapshot, self.deadline.remaining());
            bar.clear();
            let replayed = replayed.map_err(archive_error)?;
            (
                Position::committed(replayed.term, replayed.index, replayed.revision),
                replayed.keys,
            )
        };

        let source = Source {
            position,
            is_verified: true,
            size: Some(file_size(&snapshot).map_err(archive_error)?),
            ..search::listed_source(plan)
        };
        self.keep_if_newest(&snapshot, &source, Some((meta.clone(), keys)))
            .map_err(archive_error)?;
        Ok(source)
    }
}

/// An export makes a copy of the data in `backup_dir`, and a snapshot of that copy.
pub(crate) fn require_space_to_read(dirs: MemberDirs<'_>, backup_dir: &Path) -> Result<(), BackupError> {
    let length = |file: PathBuf| file.metadata().map_or(0, |file| file.len());
    let separate_log = dirs.wal.into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    let segments = separate_log
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"));

    let copy = tree_bytes(&dirs.data.join("member"))? + segments.map(length).sum::<u64>();
    check_free_space(backup_dir, ByteSize::from_bytes(copy + length(dirs.database())))
}

/// Gives a backup's snapshot a second name, which can be moved and removed. Nothing may write to it.
fn link_or_copy(from: &Path, to: &Path) -> Result<(), BackupError> {
    // Some file systems have no hard links.
    if std::fs::hard_link(from, to).is_err() {
        std::fs::copy(from, to).map_err(file_error("copy to", to.display()))?;
    }
    Ok(())
}

fn file_size(path: &Path) -> Result<u64, BackupError> {
    Ok(path.metadata().map_err(file_error("examine", path.display()))?.len())
}

fn has_damaged_member(survey: &Survey) -> bool {
    survey
        .unread
        .iter()
        .any(|unread| unread.kind == UnreadKind::DamagedMember)
}

fn archive_error(error: impl Into<DownloadError>) -> ReadError {
    let DownloadError { segment, cause } = error.into();
    ReadError {
        part: segment.map_or(FailedPart::Archive, FailedPart::Segment),
        why: cause.to_string(),
    }
}
