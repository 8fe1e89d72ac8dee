//! The backups and the log of one incarnation: which seconds they restore, how, and what is no longer needed. Pure.

use std::collections::{BTreeSet, HashSet};
use std::ops::RangeInclusive;

use super::super::archive::{Chain, Segment};
use super::super::{Meta, RemoteInfo};
use super::OVERLAP_MAX;

/// By how many seconds a member may have been behind when an earlier release saved its snapshot.
const LEGACY_LAG: u64 = 5;

/// A verified backup.
#[derive(Clone, Debug)]
pub(crate) struct Base {
    pub(crate) meta: Meta,
    /// `None` if it is on this host.
    pub(crate) remote: Option<RemoteInfo>,
}

/// One life of a cluster.
#[derive(Debug)]
pub(crate) struct Incarnation {
    /// What it is filed under.
    pub(crate) id: String,
    /// The oldest first; of two copies, the local one last.
    pub(crate) bases: Vec<Base>,
    /// The newest last.
    pub(crate) chains: Vec<Chain>,
    /// When the next one of its lineage began. Later times belong to that one.
    pub(crate) replaced_at: Option<u64>,
}

/// A backup, and the segments to apply to it.
#[derive(Clone, Debug)]
pub(crate) struct Route<'a> {
    pub(crate) id: &'a str,
    pub(crate) base: &'a Base,
    /// Ordered by their entries.
    pub(crate) segments: Vec<Segment>,
}

/// The second in which an incarnation began.
pub(super) fn start_of(incarnation: u64) -> u64 {
    incarnation >> 32
}

impl Incarnation {
    pub(super) fn new(id: &str, mut bases: Vec<Base>, chains: Vec<Chain>) -> Incarnation {
        bases.sort_by_key(|base| (base.meta.usable_from(), base.remote.is_none()));
        Incarnation {
            id: id.to_owned(),
            bases,
            chains,
            replaced_at: None,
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
        times.all(|time| time <= second.saturating_add(OVERLAP_MAX))
    }

    pub(super) fn newest_backup(&self) -> Option<&Base> {
        let until = self.replaced_at.unwrap_or(u64::MAX);
        let is_own = |base: &&Base| self.has_ended_by(until) || base.meta.unix_seconds() <= until;
        self.bases.iter().rfind(is_own)
    }

    /// The backups that a chain continues, each with the position of the first segment that it needs.
    pub(crate) fn bases_of(&self, chain: &Chain) -> Vec<(&Base, usize)> {
        let position = |meta: &Meta| chain.after_backup(meta.log_index?, meta.usable_from());
        let bases = self.bases.iter().filter(|base| !contradicts(base, chain));
        bases
            .filter_map(|base| Some((base, position(&base.meta)?)))
            .collect()
    }

    fn spans_of(&self, chain: &Chain) -> Vec<RangeInclusive<u64>> {
        let Some(first) = self
            .bases_of(chain)
            .first()
            .map(|it| it.0.meta.usable_from())
        else {
            return Vec::new();
        };
        let mut last = self.replaced_at.unwrap_or(u64::MAX);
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
        moment::timeline::merge(self.chains.iter().flat_map(|chain| self.spans_of(chain)))
    }

    pub(crate) fn route(&self, second: u64) -> Option<Route<'_>> {
        let covers = |chain: &&Chain| self.spans_of(chain).iter().any(|it| it.contains(&second));
        let mut chains = self.chains.iter().rev().filter(covers);
        let chain = chains.next()?;
        let last = chain.locate(second)?;
        let mut bases = self.bases_of(chain).into_iter();
        let (base, first) =
            bases.rfind(|(base, at)| base.meta.usable_from() <= second && *at <= last)?;
        let mut route = self.route_through(base, &chain.segments()[first..=last]);
        // Two running copies of one data directory write two chains. Given both, the replay notices that they differ.
        let indexes = base.meta.log_index.unwrap_or(0)..=chain.segments()[last].last;
        let overlaps = |it: &&Segment| it.last > *indexes.start() && it.first <= *indexes.end();
        route
            .segments
            .extend(chains.flat_map(Chain::segments).filter(overlaps));
        route.segments.sort();
        Some(route)
    }

    pub(super) fn route_to_end(&self) -> Option<Route<'_>> {
        let newest = self.newest_backup()?;
        let to_end = self.chains.iter().rev().find_map(|chain| {
            let (base, first) = self.bases_of(chain).pop()?;
            let is_newest = chain.head().end() >= newest.meta.unix_seconds();
            is_newest.then(|| self.route_through(base, &chain.segments()[first..]))
        });
        let has_ended = self.replaced_at.is_none_or(|at| self.has_ended_by(at));
        has_ended.then(|| to_end.unwrap_or_else(|| self.route_through(newest, &[])))
    }

    /// The route through as many changes between two times as one chain has; the newest such chain.
    pub(crate) fn route_between(&self, since: u64, until: u64) -> Option<Route<'_>> {
        self.chains.iter().rev().find_map(|chain| {
            let bases = self.bases_of(chain);
            let oldest = bases
                .first()
                .filter(|(base, _)| base.meta.usable_from() <= until)?;
            let before = bases
                .iter()
                .rfind(|(base, _)| base.meta.usable_from() <= since);
            let (base, first) = *before.unwrap_or(oldest);
            let last = chain.locate(until).unwrap_or(chain.segments().len() - 1);
            Some(self.route_through(base, chain.segments().get(first..=last)?))
        })
    }

    fn route_through<'a>(&'a self, base: &'a Base, segments: &[Segment]) -> Route<'a> {
        Route {
            id: &self.id,
            base,
            segments: segments.to_vec(),
        }
    }

    /// The backup with which a chain restores everything from the second `since` on, as far as it can.
    fn first_needed(&self, chain: &Chain, since: u64) -> Option<(&Base, usize)> {
        let bases = self.bases_of(chain);
        let before = bases
            .iter()
            .rfind(|(base, _)| base.meta.usable_from() <= since);
        let needed = before.or(bases.first()).copied();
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

    /// Those of `all` its segments that no second from `since` on needs, oldest first.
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
fn contradicts(base: &Base, chain: &Chain) -> bool {
    let Some(index) = base.meta.log_index.filter(|_| chain.is_legacy()) else {
        return false;
    };
    let next = chain
        .segments()
        .iter()
        .find(|it| it.last > index && it.first <= index + 1);
    next.is_some_and(|next| next.to + LEGACY_LAG < base.meta.unix_seconds())
}
