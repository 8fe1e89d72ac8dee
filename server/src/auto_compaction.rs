//! Compacts old history automatically, as often and as far as the operator has configured.
//!
//! Both modes work like etcd's. `periodic` keeps everything that was current within the last period. It compacts
//! once a period, at least once an hour, and is late by a tenth of that at most. `revision` keeps a number of
//! revisions, and checks every five minutes. The leader compacts for the whole cluster; every member keeps track,
//! so that a new leader continues at once. A failed compaction is retried at the next check.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mvcc::Revision;
use proto::etcdserverpb::CompactionRequest;
use tonic::Code;

use crate::caller::Caller;
use crate::clock;
use crate::config::AutoCompaction;
use crate::this_member::Member;

const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Longest interval between two compactions in `periodic` mode; a shorter period is its own interval.
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);
/// Checks of the revision per interval.
const LOOKS_PER_INTERVAL: u32 = 10;

/// Runs until it is dropped.
pub async fn run(mode: AutoCompaction, member: Arc<Member>) {
    match mode {
        AutoCompaction::Off => std::future::pending().await,
        AutoCompaction::Periodic(period) => periodic(period, &member).await,
        AutoCompaction::Revisions(keep) => by_revisions(keep, &member).await,
    }
}

async fn periodic(period: Duration, member: &Member) {
    let look_interval = period.min(PERIODIC_INTERVAL_MAX) / LOOKS_PER_INTERVAL;
    let mut history = History::new(period);
    loop {
        tokio::time::sleep(look_interval).await;
        let revision = member.state().view.revision();
        if let Some(old) = history.look(clock::monotonic(), revision)
            && compact(old, member).await
        {
            history.compacted(clock::monotonic(), old);
        }
    }
}

async fn by_revisions(keep: NonZeroU64, member: &Member) {
    let keep = i64::try_from(keep.get()).unwrap_or(i64::MAX);
    let mut done = Revision(0);
    loop {
        tokio::time::sleep(REVISION_INTERVAL).await;
        let old = Revision(member.state().view.revision().0.saturating_sub(keep));
        if old > Revision(0) && old != done && compact(old, member).await {
            done = old;
        }
    }
}

/// Compacts, if this member leads; returns whether history before `revision` is now compacted.
async fn compact(revision: Revision, member: &Member) -> bool {
    if !member.leads() {
        return false;
    }
    let request = CompactionRequest {
        revision: revision.0,
        physical: false,
    };
    match member.compact(&Caller::member(), request).await {
        Ok(_) => {
            tracing::info!(revision = revision.0, "completed auto compaction");
            true
        }
        // History is already compacted at this revision or a later one.
        Err(status) if status.code() == Code::OutOfRange => true,
        Err(status) => {
            let error = status.message();
            tracing::warn!(
                revision = revision.0,
                error,
                "auto compaction failed; will retry"
            );
            false
        }
    }
}

/// Past revisions, and when each was current.
struct History {
    period: Duration,
    interval: Duration,
    looks: VecDeque<(Instant, Revision)>,
    /// The last compaction, and when it succeeded.
    last: Option<(Instant, Revision)>,
}

impl History {
    fn new(period: Duration) -> History {
        let interval = period.min(PERIODIC_INTERVAL_MAX);
        History {
            period,
            interval,
            looks: VecDeque::new(),
            last: None,
        }
    }

    /// Records the current revision. Returns the revision to compact at, if an interval has passed and the
    /// revision of one period ago is not the one compacted last.
    fn look(&mut self, now: Instant, revision: Revision) -> Option<Revision> {
        self.looks.push_back((now, revision));
        let old_enough = |look: &(Instant, Revision)| now.duration_since(look.0) >= self.period;
        while self.looks.get(1).is_some_and(old_enough) {
            self.looks.pop_front();
        }
        let (at, old) = *self.looks.front().filter(|look| old_enough(look))?;
        let due = self
            .last
            .is_none_or(|last| now.duration_since(last.0) >= self.interval);
        let new = self.last.is_none_or(|last| last.1 != old);
        if !due || !new {
            return None;
        }
        debug_assert!(at <= now);
        Some(old)
    }

    /// Records a successful compaction. Otherwise the next check retries it.
    fn compacted(&mut self, now: Instant, at: Revision) {
        self.last = Some((now, at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_current_within_the_period_is_kept() {
        let start = clock::monotonic();
        let minutes = |count: u64| start + Duration::from_secs(60 * count);
        let mut history = History::new(Duration::from_secs(60 * 60));
        let mut compacted = Vec::new();
        for look in 0..40 {
            let now = minutes(6 * look);
            if let Some(at) = history.look(now, Revision(100 + i64::try_from(look).unwrap())) {
                history.compacted(now, at);
                compacted.push((look, at.0));
            }
        }
        // After an hour the revision of an hour ago, then once an hour.
        assert_eq!(compacted, [(10, 100), (20, 110), (30, 120)]);
    }

    #[test]
    fn an_idle_store_is_not_compacted_again() {
        let start = clock::monotonic();
        let mut history = History::new(Duration::from_secs(10));
        let mut compactions = 0;
        for second in 0..1000 {
            let now = start + Duration::from_secs(second);
            if let Some(at) = history.look(now, Revision(7)) {
                history.compacted(now, at);
                compactions += 1;
            }
        }
        assert_eq!(compactions, 1);
    }

    /// For example because another member led, or the cluster had no leader.
    #[test]
    fn what_did_not_come_about_is_tried_again_at_the_next_look() {
        let start = clock::monotonic();
        let minutes = |count: u64| start + Duration::from_secs(60 * count);
        let mut history = History::new(Duration::from_secs(60 * 60));
        for look in 0..30 {
            let asked = history.look(minutes(6 * look), Revision(7));
            assert_eq!(asked.is_some(), look >= 10, "look {look}");
        }
        history.compacted(minutes(180), Revision(7));
        assert_eq!(history.look(minutes(250), Revision(7)), None);
    }
}
