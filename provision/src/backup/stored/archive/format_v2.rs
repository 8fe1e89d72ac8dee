//! Reads the archives of format version 2, which builds before release 0.1.0 have written.
//!
//! ```text
//! log/CLUSTER/FIRST-LAST-TERM-TIME.log.gz
//! ```
//!
//! Its segments have no checksums, and may overlap. `TIME` is when one member applied the last entry. Two restores of one
//! backup had the same directory, so the log of the second continues that of the first.

use std::time::Duration;

use timespec::timeline::ClockId;

use super::{Segment, SegmentChain};
use crate::backup::stored::name::{format_compact, parse_compact};
use crate::backup::stored::{BackupMeta, LogIndex, UnixTime};

/// How far a member may have lagged behind the cluster when it saved a snapshot.
const LAG_MAX: Duration = Duration::from_secs(5);

pub(crate) fn name(segment: &Segment, term: u64) -> String {
    let Segment { first, last, to, .. } = segment;
    format!("{:016x}-{:016x}-{term:x}-{}", first.0, last.0, format_compact(to.0))
}

pub(crate) fn parse(parts: &[&str]) -> Option<Segment> {
    let number = |text| u64::from_str_radix(text, 16).ok();
    let [first, last, term, time] = *parts else {
        return None;
    };
    let time = UnixTime(parse_compact(time)?);
    Some(Segment {
        first: LogIndex(number(first)?),
        last: LogIndex(number(last)?),
        clock: Some(ClockId::LOCAL),
        from: time,
        to: time,
        legacy_term: Some(number(term)?),
        ..Segment::default()
    })
}

/// Groups the segments into sequences without a missing entry.
pub(crate) fn sequences(mut segments: Vec<Segment>) -> Vec<Vec<Segment>> {
    segments.sort();
    let (mut sequences, mut end) = (Vec::<Vec<Segment>>::new(), LogIndex::default());
    for segment in segments {
        match sequences.last_mut() {
            Some(sequence) if segment.follows(end) => sequence.push(segment),
            _ => sequences.push(vec![segment]),
        }
        end = end.max(segment.last);
    }
    sequences
}

/// The times that `segment` adds to a chain whose entries end at `reached`.
pub(crate) fn times(segment: &Segment, reached: Option<LogIndex>) -> Vec<UnixTime> {
    // The time of the first entry is unknown. A restore needs a backup anyway, whose time is the lower bound.
    let start = reached.is_none().then_some(UnixTime::MIN);
    let has_new_entries = segment.has_entries() && Some(segment.last) > reached;
    start.into_iter().chain(has_new_entries.then_some(segment.to)).collect()
}

/// Whether the chain's first entries after the backup are older than it, so that they belong to an earlier restore.
pub(crate) fn contradicts(backup: &BackupMeta, chain: &SegmentChain) -> bool {
    let (Some(index), true) = (backup.log_index, chain.is_legacy()) else {
        return false;
    };
    let next = chain
        .segments()
        .iter()
        .find(|segment| segment.last > index && segment.follows(index));
    next.is_some_and(|next| next.to + LAG_MAX < backup.started())
}

/// The time up to which `chain` has one history, if one of the `backups` shows that another follows.
pub(crate) fn end_of_first_history<'a>(
    mut backups: impl Iterator<Item = &'a BackupMeta>,
    chain: &SegmentChain,
) -> Option<UnixTime> {
    let other = backups.find(|backup| contradicts(backup, chain))?;
    let ends = chain.segments().iter().map(Segment::end);
    Some(ends.filter(|end| *end < other.started()).max().unwrap_or_default())
}
