//! A member's samples, and the rates between them.

use crate::{DAY, LoadSample, RecordTotal, YEAR};

/// What a record takes besides its encoding: its revision as the key, an element of a leaf, and a checksum.
pub const RECORD_OVERHEAD: u64 = 17 + 16 + 8;

/// With a sample each minute, those of yesterday are then less than an hour apart, and those of last week some hours.
const SAMPLES_MAX: usize = 512;
const AGE_MAX: f64 = YEAR + 30.0 * DAY;
/// A shorter span gives no rate.
const SPAN_MIN: f64 = 2.0;
/// Pages are rarely less than half full for long, because the server packs them. An almost empty file has a higher ratio.
const DENSITY_MAX: f64 = 2.5;

/// Adds the newest sample. To stay within a fixed number, it drops the one whose neighbours are closest for their age.
pub fn append(samples: &mut Vec<LoadSample>, newest: LoadSample) {
    let age = |sample: &LoadSample| newest.millis.saturating_sub(sample.millis) as f64 / 1000.0;
    samples.retain(|sample| age(sample) <= AGE_MAX);
    samples.push(newest);

    if samples.len() > SAMPLES_MAX {
        let gap = |index: usize| 1.0 - age(&samples[index + 1]) / age(&samples[index - 1]).max(f64::MIN_POSITIVE);
        let is_restart = |index: usize| samples[index - 1].millis == samples[index + 1].millis;
        let cost = |index: usize| if is_restart(index) { 0.0 } else { gap(index) };
        let densest = (1..samples.len() - 1).min_by(|left, right| cost(*left).total_cmp(&cost(*right)));
        samples.remove(densest.expect("there are many samples"));
    }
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
