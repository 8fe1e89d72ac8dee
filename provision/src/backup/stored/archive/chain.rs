//! Unbroken sequences of log segments, and the time spans that they cover. No I/O.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use timespec::timeline::{ClockReading, Timeline};

use super::{Segment, SegmentChecksum, format_v2};
use crate::backup::stored::{LogIndex, TimeRange, UnixTime, numbers};

/// The maximum delay between timestamping an entry and committing it, while a quorum confirms reads.
const COMMIT_DELAY_MAX: Duration = Duration::from_secs(5);

/// A sequence of segments in which each segment continues the previous one. Clones share the segments.
#[derive(Clone, Debug)]
pub(crate) struct SegmentChain {
    /// The segments in log order; never empty.
    segments: Arc<Vec<Segment>>,
    head: Segment,
    timeline: Timeline,
    /// For each clock reading in `timeline`: its time, and the position of its segment in `segments`.
    readings: Arc<Vec<(UnixTime, usize)>>,
    /// The segments of shorter branches that fork from this chain.
    branches: Vec<Segment>,
    /// The time after which a branch contradicts this chain, if one does.
    diverged_at: Option<UnixTime>,
}

impl SegmentChain {
    /// Groups the segments of one incarnation into chains, ordered from oldest to newest.
    pub(crate) fn all(segments: &[Segment]) -> Vec<SegmentChain> {
        let (legacy, linked): (Vec<Segment>, Vec<Segment>) =
            segments.iter().partition(|segment| segment.legacy_term.is_some());
        let mut chains = SegmentChain::link(&linked);
        chains.extend(format_v2::sequences(legacy).into_iter().map(SegmentChain::new));
        chains.sort_by_key(|chain| (chain.head().end(), chain.head().last));
        chains
    }

    /// Two hosts that archive at the same time continue the same segment, so the segments form trees. The longest
    /// branch of a tree becomes the chain. Shorter branches hold the same entries, unless a copy of the data directory
    /// has run alongside the original.
    fn link(segments: &[Segment]) -> Vec<SegmentChain> {
        let by_checksum: HashMap<SegmentChecksum, &Segment> = segments
            .iter()
            .filter_map(|segment| Some((segment.checksum?, segment)))
            .collect();
        let parent = |segment: Segment| by_checksum.get(&segment.previous?).map(|parent| **parent);

        let continued: HashSet<_> = segments.iter().map(|segment| segment.previous).collect();
        let mut leaves: Vec<&Segment> = segments
            .iter()
            .filter(|segment| !continued.contains(&segment.checksum))
            .collect();
        leaves.sort_by_key(|leaf| std::cmp::Reverse((leaf.last, leaf.end())));

        let mut chains: Vec<SegmentChain> = Vec::new();
        let mut chain_of: HashMap<Option<SegmentChecksum>, usize> = HashMap::new();
        for leaf in leaves {
            // Walk towards the root, up to a segment that a longer branch has. Only wrong names can form a cycle.
            let (mut branch, mut next) = (Vec::new(), Some(*leaf));
            while let Some(segment) = next
                && !chain_of.contains_key(&segment.checksum)
                && branch.len() < segments.len()
            {
                branch.push(segment);
                next = parent(segment);
            }
            branch.reverse();

            let fork = next.and_then(|fork| Some((fork, *chain_of.get(&fork.checksum)?)));
            let number = fork.map_or(chains.len(), |(_, number)| number);
            chain_of.extend(branch.iter().map(|segment| (segment.checksum, number)));
            match fork {
                Some((fork, _)) => chains[number].add_branch(fork, branch),
                None => chains.push(SegmentChain::new(branch)),
            }
        }
        chains
    }

    fn new(segments: Vec<Segment>) -> SegmentChain {
        let head = segments.iter().max_by_key(|segment| segment.last);
        let head = *head.expect("a chain has segments");
        let is_linked = segments.windows(2).all(|pair| pair[1].previous == pair[0].checksum);
        assert!(
            is_linked || segments[0].legacy_term.is_some(),
            "a segment does not continue the one before it"
        );

        let (mut timeline, mut readings, mut reached) = (Timeline::default(), Vec::new(), None);
        for (position, segment) in segments.iter().enumerate() {
            let Some(clock) = segment.clock else {
                timeline.interrupt();
                continue;
            };
            let times = match segment.legacy_term {
                None => vec![segment.from, segment.to],
                Some(_) => format_v2::times(segment, reached),
            };
            for time in times {
                timeline.push(ClockReading { clock, second: time.0 });
                readings.push((time, position));
                reached = Some(segment.last);
            }
        }
        SegmentChain {
            segments: Arc::new(segments),
            head,
            timeline,
            readings: Arc::new(readings),
            branches: Vec::new(),
            diverged_at: None,
        }
    }

    fn add_branch(&mut self, fork: Segment, branch: Vec<Segment>) {
        let own = &self.segments[self.segments.partition_point(|segment| segment.last < fork.last)..];
        let contradicts =
            |claims: &[Segment], other: &[Segment]| claims.iter().any(|claim| is_contradicted(claim, other));
        if contradicts(&branch, own) || contradicts(own, &branch) {
            self.diverged_at = Some(self.diverged_at.unwrap_or(UnixTime::MAX).min(fork.end()));
        }
        self.branches.extend(branch);
    }

    /// The segments of shorter branches. Their names alone do not prove that they agree with the chain; their content
    /// has to be compared.
    pub(crate) fn branches(&self) -> &[Segment] {
        &self.branches
    }

    /// The time after which two different logs were written to this chain, if that has happened.
    pub(crate) fn diverged_at(&self) -> Option<UnixTime> {
        self.diverged_at
    }

    pub(crate) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    pub(crate) fn last_position(&self) -> usize {
        self.segments.len() - 1
    }

    /// The segment with the last entry.
    pub(crate) fn head(&self) -> Segment {
        self.head
    }

    pub(crate) fn is_legacy(&self) -> bool {
        self.segments[0].legacy_term.is_some()
    }

    /// The time spans in which every timestamp can be mapped to a position in the log.
    pub(crate) fn spans(&self) -> Vec<TimeRange> {
        numbers::from_seconds(&self.timeline.spans(self.complete_until().0))
    }

    fn complete_until(&self) -> UnixTime {
        self.segments[self.last_position()].until.unwrap_or_default()
    }

    /// The position of the segment that determines which entries were committed at the start of `time`.
    pub(crate) fn locate(&self, time: UnixTime) -> Option<usize> {
        let period = self.timeline.locate(time.0, self.complete_until().0).ok()?;
        let next = self.readings[period].iter().find(|(read, _)| *read >= time);
        Some(next.map_or(self.last_position(), |(_, position)| *position))
    }

    /// The position of the first segment to replay on top of a backup that ends at `index`, and was completed before
    /// `time`. Returns `None` if the chain does not continue that backup.
    pub(crate) fn after_backup(&self, index: LogIndex, time: UnixTime) -> Option<usize> {
        // Only segments of the earlier format can overlap, and so end before their predecessor.
        let position = if self.is_legacy() {
            self.segments.iter().position(|segment| segment.last >= index)?
        } else {
            self.segments.partition_point(|segment| segment.last < index)
        };
        let segment = self.segments.get(position)?;

        // A backup cannot be older than its own last entry, nor than the start of a chain that began with it. If it is,
        // the data directory was rolled back in between, and has other entries at the same indexes.
        let must_precede_backup = segment.first <= index || segment.previous.is_none();
        let is_other_history = must_precede_backup && time < segment.from && !self.is_legacy();
        (segment.follows(index) && !is_other_history).then_some(position)
    }
}

/// Whether the names of another `branch` prove that it has other entries than the segment `claim`.
fn is_contradicted(claim: &Segment, branch: &[Segment]) -> bool {
    let (earlier, later) = branch.split_at(branch.partition_point(|segment| segment.first <= claim.last));

    // It has a further entry from a time at which, according to the claim, nothing was committed.
    let next = later
        .iter()
        .find(|segment| segment.has_entries() && segment.to > claim.to);
    let has_unknown_entry = next.is_some_and(|next| Some(next.to + COMMIT_DELAY_MAX) < claim.until);

    // Or it has another entry at the same index.
    let same_end = earlier.last().filter(|segment| segment.last == claim.last);
    let checksums = same_end.and_then(|segment| segment.entry_checksum.zip(claim.entry_checksum));
    has_unknown_entry || checksums.is_some_and(|(its, own)| its != own)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::ops::RangeInclusive;

    use timespec::timeline::ClockId;

    use super::*;

    /// Builds the segment that follows `previous` and holds the entries up to index `last`, with timestamps from `from`
    /// to `to`.
    pub(crate) fn after(previous: Segment, last: u64, from: u64, to: u64) -> Segment {
        let segment = Segment {
            first: previous.last.next(),
            last: LogIndex(last),
            clock: Some(ClockId::for_leader(2, 0)),
            from: UnixTime(from),
            to: UnixTime(to),
            until: Some(UnixTime(to)),
            previous: previous.checksum,
            ..Segment::default()
        };
        segment.with_checksum("c", b"")
    }

    fn spans(segments: &[Segment]) -> Vec<Vec<RangeInclusive<u64>>> {
        SegmentChain::all(segments)
            .iter()
            .map(|chain| numbers::to_seconds(&chain.spans()))
            .collect()
    }

    #[test]
    fn missing_or_unrelated_segment_breaks_the_chain() {
        let one = after(Segment::default(), 10, 100, 110);
        let two = after(one, 20, 111, 120);
        let three = after(two, 30, 125, 130);
        assert_eq!(spans(&[one, two, three]), [[101..=130]]);
        assert_eq!(spans(&[one, three]), [[101..=110], [126..=130]]);
        let foreign = after(after(Segment::default(), 10, 1, 2), 20, 111, 120);
        assert_eq!(spans(&[one, foreign, three]).len(), 3);
    }

    #[test]
    fn chain_diverges_if_one_segment_has_writes_while_another_records_idle_time() {
        let one = after(Segment::default(), 10, 100, 110);
        let idle = Segment {
            until: Some(UnixTime(130)),
            ..after(one, 10, 110, 110)
        };
        let diverged_at = |two| SegmentChain::all(&[one, idle, two])[0].diverged_at();
        assert_eq!(diverged_at(after(one, 20, 111, 120)), Some(UnixTime(110)));
        assert_eq!(diverged_at(after(one, 20, 129, 140)), None);
    }

    #[test]
    fn forked_segment_chain_follows_its_longest_branch() {
        let one = after(Segment::default(), 10, 100, 110);
        let abandoned = after(one, 25, 111, 126);
        let two = after(one, 20, 111, 120);
        let three = after(two, 30, 125, 130);
        let chains = SegmentChain::all(&[one, abandoned, two, three]);
        assert_eq!(chains.len(), 1);
        assert_eq!(chains[0].segments(), [one, two, three]);
        let found = [110, 111, 121, 131].map(|second| chains[0].locate(UnixTime(second)));
        assert_eq!(found, [Some(0), Some(1), Some(2), None]);
    }
}
