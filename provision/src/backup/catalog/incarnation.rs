//! The backups and the log archive of one incarnation: which points in time they can restore, the plan for each
//! restore, and which files are no longer needed. Does no I/O.

use std::collections::{BTreeSet, HashSet};
use std::ops::RangeInclusive;

use super::super::archive::{Segment, SegmentChain};
use super::super::{BackupMeta, RemoteBackupInfo};
use super::OVERLAP_MAX;
use crate::backup::BackupName;
use crate::config::{Archive, StoragePrefix};

/// How many seconds a member may have lagged behind the cluster when an earlier release saved its snapshot.
const LEGACY_LAG: u64 = 5;
/// A timestamp more than this many seconds ahead of this host's clock is assumed to come from a wrong clock.
const AHEAD_MAX: u64 = 5;
/// How many seconds a running archiver may let pass between two segments, in addition to its interval.
const SEGMENT_DELAY_MAX: u64 = 90;

/// A verified backup.
#[derive(Clone, Debug)]
pub(crate) struct BaseBackup {
    pub(crate) meta: BackupMeta,
    /// The backup's location in the bucket; `None` for a local backup.
    pub(crate) remote: Option<RemoteBackupInfo>,
}

/// A backup that was completed, but is damaged or cannot be read.
#[derive(Clone, Debug)]
pub(crate) struct UnusableBackup {
    pub(crate) name: BackupName,
    pub(crate) why: String,
}

/// One lifetime of a cluster. It starts with a bootstrap, a restore or a forced new cluster, and ends with the next
/// such event.
#[derive(Clone, Debug)]
pub(crate) struct Incarnation {
    /// The incarnation's storage prefix.
    pub(crate) id: StoragePrefix,
    /// The verified backups, oldest first. Future-dated backups sort before all others. If a backup has a remote and a
    /// local copy, the local copy comes last.
    pub(crate) bases: Vec<BaseBackup>,
    pub(crate) unusable: Vec<UnusableBackup>,
    /// The segment chains of the log archive, newest last.
    pub(crate) chains: Vec<SegmentChain>,
    /// The Unix time at which the next incarnation in the lineage started. Later times are restored from that
    /// successor.
    pub(crate) replaced_at: Option<u64>,
    /// The latest plausible Unix time: now plus [`AHEAD_MAX`]. Later timestamps count as future-dated.
    horizon: u64,
}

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

/// The Unix time at which an incarnation started, which is stored in the upper 32 bits of its ID.
pub(crate) fn start_of(incarnation: u64) -> u64 {
    incarnation >> 32
}

impl Incarnation {
    pub(crate) fn new(
        id: StoragePrefix,
        mut bases: Vec<BaseBackup>,
        chains: Vec<SegmentChain>,
        now: u64,
    ) -> Incarnation {
        let horizon = now + AHEAD_MAX;
        bases.sort_by_key(|base| {
            let time = base.meta.usable_from();
            (time <= horizon, time, base.remote.is_none())
        });
        Incarnation {
            id,
            bases,
            unusable: Vec::new(),
            chains,
            replaced_at: None,
            horizon,
        }
    }

    /// The Unix time at which the incarnation started; `u64::MAX` if neither its ID nor a backup provides a time.
    pub(crate) fn start(&self) -> u64 {
        self.bases
            .iter()
            .map(|base| base.meta.unix_seconds())
            .chain(self.id.incarnation.map(start_of))
            .min()
            .unwrap_or(u64::MAX)
    }

    pub(super) fn predecessors(&self) -> impl Iterator<Item = StoragePrefix> {
        self.bases.iter().flat_map(|base| &base.meta.predecessors).copied()
    }

    /// The last Unix time at which the cluster is known to have run. A member without a quorum proves nothing, nor does
    /// a future-dated file.
    pub(super) fn last_seen(&self) -> u64 {
        self.bases
            .iter()
            .filter(|base| !base.meta.lacks_quorum())
            .map(|base| base.meta.unix_seconds())
            .chain(self.chains.iter().map(|chain| chain.head().end()))
            .filter(|time| *time <= self.horizon)
            .max()
            .unwrap_or(0)
    }

    /// Whether the cluster was not seen more than [`OVERLAP_MAX`] after the Unix time `second`.
    pub(super) fn has_ended_by(&self, second: u64) -> bool {
        self.last_seen() <= second.saturating_add(OVERLAP_MAX)
    }

    /// The Unix time from which on the archive must stay restorable. Only time that the archive covers counts towards
    /// `keep`, so neither a clock that jumps ahead nor a long outage expires anything.
    pub(crate) fn retained_since(&self, settings: &Archive, now: u64) -> u64 {
        let keep = settings.keep.as_duration().as_secs();
        let step_max = settings.interval.as_duration().as_secs() + SEGMENT_DELAY_MAX;
        let (mut since, mut covered, mut later) = (now.saturating_sub(keep), 0, now);
        for end in self
            .chains
            .iter()
            .flat_map(SegmentChain::segments)
            .rev()
            .map(Segment::end)
        {
            covered += later.saturating_sub(end).min(step_max);
            if covered >= keep {
                return since.min(end + (covered - keep));
            }
            (since, later) = (since.min(end), end);
        }
        since
    }

    /// The backup that is furthest ahead in the log, whatever its time.
    pub(super) fn newest_backup(&self) -> Option<&BaseBackup> {
        let until = self.replaced_at.unwrap_or(u64::MAX);
        let is_own = |base: &&BaseBackup| self.has_ended_by(until) || base.meta.unix_seconds() <= until;
        self.bases
            .iter()
            .filter(is_own)
            .filter(|base| !self.is_given_up(&base.meta))
            .max_by_key(|base| (base.meta.revision, base.meta.log_index))
    }

    /// Whether the operator has decided against this backup after a rollback. Only its name then restores it.
    pub(super) fn is_given_up(&self, meta: &BackupMeta) -> bool {
        self.bases.iter().any(|base| base.meta.overrules(meta))
    }

    /// The backups onto which `chain` can be replayed, each with the position in the chain of the first segment to
    /// replay.
    pub(crate) fn bases_of(&self, chain: &SegmentChain) -> Vec<(&BaseBackup, usize)> {
        let position = |meta: &BackupMeta| chain.after_backup(meta.log_index?, meta.usable_from());
        self.bases
            .iter()
            .filter(|base| !contradicts(base, chain))
            .filter_map(|base| Some((base, position(&base.meta)?)))
            .collect()
    }

    fn spans_of(&self, chain: &SegmentChain) -> Vec<RangeInclusive<u64>> {
        let bases = self.bases_of(chain).into_iter();
        let Some(first) = bases.map(|(base, _)| base.meta.usable_from()).min() else {
            return Vec::new();
        };
        let ends = [self.replaced_at, chain.diverged_at()].into_iter().flatten();
        let mut last = ends.fold(self.horizon, u64::min);
        if let Some(other) = self.bases.iter().find(|base| contradicts(base, chain)) {
            let before = chain
                .segments()
                .iter()
                .map(Segment::end)
                .filter(|end| *end < other.meta.unix_seconds())
                .max();
            last = last.min(before.unwrap_or(0));
        }
        chain
            .spans()
            .into_iter()
            .map(|span| first.max(*span.start())..=last.min(*span.end()))
            .filter(|span| !span.is_empty())
            .collect()
    }

    /// The restorable ranges of Unix time, in ascending order.
    pub(crate) fn spans(&self) -> Vec<RangeInclusive<u64>> {
        timespec::timeline::merge(self.chains.iter().flat_map(|chain| self.spans_of(chain)))
    }

    pub(crate) fn restore_plan(&self, second: u64) -> Option<RestorePlan<'_>> {
        let covers = |chain: &&SegmentChain| self.spans_of(chain).iter().any(|it| it.contains(&second));
        let chain = self.chains.iter().rfind(covers)?;
        let last = chain.locate(second)?;
        let mut bases = self.bases_of(chain).into_iter();
        let (base, first) = bases.rfind(|(base, at)| base.meta.usable_from() <= second && *at <= last)?;
        Some(self.plan_from(base, chain, first..=last))
    }

    /// The plan that restores the newest data. Returns `None` if there is no backup, and an error if the newest
    /// archived changes cannot be restored safely.
    pub(crate) fn plan_to_end(&self) -> Option<Result<RestorePlan<'_>, &'static str>> {
        let backup = self.newest_backup()?;
        if self.replaced_at.is_some_and(|at| !self.has_ended_by(at)) {
            return Some(Err(
                "the source cluster kept running after it was copied to this cluster",
            ));
        }
        let backup_alone = RestorePlan {
            id: self.id,
            base: backup,
            segments: Vec::new(),
            duplicates: Vec::new(),
        };
        let Some(chain) = self.chains.last() else {
            return Some(Ok(backup_alone));
        };
        let (head, base) = (chain.head(), self.bases_of(chain).pop());
        let has_backup = base.is_some_and(|(base, _)| base.meta.name == backup.meta.name);
        let is_older = if backup.meta.lacks_quorum() || backup.meta.usable_from() > self.horizon {
            // The backup's time says nothing about its data.
            backup.meta.log_index > Some(head.last)
        } else {
            // Within one second, the log decides.
            (head.end(), Some(head.last)) < (backup.meta.unix_seconds(), backup.meta.log_index)
        };
        Some(match base {
            _ if is_older && !has_backup => Ok(backup_alone),
            _ if chain.diverged_at().is_some() => Err("two copies of a data directory have written to the archive"),
            Some((base, first)) => Ok(self.plan_from(base, chain, first..=chain.segments().len() - 1)),
            None => Err("segments are missing between the last backup and the end of the archive"),
        })
    }

    /// Like [`Incarnation::plan_to_end`], but leaves out the end of an archive that cannot be applied.
    pub(crate) fn furthest_plan(&self) -> Option<RestorePlan<'_>> {
        if let Ok(plan) = self.plan_to_end()? {
            return Some(plan);
        }

        let backup = self.newest_backup()?;
        let has_run_on = self.replaced_at.is_some_and(|at| !self.has_ended_by(at));
        let through = |chain: &SegmentChain| {
            let (base, first) = self.bases_of(chain).pop()?;
            let is_ahead = Some(chain.head().last) > backup.meta.log_index;
            (is_ahead && !has_run_on).then(|| self.plan_from(base, chain, first..=chain.segments().len() - 1))
        };
        self.valid_chains().find_map(through).or(Some(RestorePlan {
            id: self.id,
            base: backup,
            segments: Vec::new(),
            duplicates: Vec::new(),
        }))
    }

    /// The segments that continue a log whose committed entries end at `index`.
    pub(crate) fn segments_after(&self, index: u64) -> &[Segment] {
        let continues = |chain: &&SegmentChain| chain.segments()[0].first <= index + 1 && chain.head().last > index;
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

    /// The index of the entry that was archived last.
    pub(crate) fn archive_end(&self) -> Option<u64> {
        Some(self.chains.last()?.head().last)
    }

    /// Continues as if the archive lacked `unreadable`.
    pub(crate) fn forget_segment(&mut self, unreadable: Segment) {
        let all = self
            .chains
            .iter()
            .flat_map(|chain| chain.segments().iter().chain(chain.branches()));
        let rest: Vec<Segment> = all.copied().filter(|segment| *segment != unreadable).collect();
        self.chains = SegmentChain::all(&rest);
    }

    /// Whether the log archive extends to the Unix time `second` or beyond. Future-dated chains are ignored.
    pub(crate) fn has_log_from(&self, second: u64) -> bool {
        let is_later = |chain: &SegmentChain| (second..=self.horizon).contains(&chain.head().end());
        self.chains.iter().any(is_later)
    }

    /// A plan that replays the changes between the Unix times `since` and `until`, as far as a single chain covers
    /// them. Uses the newest chain that has a suitable base backup.
    pub(crate) fn plan_between(&self, since: u64, until: u64) -> Option<RestorePlan<'_>> {
        self.chains.iter().rev().find_map(|chain| {
            let bases = self.bases_of(chain);
            let oldest = bases
                .iter()
                .find(|(base, _)| base.meta.usable_from() <= until.min(self.horizon))?;
            let before = bases.iter().rfind(|(base, _)| base.meta.usable_from() <= since);
            let (base, first) = *before.unwrap_or(oldest);
            let last = chain.locate(until).unwrap_or(chain.segments().len() - 1);
            (first <= last).then(|| self.plan_from(base, chain, first..=last))
        })
    }

    fn plan_from<'a>(
        &'a self,
        base: &'a BaseBackup,
        chain: &SegmentChain,
        positions: RangeInclusive<usize>,
    ) -> RestorePlan<'a> {
        let segments = &chain.segments()[positions];
        let last = segments[segments.len() - 1];
        // After a rollback, two chains contain the same log indexes but cover different times. Chains overlap in time
        // only if copies of a data directory ran concurrently.
        let is_concurrent = |other: &&SegmentChain| {
            !std::ptr::eq(*other, chain)
                && other.segments()[0].end() < last.end()
                && other.head().end() > base.meta.usable_from().max(chain.segments()[0].end())
        };
        let others = self
            .chains
            .iter()
            .filter(is_concurrent)
            .flat_map(SegmentChain::segments);
        let index = base.meta.log_index.unwrap_or(0);
        let overlaps = |it: &&Segment| it.last > index && it.first <= it.last.min(last.last);
        RestorePlan {
            id: self.id,
            base,
            segments: segments.to_vec(),
            duplicates: others.chain(chain.branches()).filter(overlaps).copied().collect(),
        }
    }

    /// The base backup that `chain` needs to restore all times from `since` on, with the position of the first segment
    /// to replay. If no backup is old enough, returns the oldest backup. Returns `None` if the chain ends before
    /// `since` or has no base backup.
    fn first_needed(&self, chain: &SegmentChain, since: u64) -> Option<(&BaseBackup, usize)> {
        let bases = self.bases_of(chain);
        let before = bases.iter().rfind(|(base, _)| base.meta.usable_from() <= since);
        before
            .or(bases.iter().min_by_key(|(base, _)| base.meta.usable_from()))
            .copied()
            .filter(|_| chain.head().end() >= since)
    }

    /// The names of the backups that retention must keep, so that every point in time from `since` on stays restorable.
    pub(crate) fn needed_backups(&self, since: u64) -> BTreeSet<String> {
        self.chains
            .iter()
            .filter_map(|it| self.first_needed(it, since))
            .map(|(base, _)| base.meta.name.clone())
            .collect()
    }

    /// The segments in `all` that are not needed to restore any point in time from `since` on, oldest first.
    pub(crate) fn obsolete_segments(&self, all: &[Segment], since: u64) -> Vec<Segment> {
        let mut needed = HashSet::new();
        for chain in &self.chains {
            let Some((base, first)) = self.first_needed(chain, since) else {
                continue;
            };
            // In an idle cluster, many empty segments follow the backup's last entry. Skip the leading segments that
            // end before `since`.
            let mut segments = &chain.segments()[first..];
            while let [first, next, ..] = segments
                && first.end() < since
                && next.last < next.first
                && Some(next.last) == base.meta.log_index
            {
                segments = &segments[1..];
            }
            needed.extend(segments.iter().map(Segment::to_string));
        }
        let is_obsolete = |it: &&Segment| it.end() < since && !needed.contains(&it.to_string());
        all.iter().filter(is_obsolete).copied().collect()
    }
}

/// Whether the chain's first entries after the backup's log index are dated before the backup was made, so that they
/// belong to a different history. This occurs in format version 2, which stored two restores of one backup under the
/// same name and appended the second restore's log to the first restore's.
fn contradicts(base: &BaseBackup, chain: &SegmentChain) -> bool {
    let Some(index) = base.meta.log_index.filter(|_| chain.is_legacy()) else {
        return false;
    };
    let next = chain
        .segments()
        .iter()
        .find(|it| it.last > index && it.first <= index + 1);
    next.is_some_and(|next| next.to + LEGACY_LAG < base.meta.unix_seconds())
}
