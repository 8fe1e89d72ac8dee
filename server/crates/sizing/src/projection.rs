//! The largest size that a database will have.

use crate::history::Window;
use crate::samples::RECENT;
use crate::{DAY, HOUR, HistoryPolicy, MINUTE, Rates, Series, horizon};

/// The spans whose trends are extended. The last one stands for all samples.
const TREND_SPANS: [f64; 3] = [DAY, 30.0 * DAY, f64::INFINITY];
/// The file also has free pages: those that the last commits have replaced, and gaps that are too small for a value.
const FILE_PER_USED: f64 = 1.05;

/// A store at its largest, up to the horizon. Sizes are in bytes of pages.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Projection {
    /// In seconds from now.
    pub horizon: f64,
    pub live: f64,
    pub history: f64,
    /// The number of live keys.
    pub keys: f64,
    /// The number of records in the history.
    pub past_records: f64,
    /// The rates of the busiest hour.
    pub busiest: Rates,
    /// The mean rate at which the history grows between compactions, in bytes of records.
    pub history_per_second: f64,
    /// The mean rate of all writes but those of single imports.
    pub inflow_per_second: f64,
    /// The bytes of pages for each byte of records.
    pub density: f64,
}

impl Projection {
    /// The size of the database file.
    #[must_use]
    pub fn file(&self) -> f64 {
        (self.live + self.history) * FILE_PER_USED
    }
}

/// Projects the observed load, multiplied by `growth`, for a store that `policy` compacts.
#[must_use]
pub fn project(series: Series<'_>, policy: HistoryPolicy, growth: f64) -> Projection {
    let (ahead, mean) = (horizon(series.span()), series.rates(0.0, RECENT));
    let (live, history) = Window::all_of(policy)
        .into_iter()
        .map(|window| peak(series, window, growth))
        .min_by(|left, right| (left.0 + left.1).total_cmp(&(right.0 + right.1)))
        .unwrap_or_else(|| {
            let live = series.live_bytes(0.0) + largest_increase(series, |span| series.trend(span).live_bytes);
            (
                growth * live,
                growth * (series.past_bytes() + mean.superseded_bytes * ahead),
            )
        });

    let keys = series.newest().live.unwrap_or_default().records as f64;
    let density = series.density(RECENT);
    Projection {
        horizon: ahead,
        live: live * density,
        history: history * density,
        keys: keys * live / series.live_bytes(0.0).max(1.0),
        past_records: history * mean.writes / mean.written_bytes.max(f64::MIN_POSITIVE),
        busiest: busiest_hour(series).times(growth),
        history_per_second: growth * mean.superseded_bytes,
        inflow_per_second: growth * (mean.superseded_bytes + series.trend(RECENT).live_bytes.max(0.0)),
        density,
    }
}

/// The live data and the history, in bytes of records, at the time when they are largest together.
fn peak(series: Series<'_>, window: Window, growth: f64) -> (f64, f64) {
    let burst = burst_span(series, window.seconds);
    let live_slope = series.trend(RECENT).live_bytes;
    let recurrence = |age: f64| {
        let live = series.live_bytes(age) + live_slope * age;
        (live, series.rates(age, burst).superseded_bytes * window.seconds)
    };
    let (live, history) = series
        .window_ends(RECENT, burst)
        .map(recurrence)
        .fold(recurrence(0.0), |peak, other| {
            if other.0 + other.1 > peak.0 + peak.1 {
                other
            } else {
                peak
            }
        });

    let more_live = largest_increase(series, |span| series.trend(span).live_bytes);
    let higher_rate = largest_increase(series, |span| series.trend(span).superseded_rate.unwrap_or(0.0));
    let fixed = window.fixed_bytes(series.rates(0.0, RECENT));
    (
        growth * (live + more_live),
        growth * (history + higher_rate * window.seconds) + fixed,
    )
}

/// The most that one of the trends adds within its own horizon. A decline is not relied upon.
fn largest_increase(series: Series<'_>, slope_over: impl Fn(f64) -> f64) -> f64 {
    let increase = |span: f64| slope_over(span) * horizon(span.min(series.span()));
    TREND_SPANS.into_iter().map(increase).fold(0.0, f64::max)
}

fn busiest_hour(series: Series<'_>) -> Rates {
    let window = burst_span(series, HOUR);
    let rates = series.window_ends(RECENT, window).map(|age| series.rates(age, window));
    rates.fold(Rates::default(), |busiest, other| busiest.combine(other, f64::max))
}

/// The time over which the busiest `window` is measured. It is at most an eighth of the observed time, so that a quiet start
/// does not dilute the load. Less than a minute would only show in which batches leases expire and clients write.
fn burst_span(series: Series<'_>, window: f64) -> f64 {
    window.min((series.span() / 8.0).max(MINUTE)).min(series.span())
}

impl Rates {
    fn times(self, factor: f64) -> Rates {
        self.combine(self, |rate, _| rate * factor)
    }

    fn combine(self, other: Rates, combine: impl Fn(f64, f64) -> f64) -> Rates {
        Rates {
            writes: combine(self.writes, other.writes),
            written_bytes: combine(self.written_bytes, other.written_bytes),
            superseded_bytes: combine(self.superseded_bytes, other.superseded_bytes),
            revisions: combine(self.revisions, other.revisions),
            requests: combine(self.requests, other.requests),
        }
    }
}
