//! Divides the log archive into parts.
//!
//! A time can be restored from a backup before it, and from all segments since that backup. So the archive can only be
//! shortened up to a backup. Each *cut* is a time from which on everything stays restorable:
//!
//! ```text
//! backups         A         B             C             D
//! segments   -----|---------|-------------|-------------|---------->
//! cuts                           0 (keep) 1             2
//! goes at    [    cut 0    ][    cut 1   ][    cut 2   ][ the newest part
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::input::{ListedArchive, Listing, Policy, Quality};
use super::outcome::{Item, KeepReason, Part, Subject, Verdict};
use crate::backup::stored::archive::{IDLE_INTERVAL, Segment, SegmentChain};
use crate::backup::stored::{BackupName, Incarnation, ReplayStart, UnixTime};

/// How long a running archiver may pause between two segments, in addition to its interval.
const SEGMENT_DELAY_MAX: Duration = Duration::from_secs(90);

/// What happens to a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fate {
    /// No longer needed from the cut with this number on.
    Cut(usize),
    /// The newest backup needs it.
    Newest,
    Protected(KeepReason),
}

/// The first cut: the time from which on the settings keep the archive.
///
/// Only time that the archive covers counts towards `keep`, so neither a clock that jumps ahead nor an outage expires
/// anything.
pub(super) fn retained_since(listing: &Listing, policy: &Policy<'_>) -> UnixTime {
    let settings = &policy.settings.archive;
    let keep = settings.keep.as_duration();
    if !policy.is_archived {
        return UnixTime(policy.clock.earliest()) - keep;
    }

    // Walk back from the newest segment, until the covered time is enough.
    let (now, pause_max) = (
        UnixTime(policy.clock.now),
        settings.interval.as_duration() + SEGMENT_DELAY_MAX,
    );
    let (mut since, mut covered, mut later) = (now - keep, Duration::ZERO, now);
    let chains = listing.archives.iter().flat_map(|archive| &archive.store.chains);
    for end in chains.flat_map(SegmentChain::segments).rev().map(Segment::end) {
        covered += later.since(end).min(pause_max);
        if let Some(surplus) = covered.checked_sub(keep) {
            since = since.min(end + surplus);
            break;
        }
        (since, later) = (since.min(end), end);
    }

    // If the backup before that time cannot be read, its segments are needed once it is readable again.
    let mut earlier = listing
        .backups
        .iter()
        .rev()
        .filter(|(name, _)| name.unix_seconds <= since.0);
    match earlier.find(|(_, backup)| backup.quality == Quality::Unreadable || backup.quality.content().is_some()) {
        Some((name, backup)) if backup.quality == Quality::Unreadable => UnixTime(name.unix_seconds) - IDLE_INTERVAL,
        _ => since,
    }
}

/// For each cut, the backups from which the archive is then replayed.
pub(super) fn needed_backups(
    listing: &Listing,
    cuts: &[UnixTime],
    stays: &dyn Fn(BackupName) -> bool,
    policy: &Policy<'_>,
) -> Vec<BTreeSet<BackupName>> {
    let mut needed = vec![BTreeSet::new(); cuts.len()];
    for ListedArchive { store, .. } in &listing.archives {
        for chain in &store.chains {
            let is_open = has_newest_writes(listing, chain, policy);
            for (names, start) in needed.iter_mut().zip(needed_starts(store, chain, cuts, stays, is_open)) {
                names.extend(start.as_ref().and_then(name_of));
            }
        }
    }
    needed
}

/// The parts of all archives, in the order in which they would go. Each stays, for now.
pub(super) fn parts(
    listing: &Listing,
    cuts: &[UnixTime],
    stays: &dyn Fn(BackupName) -> bool,
    policy: &Policy<'_>,
) -> Vec<(Fate, Item)> {
    let mut parts = Vec::new();
    for ListedArchive { store, sizes } in &listing.archives {
        let mut fates = BTreeMap::new();
        for chain in &store.chains {
            let is_open = has_newest_writes(listing, chain, policy);
            let starts = needed_starts(store, chain, cuts, stays, is_open);
            let firsts = Vec::from_iter(
                starts
                    .iter()
                    .zip(cuts)
                    .map(|(start, cut)| first_needed(chain, *start, *cut)),
            );
            for (position, segment) in chain.segments().iter().enumerate() {
                // A segment that precedes a backup in the log is older than it, even if a wrong clock has dated it later.
                let is_obsolete = |number: usize| {
                    let has_earlier_start = starts[number].is_some_and(|start| start.time() <= cuts[number]);
                    let is_old = segment.end() < cuts[number] || (segment.end() > store.horizon && has_earlier_start);
                    position < firsts[number] && is_old
                };
                fates.insert(*segment, (0..cuts.len()).position(is_obsolete));
            }
        }

        let before_moves = periods_before_moves(store, policy);
        let mut groups: BTreeMap<Fate, (Vec<Segment>, u64)> = BTreeMap::new();
        for (segment, bytes) in sizes {
            // A segment outside the chains, as on a shorter branch, restores nothing by itself.
            let by_time = || cuts.iter().position(|cut| segment.end() < *cut);
            let cut = fates.get(segment).copied().unwrap_or_else(by_time);
            let precedes_move = before_moves
                .iter()
                .any(|(from, to)| (*from..=*to).contains(&segment.end()));
            let protection = policy.protection.reason(segment.end());
            let fate = match protection.or(precedes_move.then_some(KeepReason::BeforeMove)) {
                Some(reason) => Fate::Protected(reason),
                None => cut.map_or(Fate::Newest, Fate::Cut),
            };
            let (segments, total) = groups.entry(fate).or_default();
            segments.push(*segment);
            *total += bytes;
        }

        parts.extend(groups.into_iter().map(|(fate, (segments, bytes))| {
            let reason = match fate {
                Fate::Cut(_) => KeepReason::WithinKeep,
                Fate::Newest => KeepReason::SinceNewest,
                Fate::Protected(reason) => reason,
            };
            let (subject, verdict) = (
                Subject::Part(Part {
                    store: store.id,
                    segments,
                }),
                Verdict::Stays(reason),
            );
            (
                fate,
                Item {
                    subject,
                    bytes,
                    verdict,
                },
            )
        }));
    }
    parts.sort_by_key(|(fate, _)| *fate);
    parts
}

/// The bytes that were archived after the backup that is furthest in the log, and that a new backup would let go.
pub(super) fn growth_since_newest(listing: &Listing, newest_parts: &[&Item]) -> u64 {
    let Some(ListedArchive { store, sizes }) = listing.archives.last() else {
        return 0;
    };
    let Some(start) = store
        .chains
        .last()
        .and_then(|chain| store.starts_of(chain).into_iter().max_by_key(|start| start.position))
    else {
        return 0;
    };
    let segments = newest_parts.iter().flat_map(|item| item.segments());
    let later = segments.filter(|segment| (start.time()..=store.horizon).contains(&segment.end()));
    later.filter_map(|segment| sizes.get(segment)).sum()
}

/// Whether `chain` goes beyond the newest backup of the present store. Its times do not say that if a clock was behind.
fn has_newest_writes(listing: &Listing, chain: &SegmentChain, policy: &Policy<'_>) -> bool {
    let Some(ListedArchive { store, .. }) = listing.archives.last() else {
        return false;
    };
    let Some(newest) = store.newest_backup() else {
        return false;
    };
    let continues = |start: &ReplayStart<'_>| start.base.meta.name == newest.meta.name;
    let is_beyond = Some(chain.head().last) > newest.meta.log_index;
    let is_own = store.chains.iter().any(|own| std::ptr::eq(own, chain));
    policy.is_archived && is_own && is_beyond && store.starts_of(chain).iter().any(continues)
}

/// For each cut, the last backup before it that `chain` continues, or else the oldest. A chain that has ended needs none.
fn needed_starts<'a>(
    store: &'a Incarnation,
    chain: &SegmentChain,
    cuts: &[UnixTime],
    stays: &dyn Fn(BackupName) -> bool,
    is_open: bool,
) -> Vec<Option<ReplayStart<'a>>> {
    let mut starts = store.starts_of(chain);
    starts.retain(|start| name_of(start).is_some_and(stays));

    let mut needed: Vec<Option<ReplayStart<'_>>> = Vec::new();
    for cut in cuts {
        let before = starts.iter().rfind(|start| start.time() <= *cut);
        let found = before.or(starts.iter().min_by_key(|start| start.time())).copied();

        // After a step of the clock, a later time may be earlier in the log. But the previous cut has removed its segments.
        let previous = needed.last().copied().flatten();
        let furthest = previous.into_iter().chain(found).max_by_key(|start| start.position);
        needed.push(furthest.filter(|_| is_open || chain.head().end() >= *cut));
    }
    needed
}

/// The position of the first segment that `start` needs for the times from `cut` on.
fn first_needed(chain: &SegmentChain, start: Option<ReplayStart<'_>>, cut: UnixTime) -> usize {
    let Some(ReplayStart { base, position }) = start else {
        return chain.segments().len();
    };

    // In an idle cluster, many empty segments follow the backup's last entry. Each continues the backup as well as the
    // one before it does.
    let is_redundant = |[segment, next]: &&[Segment; 2]| {
        segment.end() < cut && !next.has_entries() && Some(next.last) == base.meta.log_index
    };
    let first = position
        + chain.segments()[position..]
            .array_windows()
            .take_while(is_redundant)
            .count();

    let is_continued = base
        .meta
        .log_index
        .is_some_and(|index| chain.segments()[first].follows(index));
    assert!(is_continued, "pruning would separate the archive from its backup");
    first
}

/// If a move was a copy, the original needs the period `keep` before it, and the segments back to the backup before that.
fn periods_before_moves(store: &Incarnation, policy: &Policy<'_>) -> Vec<(UnixTime, UnixTime)> {
    let Some(moves) = &policy.moves else {
        return vec![(UnixTime::MIN, UnixTime::MAX)];
    };
    let period = |moved_at: &UnixTime| {
        let since = *moved_at - policy.settings.archive.keep.as_duration();
        let base = store.metas().rfind(|meta| meta.usable_from() <= since);
        (base.map_or(since, |meta| meta.started() - IDLE_INTERVAL), *moved_at)
    };
    moves.iter().map(period).collect()
}

fn name_of(start: &ReplayStart<'_>) -> Option<BackupName> {
    BackupName::parse(&start.base.meta.name)
}
