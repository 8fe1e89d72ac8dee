//! Decides which combinations of a member, a backup and the log archive are tried. Does no I/O.
//!
//! Only reading a source shows that it is intact. So the search reads the combination that reaches furthest, leaves out
//! the part that has failed, and repeats.

use super::{Extent, Position, Source, SourceKind, Survey, Unread, UnreadKind};
use crate::backup::LogIndex;
use crate::backup::stored::archive::Segment;
use crate::backup::stored::{BaseBackup, Incarnation, RestorePlan, Unrestorable};

pub(crate) const ARCHIVE: &str = "the log archive";

/// Builds snapshots.
pub(crate) trait SourceReader {
    /// Applies `segments` to the data of the host's member.
    fn read_member(&mut self, member: &Source, segments: &[Segment]) -> Result<Source, ReadError>;

    fn read_backup(&mut self, plan: &RestorePlan<'_>) -> Result<Source, ReadError>;
}

pub(crate) struct ReadError {
    pub(crate) part: FailedPart,
    pub(crate) why: String,
}

pub(crate) enum FailedPart {
    Backup,
    Segment(Box<Segment>),
    /// The segments were read, but cannot be applied.
    Archive,
}

/// Adds the best that `incarnation` gives to `survey`. `member` is the host's member, if it belongs to that incarnation.
pub(crate) fn search(
    mut incarnation: Incarnation,
    member: Option<&Source>,
    reader: &mut dyn SourceReader,
    survey: &mut Survey,
) {
    survey.unread.extend(unusable_backups(&incarnation));
    let (id, archive_end) = (incarnation.id, incarnation.archive_end().map(|end| end.0));
    let mut archive_problem = incarnation
        .plan_to_end()
        .err()
        .filter(|why| *why != Unrestorable::NoBackup)
        .map(|why| why.to_string());

    // 1. The member and the archive. This also crosses a gap that lies between the last backup and the member.
    let mut reached = member.map(|member| member.position);
    while let Some(member) = member
        && let segments @ [_, ..] = incarnation.segments_after(LogIndex(member.position.committed_index))
    {
        match reader.read_member(member, segments) {
            Ok(source) => {
                reached = Some(source.position);
                survey.sources.push(source);
                break;
            }
            Err(ReadError { part, why }) => {
                archive_problem = Some(why);
                let FailedPart::Segment(segment) = part else { break };
                incarnation.forget_segment(*segment);
            }
        }
    }

    // 2. A backup and the archive. Fetching them can take minutes, so it happens only if they may have more.
    while let Some(plan) = incarnation.furthest_plan() {
        let listed = listed_source(&plan);
        let has_nothing_more = |reached: Position| {
            listed.position.index <= reached.committed_index && listed.position.revision <= reached.committed_revision
        };
        if reached.is_some_and(has_nothing_more) {
            survey.sources.push(listed);
            break;
        }
        let ReadError { part, why } = match reader.read_backup(&plan) {
            Ok(source) => {
                survey.sources.push(source);
                break;
            }
            Err(error) => error,
        };

        // Each round removes something, so the loop ends.
        match part {
            FailedPart::Segment(segment) => {
                archive_problem = Some(why);
                incarnation.forget_segment(*segment);
            }
            FailedPart::Archive if !plan.segments.is_empty() => {
                archive_problem = Some(why);
                incarnation.chains.clear();
            }
            FailedPart::Archive | FailedPart::Backup => {
                let description = describe(plan.base);
                let extent = Extent::Revision(id, plan.base.meta.revision);
                incarnation.bases.retain(|base| describe(base) != description);
                survey.unread.push(Unread {
                    kind: UnreadKind::Stored,
                    description,
                    why,
                    extent,
                });
            }
        }
    }

    // 3. The end of the archive, if nothing leads to it.
    let is_reached = |end| {
        survey
            .sources
            .iter()
            .any(|source| source.origin == id && source.position.index >= end)
    };
    if let Some(end) = archive_end
        && !is_reached(end)
    {
        survey.unread.push(Unread {
            kind: UnreadKind::Stored,
            description: format!("the end of {ARCHIVE}"),
            why: archive_problem.unwrap_or_else(|| "no readable backup precedes it".to_owned()),
            extent: Extent::Index(id, end),
        });
    }
}

pub(crate) fn unusable_backups(incarnation: &Incarnation) -> impl Iterator<Item = Unread> {
    incarnation.unusable.iter().map(|backup| Unread {
        kind: UnreadKind::Stored,
        description: format!("the backup {}", backup.name),
        why: backup.why.clone(),
        extent: Extent::Revision(incarnation.id, backup.name.revision),
    })
}

/// What the listings say about the result of `plan`.
pub(crate) fn listed_source(plan: &RestorePlan<'_>) -> Source {
    let meta = &plan.base.meta;
    let (start, end) = (
        meta.log_index.unwrap_or_default().0,
        plan.segments.last().map_or(0, |segment| segment.last.0),
    );
    let (kind, description) = if end > start {
        (
            SourceKind::BackupAndArchive,
            format!("{} and {ARCHIVE}", describe(plan.base)),
        )
    } else {
        (SourceKind::Backup, describe(plan.base))
    };
    Source {
        kind,
        description,
        origin: plan.id,
        position: Position::committed(0, start.max(end), meta.revision),
        is_verified: false,
        ca_fingerprint: meta.ca_fingerprint.clone(),
        size: None,
        available: None,
    }
}

fn describe(base: &BaseBackup) -> String {
    let place = if base.remote.is_some() { "bucket's" } else { "local" };
    format!("the {place} backup {}", base.meta.name)
}
