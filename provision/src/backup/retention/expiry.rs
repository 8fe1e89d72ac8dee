//! Which backups and segments the log archive needs for its retention period. Does no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::backup::stored::archive::{Segment, SegmentChain};
use crate::backup::stored::{Incarnation, ReplayStart, UnixTime};
use crate::config::Archive;

/// How long a running archiver may pause between two segments, in addition to its interval.
const SEGMENT_DELAY_MAX: Duration = Duration::from_secs(90);

impl Incarnation {
    /// The time from which on the archive must stay restorable. Only time that the archive covers counts towards `keep`,
    /// so neither a clock that jumps ahead nor a long outage expires anything.
    pub(crate) fn retained_since(&self, settings: &Archive, now: UnixTime) -> UnixTime {
        let keep = settings.keep.as_duration();
        let pause_max = settings.interval.as_duration() + SEGMENT_DELAY_MAX;

        // Walk back from the newest segment, until the covered time is enough.
        let (mut since, mut covered, mut later) = (now - keep, Duration::ZERO, now);
        for end in self
            .chains
            .iter()
            .flat_map(SegmentChain::segments)
            .rev()
            .map(Segment::end)
        {
            covered += later.since(end).min(pause_max);
            if let Some(surplus) = covered.checked_sub(keep) {
                return since.min(end + surplus);
            }
            (since, later) = (since.min(end), end);
        }
        since
    }

    /// The names of the backups that must stay, so that every time from `since` on stays restorable.
    pub(crate) fn needed_backups(&self, since: UnixTime) -> BTreeSet<String> {
        let starts = self.chains.iter().filter_map(|chain| self.needed_start(chain, since));
        starts.map(|start| start.base.meta.name.clone()).collect()
    }

    /// The segments in `all` that are not needed to restore any time from `since` on, oldest first.
    pub(crate) fn obsolete_segments(&self, all: &[Segment], since: UnixTime) -> Vec<Segment> {
        let needed: BTreeSet<&Segment> = self
            .chains
            .iter()
            .flat_map(|chain| self.needed_segments(chain, since))
            .collect();
        all.iter()
            .filter(|segment| segment.end() < since && !needed.contains(segment))
            .copied()
            .collect()
    }

    /// The last backup before `since`, or else the oldest. A chain that ends before `since` needs none.
    fn needed_start(&self, chain: &SegmentChain, since: UnixTime) -> Option<ReplayStart<'_>> {
        if chain.head().end() < since {
            return None;
        }
        let starts = self.starts_of(chain);
        let before = starts.iter().rfind(|start| start.time() <= since);
        before.or(starts.iter().min_by_key(|start| start.time())).copied()
    }

    fn needed_segments<'a>(&self, chain: &'a SegmentChain, since: UnixTime) -> &'a [Segment] {
        let Some(ReplayStart { base, position }) = self.needed_start(chain, since) else {
            return &[];
        };

        // In an idle cluster, many empty segments follow the backup's last entry. Each continues the backup as well as the
        // one before it does.
        let mut segments = &chain.segments()[position..];
        while let [first, next, ..] = segments
            && first.end() < since
            && next.first == next.last.next()
            && Some(next.last) == base.meta.log_index
        {
            segments = &segments[1..];
        }

        let is_continued = base.meta.log_index.is_some_and(|index| segments[0].follows(index));
        assert!(is_continued, "pruning would separate the archive from its backup");
        segments
    }
}
