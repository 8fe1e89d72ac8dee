//! Compacts old history automatically, as often and as far as the operator has configured.
//!
//! Both modes work like etcd's. `periodic` keeps everything that was current within the last period. It compacts once
//! per period, but at least once an hour, and is late by at most a tenth of that interval. `revision` keeps a number of
//! revisions, and checks every five minutes. The leader compacts for the whole cluster. Every member samples the
//! revisions, so that a new leader can continue at once. A failed compaction is retried at the next check.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mvcc::Revision;
use proto::etcdserverpb::CompactionRequest;
use sizing::{PERIODIC_INTERVAL_MAX, REVISION_INTERVAL};
use tonic::Code;

use crate::config::AutoCompaction;
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::sys::clock;

/// How many times per interval the revision is sampled.
const SAMPLES_PER_INTERVAL: u32 = 10;

/// Runs automatic compaction in the mode in force until the future is dropped.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let mut settings = member.settings.subscribe();
    let mut history = RevisionSamples::new(Duration::MAX);
    loop {
        let mode = settings.borrow().auto_compaction;
        let compacting = async {
            match mode {
                AutoCompaction::Off => std::future::pending().await,
                AutoCompaction::Periodic(period) => periodic(period, &mut history, &member).await,
                AutoCompaction::Revisions(keep) => by_revisions(keep, &member).await,
            }
        };
        tokio::select! {
            // The change comes first, so that no compaction starts with the old retention.
            biased;
            _ = settings.wait_for(|new| new.auto_compaction != mode) => {}
            () = compacting => unreachable!("it never ends"),
        }
    }
}

async fn periodic(period: Duration, history: &mut RevisionSamples, member: &LocalMember) {
    // A sample is used only once it is a whole period old, so the samples of another period stay valid.
    history.period = period;
    let sample_interval = history.interval() / SAMPLES_PER_INTERVAL;
    loop {
        tokio::time::sleep(sample_interval).await;
        let revision = member.state().view.revision();
        if let Some(old) = history.sample(clock::monotonic(), revision)
            && compact(old, member).await
        {
            history.record_compaction(clock::monotonic(), old);
        }
    }
}

async fn by_revisions(keep: NonZeroU64, member: &LocalMember) {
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

/// Compacts at `revision` if this member is the leader. Returns whether the history before `revision` is now compacted.
pub(super) async fn compact(revision: Revision, member: &LocalMember) -> bool {
    if !member.is_leader() {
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
            tracing::warn!(revision = revision.0, error, "auto compaction failed; will retry");
            false
        }
    }
}

/// Past revisions, and when each was current.
struct RevisionSamples {
    period: Duration,
    samples: VecDeque<(Instant, Revision)>,
    /// The last compaction, and when it succeeded.
    last: Option<(Instant, Revision)>,
}

impl RevisionSamples {
    fn new(period: Duration) -> RevisionSamples {
        RevisionSamples {
            period,
            samples: VecDeque::new(),
            last: None,
        }
    }

    /// The time between two compactions.
    fn interval(&self) -> Duration {
        self.period.min(PERIODIC_INTERVAL_MAX)
    }

    /// Records the current revision. Returns the revision of one period ago as the revision to compact at, provided
    /// that an interval has passed and the last compaction was at a different revision.
    fn sample(&mut self, now: Instant, revision: Revision) -> Option<Revision> {
        self.samples.push_back((now, revision));
        let old_enough = |sample: &(Instant, Revision)| now.duration_since(sample.0) >= self.period;
        while self.samples.get(1).is_some_and(old_enough) {
            self.samples.pop_front();
        }
        let (at, old) = *self.samples.front().filter(|sample| old_enough(sample))?;
        let due = self
            .last
            .is_none_or(|last| now.duration_since(last.0) >= self.interval());
        let new = self.last.is_none_or(|last| last.1 != old);
        if !due || !new {
            return None;
        }
        debug_assert!(at <= now);
        Some(old)
    }

    /// Records a successful compaction. If a compaction is not recorded, the next check retries it.
    fn record_compaction(&mut self, now: Instant, at: Revision) {
        self.last = Some((now, at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_mode_retains_one_period_of_history() {
        let start = clock::monotonic();
        let minutes = |count: u64| start + Duration::from_secs(60 * count);
        let mut history = RevisionSamples::new(Duration::from_secs(60 * 60));
        let mut compacted = Vec::new();
        for sample in 0..40 {
            let now = minutes(6 * sample);
            if let Some(at) = history.sample(now, Revision(100 + i64::try_from(sample).unwrap())) {
                history.record_compaction(now, at);
                compacted.push((sample, at.0));
            }
        }
        // The first compaction happens after an hour, at the revision of an hour ago; further ones follow hourly.
        assert_eq!(compacted, [(10, 100), (20, 110), (30, 120)]);
    }

    #[test]
    fn changed_period_uses_only_samples_that_are_old_enough() {
        let start = clock::monotonic();
        for (period, expected) in [(5, Some(Revision(15))), (30, None)] {
            let mut history = RevisionSamples::new(Duration::from_secs(10));
            for second in 0..20 {
                history.sample(start + Duration::from_secs(second), Revision(second.cast_signed()));
            }
            history.period = Duration::from_secs(period);
            assert_eq!(history.sample(start + Duration::from_secs(20), Revision(20)), expected);
        }
    }

    #[test]
    fn an_idle_store_is_not_compacted_again() {
        let start = clock::monotonic();
        let mut history = RevisionSamples::new(Duration::from_secs(10));
        let mut compactions = 0;
        for second in 0..1000 {
            let now = start + Duration::from_secs(second);
            if let Some(at) = history.sample(now, Revision(7)) {
                history.record_compaction(now, at);
                compactions += 1;
            }
        }
        assert_eq!(compactions, 1);
    }

    /// A compaction can fail because another member is the leader, or because the cluster has no leader.
    #[test]
    fn failed_compaction_is_retried_at_next_sample() {
        let start = clock::monotonic();
        let minutes = |count: u64| start + Duration::from_secs(60 * count);
        let mut history = RevisionSamples::new(Duration::from_secs(60 * 60));
        for sample in 0..30 {
            let due = history.sample(minutes(6 * sample), Revision(7));
            assert_eq!(due.is_some(), sample >= 10, "sample {sample}");
        }
        history.record_compaction(minutes(180), Revision(7));
        assert_eq!(history.sample(minutes(250), Revision(7)), None);
    }
}
