//! A member's samples, and the rates between them.

use crate::{DAY, LoadSample, RecordTotal, WEEK, YEAR};

/// What a record takes besides its encoding: its revision as the key, an element of a leaf, and a checksum.
pub const RECORD_OVERHEAD: u64 = 17 + 16 + 8;

/// The peaks of this span are expected to recur. It covers a weekly job.
pub(crate) const RECENT: f64 = WEEK + DAY;

/// With a sample each minute, those of yesterday are then less than an hour apart, and those of last week some hours.
const SAMPLES_MAX: usize = 512;
const AGE_MAX: f64 = YEAR + 30.0 * DAY;
/// A shorter span gives no rate.
const SPAN_MIN: f64 = 2.0;
/// Pages are rarely less than half full for long, because the server packs them. An almost empty file has a higher ratio.
const DENSITY_MAX: f64 = 2.5;
/// A burst counts at most as much as a gap of this share of its age, so that many bursts do not displace the past months.
const BURST_COST_MAX: f64 = 0.25;

/// Adds the newest sample. To stay within a fixed number, it drops the one whose neighbours are closest for their age, and
/// tell the same. So the start and the end of a recent burst stay, and its rate is not spread over a long gap.
pub fn append(samples: &mut Vec<LoadSample>, newest: LoadSample) {
    let age = |sample: &LoadSample| newest.millis.saturating_sub(sample.millis) as f64 / 1000.0;
    samples.retain(|sample| age(sample) <= AGE_MAX);
    samples.push(newest);

    if samples.len() > SAMPLES_MAX {
        let gap = |index: usize| 1.0 - age(&samples[index + 1]) / age(&samples[index - 1]).max(f64::MIN_POSITIVE);
        let is_restart = |index: usize| samples[index - 1].millis == samples[index + 1].millis;
        let peak = Series { samples }.peak_bytes().max(1) as f64;
        let cost = |index: usize| {
            if is_restart(index) {
                0.0
            } else if age(&samples[index]) <= RECENT {
                gap(index) + (interpolation_error(&samples[index - 1..=index + 1]) / peak).min(BURST_COST_MAX)
            } else {
                gap(index)
            }
        };
        let costs = (1..samples.len() - 1).map(|index| (index, cost(index)));
        let (cheapest, _) = costs
            .min_by(|left, right| left.1.total_cmp(&right.1))
            .expect("there are many samples");
        samples.remove(cheapest);
    }
}

/// By how many bytes the second of three samples differs from the line between the others.
fn interpolation_error(three: &[LoadSample]) -> f64 {
    let (without, age) = ([three[0], three[2]], Series { samples: three }.age_of(&three[1]));
    let values: [fn(&LoadSample) -> f64; 2] = [|it| stored_bytes(it.written), |it| stored_bytes(it.live)];
    let error = |value| (Series { samples: &without }.value_at(age, value) - value(&three[1])).abs();

    // Compactions make the size rise and fall all the time, so only a peak that both neighbours miss counts.
    let lost_peak = three[1]
        .used_bytes
        .saturating_sub(three[0].used_bytes.max(three[2].used_bytes));
    values.map(error).into_iter().fold(lost_peak as f64, f64::max)
}

/// At least one sample. Times are in seconds before the newest, and values between samples are interpolated.
#[derive(Clone, Copy, Debug)]
pub struct Series<'a> {
    samples: &'a [LoadSample],
}

/// Amounts per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates {
    /// The changed keys.
    pub writes: f64,
    /// The size of their records.
    pub written_bytes: f64,
    /// The size of the records that have become history.
    pub superseded_bytes: f64,
    pub revisions: f64,
    pub requests: f64,
}

impl<'a> Series<'a> {
    /// Returns `None` without samples.
    #[must_use]
    pub fn new(samples: &'a [LoadSample]) -> Option<Series<'a>> {
        (!samples.is_empty()).then_some(Series { samples })
    }

    #[must_use]
    pub fn newest(self) -> &'a LoadSample {
        &self.samples[self.samples.len() - 1]
    }

    /// The observed time.
    #[must_use]
    pub fn span(self) -> f64 {
        self.age_of(&self.samples[0])
    }

    /// Whether the span is long enough for rates. They are 0 otherwise.
    #[must_use]
    pub fn has_rates(self) -> bool {
        self.span() >= SPAN_MIN
    }

    /// The size of the live records at that time.
    #[must_use]
    pub fn live_bytes(self, age: f64) -> f64 {
        self.value_at(age, |sample| stored_bytes(sample.live))
    }

    /// The most pages that the database has needed in the last eight days, in bytes.
    #[must_use]
    pub fn peak_bytes(self) -> u64 {
        let recent = self.samples.iter().filter(|sample| self.age_of(sample) <= RECENT);
        recent.map(|sample| sample.used_bytes).max().unwrap_or(0)
    }

    /// The size of the history now.
    #[must_use]
    pub fn past_bytes(self) -> f64 {
        stored_bytes(self.newest().past)
    }

    /// The mean rates in the `span` that ends at `age`.
    #[must_use]
    pub fn rates(self, age: f64, span: f64) -> Rates {
        let span = span.min(self.span() - age);
        if !self.has_rates() || span <= 0.0 {
            return Rates::default();
        }

        let rate = |counter: fn(&LoadSample) -> f64| {
            ((self.value_at(age, counter) - self.value_at(age + span, counter)) / span).max(0.0)
        };
        Rates {
            writes: rate(|sample| sample.written.unwrap_or_default().records as f64),
            written_bytes: rate(|sample| stored_bytes(sample.written)),
            superseded_bytes: rate(|sample| stored_bytes(sample.written) - stored_bytes(sample.live)),
            revisions: rate(|sample| sample.revisions as f64),
            requests: rate(|sample| sample.requests as f64),
        }
    }

    /// The times of the samples within `span` at which a whole `window` ends.
    pub(crate) fn window_ends(self, span: f64, window: f64) -> impl Iterator<Item = f64> {
        let oldest = (span.min(self.span()) - window).max(0.0);
        let ages = self.samples.iter().map(move |sample| self.age_of(sample));
        ages.filter(move |age| *age < oldest).chain([oldest])
    }

    /// The bytes of pages for each byte of records, when the database was largest within `span`. The ratio depends on how
    /// the records fit into pages, and on how many leases there are.
    pub(crate) fn density(self, span: f64) -> f64 {
        let recent = self.samples.iter().filter(|sample| self.age_of(sample) <= span);
        let largest = recent.max_by_key(|sample| sample.used_bytes).unwrap_or(self.newest());
        let records = stored_bytes(largest.live) + stored_bytes(largest.past);
        (largest.used_bytes as f64 / records.max(1.0)).clamp(1.0, DENSITY_MAX)
    }

    fn age_of(self, sample: &LoadSample) -> f64 {
        self.newest().millis.saturating_sub(sample.millis) as f64 / 1000.0
    }

    fn value_at(self, age: f64, value: fn(&LoadSample) -> f64) -> f64 {
        let later = self.samples.partition_point(|sample| self.age_of(sample) >= age);
        let (Some(before), Some(after)) = (self.samples[..later].last(), self.samples.get(later)) else {
            return value(&self.samples[later.saturating_sub(1)]);
        };
        let share = (self.age_of(before) - age) / (self.age_of(before) - self.age_of(after));
        value(before) + share * (value(after) - value(before))
    }
}

fn stored_bytes(total: Option<RecordTotal>) -> f64 {
    let RecordTotal { records, bytes } = total.unwrap_or_default();
    bytes as f64 + records as f64 * RECORD_OVERHEAD as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HistoryPolicy, project};

    #[test]
    fn short_burst_is_remembered_for_eight_days() {
        const BURST: u64 = 3 << 30;
        let written = |minute: u64| 60_000 * minute + BURST / 5 * minute.saturating_sub(1000).min(5);
        let total = |bytes: u64| {
            Some(RecordTotal {
                records: bytes / 10_000,
                bytes,
            })
        };
        let policy = HistoryPolicy {
            periodic_millis: 300_000,
            ..HistoryPolicy::default()
        };

        let mut samples = Vec::new();
        let mut predict_at = |minutes: &mut dyn Iterator<Item = u64>| {
            for minute in minutes {
                let past = written(minute) - written(minute.saturating_sub(5));
                let sample = LoadSample {
                    millis: minute * 60_000,
                    past: total(past),
                    used_bytes: past,
                    written: total(written(minute)),
                    ..LoadSample::default()
                };
                append(&mut samples, sample);
            }
            project(Series::new(&samples).expect("samples"), policy, 1.0).file() / BURST as f64
        };
        let days = |count: u64| 1000 + count * 1440;
        assert!(predict_at(&mut (0..1100).chain((1100..days(7)).step_by(10))) >= 1.0);
        assert!(predict_at(&mut (days(7)..days(9)).step_by(10)) < 0.5);
    }
}
