//! Unbroken sequences of log segments, and the time spans that they cover. No I/O.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;

use timespec::timeline::{ClockId, ClockReading, Timeline};

use super::Segment;

/// The maximum delay, in seconds, between timestamping an entry and committing it, while a quorum confirms reads.
const COMMIT_TIME_MAX: u64 = 5;

/// A sequence of segments in which each segment continues the previous one.
#[derive(Clone, Debug)]
pub(crate) struct SegmentChain {
    /// The segments in log order; never empty.
    segments: Vec<Segment>,
    timeline: Timeline,
    /// For each clock reading in `timeline`: its Unix time, and the index of its segment in `segments`.
    readings: Vec<(u64, usize)>,
    /// The segments of shorter branches that fork from this chain.
    branches: Vec<Segment>,
    /// The Unix time after which a branch contradicts this chain, if one does.
    diverged_at: Option<u64>,
}

impl SegmentChain {
    /// Groups the segments of one incarnation into chains, ordered from oldest to newest.
    ///
    /// Two hosts that archive at the same time continue the same segment, so the segments form trees. The longest
    /// branch of a tree becomes the chain. Shorter branches hold the same entries, unless a copy of the data directory
    /// has run alongside the original.
    pub(crate) fn all(segments: &[Segment]) -> Vec<SegmentChain> {
        let (mut legacy, mut linked): (Vec<Segment>, Vec<Segment>) =
            segments.iter().partition(|it| it.legacy_term.is_some());
        let by_checksum: HashMap<u64, Segment> = linked.iter().map(|it| (it.checksum, *it)).collect();
        let continued: HashSet<u64> = linked.iter().map(|it| it.previous).collect();
        linked.retain(|it| !continued.contains(&it.checksum));
        linked.sort_by_key(|leaf| std::cmp::Reverse((leaf.last, leaf.end())));
        // Maps the checksum of each visited segment to the index of its chain in `chains`.
        let mut visited: HashMap<u64, usize> = HashMap::new();
        let mut chains: Vec<SegmentChain> = Vec::new();
        for leaf in linked {
            let mut branch = Vec::new();
            let mut next = Some(leaf);
            while let Some(segment) = next.filter(|it| !visited.contains_key(&it.checksum)) {
                branch.push(segment);
                next = by_checksum.get(&segment.previous).copied();
            }
            branch.reverse();
            let number = next.map_or(chains.len(), |fork| visited[&fork.checksum]);
            visited.extend(branch.iter().map(|segment| (segment.checksum, number)));
            match next {
                Some(fork) => chains[number].add_branch(fork, branch),
                None => chains.push(SegmentChain::new(branch)),
            }
        }

        // Segments in format version 2 are linked only by their entry indexes, and may overlap.
        legacy.sort();
        let mut runs: Vec<(u64, Vec<Segment>)> = Vec::new();
        for segment in legacy {
            match runs.last_mut() {
                Some((last, run)) if segment.first <= *last + 1 => {
                    *last = segment.last.max(*last);
                    run.push(segment);
                }
                _ => runs.push((segment.last, vec![segment])),
            }
        }
        chains.extend(runs.into_iter().map(|(_, run)| SegmentChain::new(run)));
        chains.sort_by_key(|chain| (chain.head().end(), chain.head().last));
        chains
    }

    fn new(segments: Vec<Segment>) -> SegmentChain {
        let (mut timeline, mut readings) = (Timeline::default(), Vec::new());
        let mut last = 0;
        for (position, segment) in segments.iter().enumerate() {
            let seconds = match (segment.clock, segment.legacy_term) {
                (None, _) => {
                    timeline.interrupt();
                    continue;
                }
                (_, None) => vec![segment.from, segment.to],
                // The name of a version 2 segment lacks the time of its first entry, so 0 is used. This is safe because
                // a restore needs a backup anyway, and the backup's time is the lower bound.
                _ if position == 0 && segment.last < segment.first => vec![0],
                _ if position == 0 => vec![0, segment.to],
                _ if segment.last > last && segment.last >= segment.first => vec![segment.to],
                _ => continue,
            };
            last = segment.last;
            for second in seconds {
                let clock = segment.clock.unwrap_or(ClockId::LOCAL);
                timeline.push(ClockReading { clock, second });
                readings.push((second, position));
            }
        }
        SegmentChain {
            segments,
            timeline,
            readings,
            branches: Vec::new(),
            diverged_at: None,
        }
    }

    fn add_branch(&mut self, fork: Segment, branch: Vec<Segment>) {
        let start = self.segments.partition_point(|it| it.last < fork.last);
        let own = &self.segments[start..];
        // Two branches contradict each other in two cases: one branch has an additional entry from a period in which
        // the other branch claims that nothing was committed, or their entries at the same index have different
        // checksums.
        let contradicts = |claims: &[Segment], other: &[Segment]| {
            claims.iter().any(|claim| {
                let later = other.partition_point(|it| it.first <= claim.last);
                let is_early = other[later..]
                    .iter()
                    .find(|it| it.to > claim.to && it.first <= it.last)
                    .is_some_and(|it| it.to + COMMIT_TIME_MAX < claim.until);
                let differs = other[..later].last().is_some_and(|it| {
                    let checksums = [it.entry_checksum, claim.entry_checksum];
                    it.last == claim.last && checksums[0] != checksums[1] && !checksums.contains(&0)
                });
                is_early || differs
            })
        };
        if contradicts(&branch, own) || contradicts(own, &branch) {
            self.diverged_at = Some(self.diverged_at.unwrap_or(u64::MAX).min(fork.end()));
        }
        self.branches.extend(branch);
    }

    /// The segments of shorter branches. Their names alone do not prove that they agree with the chain; their content
    /// has to be compared.
    pub(crate) fn branches(&self) -> &[Segment] {
        &self.branches
    }

    /// The Unix time after which two different logs were written to this chain, if that has happened.
    pub(crate) fn diverged_at(&self) -> Option<u64> {
        self.diverged_at
    }

    pub(crate) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// The segment with the last entry.
    pub(crate) fn head(&self) -> Segment {
        let last = self.segments.iter().max_by_key(|segment| segment.last);
        *last.expect("a chain has segments")
    }

    pub(crate) fn is_legacy(&self) -> bool {
        self.segments[0].legacy_term.is_some()
    }

    /// The time spans in which every timestamp can be mapped to a position in the log.
    pub(crate) fn spans(&self) -> Vec<RangeInclusive<u64>> {
        self.timeline.spans(self.segments[self.segments.len() - 1].until)
    }

    /// The index of the segment that determines which entries were committed at the start of the Unix time `second`.
    pub(crate) fn locate(&self, second: u64) -> Option<usize> {
        let last = self.segments.len() - 1;
        let period = self.timeline.locate(second, self.segments[last].until).ok()?;
        let next = self.readings[period].iter().find(|it| it.0 >= second);
        Some(next.map_or(last, |next| next.1))
    }

    /// The position in the chain of the first segment to replay on top of a backup. `index` is the backup's last log
    /// index, and the backup was completed before the Unix time `time`. Returns `None` if the chain does not continue
    /// that backup.
    pub(crate) fn after_backup(&self, index: u64, time: u64) -> Option<usize> {
        let position = self.segments.iter().position(|it| it.last >= index)?;
        let segment = self.segments[position];
        // After a rollback of the data directory, an older backup has different entries at the same indexes, so the
        // chain does not continue that backup.
        let is_older = !self.is_legacy() && segment.first <= index && time < segment.from;
        let is_before_root = segment.previous == 0 && !self.is_legacy() && time < segment.from;
        (segment.first <= index + 1 && !is_older && !is_before_root).then_some(position)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds the segment that follows `previous` and holds the entries up to index `last`, with timestamps from `from`
    /// to `to`.
    pub(crate) fn after(previous: Segment, last: u64, from: u64, to: u64) -> Segment {
        let segment = Segment {
            first: previous.last + 1,
            last,
            clock: Some(ClockId::for_leader(2, 0)),
            from,
            to,
            until: to,
            previous: previous.checksum,
            ..Segment::default()
        };
        segment.with_checksum("c", b"")
    }

    fn spans(segments: &[Segment]) -> Vec<Vec<RangeInclusive<u64>>> {
        SegmentChain::all(segments).iter().map(SegmentChain::spans).collect()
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
            until: 130,
            ..after(one, 10, 110, 110)
        };
        let diverged_at = |two| SegmentChain::all(&[one, idle, two])[0].diverged_at();
        assert_eq!(diverged_at(after(one, 20, 111, 120)), Some(110));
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
        let found = [110, 111, 121, 131].map(|second| chains[0].locate(second));
        assert_eq!(found, [Some(0), Some(1), Some(2), None]);
    }
}
