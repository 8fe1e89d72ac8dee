//! The backups and the log of one incarnation: which seconds they restore, how, and what is no longer needed. Pure.

use std::collections::{BTreeSet, HashSet};
use std::ops::RangeInclusive;

use super::super::archive::{Segment, SegmentChain};
use super::super::{BackupMeta, RemoteBackupInfo};
use super::OVERLAP_MAX;

/// By how many seconds a member may have been behind when an earlier release saved its snapshot.
const LEGACY_LAG: u64 = 5;
/// Times that are more than this many seconds ahead of this host's clock are from a wrong clock.
const AHEAD_MAX: u64 = 5;

/// A verified backup.
#[derive(Clone, Debug)]
pub(crate) struct BaseBackup {
    pub(crate) meta: BackupMeta,
    /// `None` if it is on this host.
    pub(crate) remote: Option<RemoteBackupInfo>,
}

/// A cluster from one bootstrap, restore or forced new cluster to the next.
#[derive(Debug)]
pub(crate) struct Incarnation {
    /// Its storage key.
    pub(crate) id: String,
    /// The oldest first, after those from the future; of two copies, the local one last.
    pub(crate) bases: Vec<BaseBackup>,
    /// The newest last.
    pub(crate) chains: Vec<SegmentChain>,
    /// When the next one of its lineage began. Later times belong to that one.
    pub(crate) replaced_at: Option<u64>,
    /// The last second that is not in the future.
    horizon: u64,
}

/// A backup, and the segments to apply to it.
#[derive(Clone, Debug)]
pub(crate) struct RestorePlan<'a> {
    pub(crate) id: &'a str,
    pub(crate) base: &'a BaseBackup,
    /// Ordered by their entries.
    pub(crate) segments: Vec<Segment>,
    /// Other segments with some of the same entries. The replay refuses if they differ.
    pub(crate) duplicates: Vec<Segment>,
}

/// The second in which an incarnation began.
pub(super) fn start_of(incarnation: u64) -> u64 {
    incarnation >> 32
}

impl Incarnation {
    pub(super) fn new(
        id: &str,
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
            id: id.to_owned(),
            bases,
            chains,
            replaced_at: None,
            horizon,
        }
    }

    /// When it began; `u64::MAX` if nothing shows that.
    pub(crate) fn start(&self) -> u64 {
        let own = self.id.split_once('-');
        let own = own.and_then(|(_, number)| u64::from_str_radix(number, 16).ok());
        let backups = self.bases.iter().map(|base| base.meta.unix_seconds());
        backups.chain(own.map(start_of)).min().unwrap_or(u64::MAX)
    }

    pub(super) fn predecessors(&self) -> impl Iterator<Item = &String> {
        self.bases.iter().flat_map(|base| &base.meta.predecessors)
    }

    /// Whether nothing was stored for it after a time.
    pub(crate) fn has_ended_by(&self, second: u64) -> bool {
        let backups = self.bases.iter().map(|base| base.meta.unix_seconds());
        let mut times = backups.chain(self.chains.iter().map(|chain| chain.head().end()));
        times.all(|time| time <= second.saturating_add(OVERLAP_MAX) || time > self.horizon)
    }

    pub(super) fn newest_backup(&self) -> Option<&BaseBackup> {
        let until = self.replaced_at.unwrap_or(u64::MAX);
        let is_own =
            |base: &&BaseBackup| self.has_ended_by(until) || base.meta.unix_seconds() <= until;
        self.bases.iter().rfind(is_own)
    }

    /// The backups that a chain continues, each with the position of the first segment that it needs.
    pub(crate) fn bases_of(&self, chain: &SegmentChain) -> Vec<(&BaseBackup, usize)> {
        let position = |meta: &BackupMeta| chain.after_backup(meta.log_index?, meta.usable_from());
        let bases = self.bases.iter().filter(|base| !contradicts(base, chain));
        bases
            .filter_map(|base| Some((base, position(&base.meta)?)))
            .collect()
    }

    fn spans_of(&self, chain: &SegmentChain) -> Vec<RangeInclusive<u64>> {
        let bases = self.bases_of(chain).into_iter();
        let Some(first) = bases.map(|(base, _)| base.meta.usable_from()).min() else {
            return Vec::new();
        };
        let ends = [self.replaced_at, chain.diverged_at()]
            .into_iter()
            .flatten();
        let mut last = ends.fold(self.horizon, u64::min);
        if let Some(other) = self.bases.iter().find(|base| contradicts(base, chain)) {
            let ends = chain.segments().iter().map(Segment::end);
            let before = ends.filter(|end| *end < other.meta.unix_seconds()).max();
            last = last.min(before.unwrap_or(0));
        }
        let spans = chain.spans().into_iter();
        let spans = spans.map(|span| first.max(*span.start())..=last.min(*span.end()));
        spans.filter(|span| !span.is_empty()).collect()
    }

    /// The seconds that can be restored, ascending.
    pub(crate) fn spans(&self) -> Vec<RangeInclusive<u64>> {
        timespec::timeline::merge(self.chains.iter().flat_map(|chain| self.spans_of(chain)))
    }

    pub(crate) fn restore_plan(&self, second: u64) -> Option<RestorePlan<'_>> {
        let covers =
            |chain: &&SegmentChain| self.spans_of(chain).iter().any(|it| it.contains(&second));
        let chain = self.chains.iter().rfind(covers)?;
        let last = chain.locate(second)?;
        let mut bases = self.bases_of(chain).into_iter();
        let (base, first) =
            bases.rfind(|(base, at)| base.meta.usable_from() <= second && *at <= last)?;
        Some(self.plan_from(base, chain, first..=last))
    }

    /// `None` without a backup; an error if the newest archived changes cannot be reached.
    pub(super) fn plan_to_end(&self) -> Option<Result<RestorePlan<'_>, &'static str>> {
        let backup = self.newest_backup()?;
        if self.replaced_at.is_some_and(|at| !self.has_ended_by(at)) {
            return Some(Err(
                "the cluster that this one was copied from has run on since",
            ));
        }
        let backup_alone = RestorePlan {
            id: &self.id,
            base: backup,
            segments: Vec::new(),
            duplicates: Vec::new(),
        };
        let Some(chain) = self.chains.last() else {
            return Some(Ok(backup_alone));
        };
        let (head, base) = (chain.head(), self.bases_of(chain).pop());
        let has_backup = base.is_some_and(|(base, _)| base.meta.name == backup.meta.name);
        let is_older =
            head.end() < backup.meta.unix_seconds() && backup.meta.usable_from() <= self.horizon;
        Some(match base {
            _ if is_older && !has_backup => Ok(backup_alone),
            _ if chain.diverged_at().is_some() => {
                Err("two copies of a data directory have written to the archive")
            }
            Some((base, first)) => {
                Ok(self.plan_from(base, chain, first..=chain.segments().len() - 1))
            }
            None => Err("segments are missing between the last backup and the end of the archive"),
        })
    }

    /// Whether the log archive has anything from this second or a later one.
    pub(crate) fn has_log_from(&self, second: u64) -> bool {
        let is_later = |chain: &SegmentChain| (second..=self.horizon).contains(&chain.head().end());
        self.chains.iter().any(is_later)
    }

    /// The plan that covers as many changes between two times as a single chain has, using the newest such chain.
    pub(crate) fn plan_between(&self, since: u64, until: u64) -> Option<RestorePlan<'_>> {
        self.chains.iter().rev().find_map(|chain| {
            let bases = self.bases_of(chain);
            let oldest = bases
                .iter()
                .find(|(base, _)| base.meta.usable_from() <= until.min(self.horizon))?;
            let before = bases
                .iter()
                .rfind(|(base, _)| base.meta.usable_from() <= since);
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
        // After a rollback, chains have the same indexes at different times. Only copies have them at the same time.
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
            id: &self.id,
            base,
            segments: segments.to_vec(),
            duplicates: others
                .chain(chain.branches())
                .filter(overlaps)
                .copied()
                .collect(),
        }
    }

    /// The backup with which a chain restores everything from the second `since` on, as far as it can.
    fn first_needed(&self, chain: &SegmentChain, since: u64) -> Option<(&BaseBackup, usize)> {
        let bases = self.bases_of(chain);
        let before = bases
            .iter()
            .rfind(|(base, _)| base.meta.usable_from() <= since);
        let needed = before
            .or(bases.iter().min_by_key(|(base, _)| base.meta.usable_from()))
            .copied();
        needed.filter(|_| chain.head().end() >= since)
    }

    /// The names of the backups that retention must keep, so that the seconds from `since` on stay restorable.
    pub(crate) fn needed_backups(&self, since: u64) -> BTreeSet<String> {
        let bases = self
            .chains
            .iter()
            .filter_map(|it| self.first_needed(it, since));
        bases.map(|(base, _)| base.meta.name.clone()).collect()
    }

    /// The segments in `all` that are not needed to restore any second from `since` on, oldest first.
    pub(crate) fn obsolete_segments(&self, all: &[Segment], since: u64) -> Vec<Segment> {
        let mut needed = HashSet::new();
        for chain in &self.chains {
            let Some((base, first)) = self.first_needed(chain, since) else {
                continue;
            };
            // In an idle cluster, many segments without entries follow that of the backup.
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

/// Whether a chain has entries after a backup that were made before it. Format version 2 filed two restores of one backup
/// under one name, and continued the log of the first with that of the second.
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
