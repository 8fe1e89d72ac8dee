//! Which times an incarnation can restore, and with which backup and segments. Does no I/O.

use super::archive::{Segment, SegmentChain, format_v2};
use super::incarnation::{BaseBackup, Incarnation, ReplayStart};
use super::{BackupMeta, LogIndex, TimeRange, UnixTime, numbers};
use crate::config::StoragePrefix;

/// A backup, and the segments to apply to it.
#[derive(Clone, Debug)]
pub(crate) struct RestorePlan<'a> {
    pub(crate) id: StoragePrefix,
    pub(crate) base: &'a BaseBackup,
    /// The segments to replay, in log index order.
    pub(crate) segments: Vec<Segment>,
    /// Segments of other chains or branches that cover some of the same log indexes. The replay fails if their entries
    /// differ from the entries in `segments`.
    pub(crate) duplicates: Vec<Segment>,
}

/// Why the newest archived changes cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unrestorable {
    #[error("this cluster has no backup")]
    NoBackup,
    #[error("the source cluster kept running after it was copied to this cluster")]
    SourceKeptRunning,
    #[error("two copies of a data directory have written to the archive")]
    Diverged,
    #[error("segments are missing between the last backup and the end of the archive")]
    Gap,
}

impl Incarnation {
    /// The restorable times, in ascending order.
    pub(crate) fn spans(&self) -> Vec<TimeRange> {
        numbers::merge(self.chains.iter().flat_map(|chain| self.spans_of(chain)))
    }

    fn spans_of(&self, chain: &SegmentChain) -> Vec<TimeRange> {
        let Some(first) = self.starts_of(chain).iter().map(ReplayStart::time).min() else {
            return Vec::new();
        };

        // From each of these times on, the chain may have the writes of another cluster.
        let ends = [
            self.replaced_at,
            chain.diverged_at(),
            format_v2::end_of_first_history(self.metas(), chain),
        ];
        let last = ends.into_iter().flatten().fold(self.horizon, UnixTime::min);

        let clamp = |span: TimeRange| first.max(*span.start())..=last.min(*span.end());
        chain
            .spans()
            .into_iter()
            .map(clamp)
            .filter(|span| !span.is_empty())
            .collect()
    }

    /// The plan that restores the state at the start of `time`, from the last backup before it.
    pub(crate) fn restore_plan(&self, time: UnixTime) -> Option<RestorePlan<'_>> {
        let covers = |chain: &&SegmentChain| self.spans_of(chain).iter().any(|span| span.contains(&time));
        let chain = self.chains.iter().rfind(covers)?;
        let last = chain.locate(time)?;
        let start = self
            .starts_of(chain)
            .into_iter()
            .rfind(|start| start.time() <= time && start.position <= last)?;
        Some(self.replay(start, chain, last))
    }

    /// The plan that restores the newest data.
    pub(crate) fn plan_to_end(&self) -> Result<RestorePlan<'_>, Unrestorable> {
        let backup = self.newest_backup().ok_or(Unrestorable::NoBackup)?;
        if self.has_outlived_successor() {
            return Err(Unrestorable::SourceKeptRunning);
        }
        let Some(chain) = self.chains.last() else {
            return Ok(self.backup_alone(backup));
        };

        // The archive may have been turned off before the last backup.
        let start = self.starts_of(chain).pop();
        let continues_backup = start.is_some_and(|start| start.base.meta.name == backup.meta.name);
        if !continues_backup && self.is_later(&backup.meta, chain.head()) {
            return Ok(self.backup_alone(backup));
        }

        if chain.diverged_at().is_some() {
            return Err(Unrestorable::Diverged);
        }
        Ok(self.replay(start.ok_or(Unrestorable::Gap)?, chain, chain.last_position()))
    }

    fn is_later(&self, backup: &BackupMeta, segment: Segment) -> bool {
        let has_misleading_time = backup.lacks_quorum() || backup.usable_from() > self.horizon;
        if has_misleading_time {
            return backup.log_index > Some(segment.last);
        }

        // Within one second, the log decides.
        (backup.started(), backup.log_index) > (segment.end(), Some(segment.last))
    }

    /// Like [`Incarnation::plan_to_end`], but leaves out the end of an archive that cannot be applied.
    pub(crate) fn furthest_plan(&self) -> Option<RestorePlan<'_>> {
        let backup = self.newest_backup()?;
        let plan = match self.plan_to_end() {
            Ok(plan) => Some(plan),
            Err(Unrestorable::NoBackup | Unrestorable::SourceKeptRunning) => None,
            Err(Unrestorable::Diverged | Unrestorable::Gap) => self
                .valid_chains()
                .filter(|chain| Some(chain.head().last) > backup.meta.log_index)
                .find_map(|chain| Some(self.replay(self.starts_of(chain).pop()?, chain, chain.last_position()))),
        };
        Some(plan.unwrap_or_else(|| self.backup_alone(backup)))
    }

    /// The segments that continue a log whose committed entries end at `index`.
    pub(crate) fn segments_after(&self, index: LogIndex) -> &[Segment] {
        let continues = |chain: &&SegmentChain| chain.segments()[0].follows(index) && chain.head().last > index;
        let Some(segments) = self.valid_chains().find(continues).map(SegmentChain::segments) else {
            return &[];
        };

        // The segment with the entry at `index` lets the replay verify that both are the same log.
        &segments[segments.partition_point(|segment| segment.last < index)..]
    }

    /// The chains with one history, the newest first. One that reaches beyond the newest precedes a rollback of the data.
    fn valid_chains(&self) -> impl Iterator<Item = &SegmentChain> {
        let end = self.archive_end();
        let is_valid = move |chain: &&SegmentChain| chain.diverged_at().is_none() && Some(chain.head().last) <= end;
        self.chains.iter().rev().filter(is_valid)
    }

    /// A plan that replays the changes between `since` and `until`, as far as a single chain covers them. Uses the newest
    /// chain that has a suitable base backup.
    pub(crate) fn plan_between(&self, since: UnixTime, until: UnixTime) -> Option<RestorePlan<'_>> {
        self.chains.iter().rev().find_map(|chain| {
            let starts = self.starts_of(chain);
            let oldest = starts.iter().find(|start| start.time() <= until.min(self.horizon))?;
            let start = starts.iter().rfind(|start| start.time() <= since).unwrap_or(oldest);
            let last = chain.locate(until).unwrap_or(chain.last_position());
            (start.position <= last).then(|| self.replay(*start, chain, last))
        })
    }

    fn backup_alone<'a>(&self, base: &'a BaseBackup) -> RestorePlan<'a> {
        RestorePlan {
            id: self.id,
            base,
            segments: Vec::new(),
            duplicates: Vec::new(),
        }
    }

    fn replay<'a>(&'a self, start: ReplayStart<'a>, chain: &SegmentChain, last_position: usize) -> RestorePlan<'a> {
        let segments = &chain.segments()[start.position..=last_position];
        let index = start
            .base
            .meta
            .log_index
            .expect("a chain continues only a backup with an index");
        assert!(
            segments[0].follows(index),
            "entries are missing between a backup and its segments"
        );

        // After a rollback, two chains contain the same log indexes but cover different times. Chains overlap in time
        // only if copies of a data directory ran concurrently.
        let (from, last) = (
            start.time().max(chain.segments()[0].end()),
            chain.segments()[last_position],
        );
        let is_concurrent = |other: &&SegmentChain| {
            !std::ptr::eq(*other, chain) && other.segments()[0].end() < last.end() && other.head().end() > from
        };
        let concurrent = self
            .chains
            .iter()
            .filter(is_concurrent)
            .flat_map(SegmentChain::segments);
        let overlaps = |other: &&Segment| other.has_entries() && other.last > index && other.first <= last.last;

        RestorePlan {
            segments: segments.to_vec(),
            duplicates: concurrent.chain(chain.branches()).filter(overlaps).copied().collect(),
            ..self.backup_alone(start.base)
        }
    }
}
