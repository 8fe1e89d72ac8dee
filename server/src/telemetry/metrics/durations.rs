//! Lock-free duration histograms for the hot path: an observation takes a few instructions, without contention between
//! threads.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};

use super::sharded::Sharded;

/// A histogram with exponential buckets. The first bound is `FIRST` microseconds, each further bound is twice the
/// previous bound, and an overflow bucket comes last.
#[derive(Debug, Default, Clone)]
pub(crate) struct DurationHistogram<const FIRST: u64, const BUCKETS: usize>(Arc<Sharded<BucketCounts<BUCKETS>>>);

#[derive(Debug)]
struct BucketCounts<const BUCKETS: usize> {
    buckets: [AtomicU64; BUCKETS],
    overflow: AtomicU64,
    nanoseconds: AtomicU64,
}

impl<const BUCKETS: usize> Default for BucketCounts<BUCKETS> {
    fn default() -> Self {
        BucketCounts {
            buckets: [const { AtomicU64::new(0) }; BUCKETS],
            overflow: AtomicU64::new(0),
            nanoseconds: AtomicU64::new(0),
        }
    }
}

impl<const FIRST: u64, const BUCKETS: usize> DurationHistogram<FIRST, BUCKETS> {
    pub(crate) fn observe(&self, duration: Duration) {
        let nanoseconds = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        // The bucket index is the number of doublings of the first bound.
        let times = nanoseconds.saturating_sub(1) / (FIRST * 1000);
        let bucket = (u64::BITS - times.leading_zeros()) as usize;
        let counts = self.0.local();
        let count = counts.buckets.get(bucket).unwrap_or(&counts.overflow);
        count.fetch_add(1, Ordering::Relaxed);
        counts.nanoseconds.fetch_add(nanoseconds, Ordering::Relaxed);
    }
}

impl<const FIRST: u64, const BUCKETS: usize> EncodeMetric for DurationHistogram<FIRST, BUCKETS> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let mut bound = FIRST as f64 / 1e6;
        let mut buckets = Vec::with_capacity(BUCKETS + 1);
        let sum = |number: &dyn Fn(&BucketCounts<BUCKETS>) -> &AtomicU64| -> u64 {
            self.0
                .shards()
                .map(|cell| number(cell).load(Ordering::Relaxed))
                .fold(0, u64::wrapping_add)
        };
        for bucket in 0..BUCKETS {
            buckets.push((bound, sum(&|cell| &cell.buckets[bucket])));
            bound *= 2.0;
        }
        buckets.push((f64::INFINITY, sum(&|cell| &cell.overflow)));
        let count = buckets.iter().map(|(_, count)| count).sum();
        let seconds = sum(&|cell| &cell.nanoseconds) as f64 / 1e9;
        encoder.encode_histogram::<NoLabelSet>(seconds, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

impl<const FIRST: u64, const BUCKETS: usize> TypedMetric for DurationHistogram<FIRST, BUCKETS> {
    const TYPE: MetricType = MetricType::Histogram;
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
    use prometheus_client::registry::{Metric, Registry};

    use super::super::exposition;
    use super::*;

    fn text(metric: impl Metric) -> String {
        let mut registry = Registry::default();
        registry.register("a", "b", metric);
        exposition::text(&registry).expect("writes")
    }

    /// Observes a value at each bucket bound, a value just above each bound, and a value far beyond the last bound.
    #[test]
    fn buckets_match_prometheus_client_histogram() {
        let own = DurationHistogram::<100, 18>::default();
        let general = Histogram::new(exponential_buckets(0.0001, 2.0, 18));
        let around = (0..20)
            .map(|times| Duration::from_micros(100) * (1 << times))
            .flat_map(|bound| [bound, bound + Duration::from_nanos(1)]);
        for duration in around.chain([Duration::ZERO, Duration::from_nanos(1)]) {
            own.observe(duration);
            general.observe(duration.as_secs_f64());
        }
        let (own, general) = (text(own), text(general));
        let without_sum = |text: &str| {
            text.lines()
                .filter(|line| !line.starts_with("a_sum"))
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        assert_eq!(without_sum(&own), without_sum(&general));
        let sum = |text: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix("a_sum "));
            line.expect("a sum").parse().expect("a number")
        };
        assert!((sum(&own) / sum(&general) - 1.0).abs() < 1e-9);
    }
}
