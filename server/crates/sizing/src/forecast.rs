//! When a database will reach its quota, if nothing changes.

use std::fmt;

use crate::history::Window;
use crate::{DAY, HOUR, LoadRecord, MINUTE, Series, WEEK, describe_span, horizon};

/// Each of these spans gives its own forecast, so that a long quiet time does not hide a runaway. The last one stands for
/// all samples.
const SPANS: [f64; 5] = [5.0 * MINUTE, HOUR, DAY, 30.0 * DAY, f64::INFINITY];

/// Times are in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Forecast {
    NoQuota,
    Reached,
    /// Too little has been observed.
    Unknown,
    /// The load of the last `span` seconds leads there.
    Due {
        seconds: f64,
        span: f64,
    },
    /// The database grows, but reaches the quota only beyond the horizon of the observed `span`.
    BeyondHorizon {
        seconds: f64,
        span: f64,
    },
    /// The database does not grow beyond a size below the quota.
    Never {
        span: f64,
    },
}

#[must_use]
pub fn forecast(record: &LoadRecord) -> Forecast {
    if record.has_space_alarm || (1..=record.used_bytes).contains(&record.quota) {
        return Forecast::Reached;
    }
    if record.quota == 0 {
        return Forecast::NoQuota;
    }
    let Some(series) = Series::new(&record.samples).filter(|series| series.has_rates()) else {
        return Forecast::Unknown;
    };

    let observed = series.span();
    let estimates = SPANS
        .map(|span| span.min(observed))
        .map(|span| (time_left(record, series, span), span));
    let due = estimates.iter().filter_map(|(left, span)| match *left {
        TimeLeft::ByHistory(seconds) if *span == observed => Some((seconds, *span)),
        TimeLeft::ByHistory(seconds) | TimeLeft::ByGrowth(seconds) if seconds <= horizon(*span) => {
            Some((seconds, *span))
        }
        _ => None,
    });
    match (due.min_by(|left, right| left.0.total_cmp(&right.0)), estimates) {
        (Some((seconds, span)), _) => Forecast::Due { seconds, span },
        (None, [.., (TimeLeft::Unlimited, _)]) => Forecast::Never { span: observed },
        (None, [.., (TimeLeft::ByHistory(seconds) | TimeLeft::ByGrowth(seconds), span)]) => {
            Forecast::BeyondHorizon { seconds, span }
        }
    }
}

#[derive(Clone, Copy)]
enum TimeLeft {
    /// The history does not fit until its next compaction. That takes no trend, only a rate.
    ByHistory(f64),
    ByGrowth(f64),
    Unlimited,
}

/// The time until the quota is reached with the load of the last `span` seconds.
fn time_left(record: &LoadRecord, series: Series<'_>, span: f64) -> TimeLeft {
    let (rates, trend, density) = (series.rates(0.0, span), series.trend(span), series.density(span));
    let inflow = rates.superseded_bytes + trend.live_bytes.max(0.0);
    let until_full = (record.quota - record.used_bytes) as f64 / density / inflow;

    let policy = record.history.unwrap_or_default();
    let mut windows = Window::all_of(policy);
    if windows.is_empty() {
        // Without a compaction, every write stays.
        return if until_full.is_finite() {
            TimeLeft::ByGrowth(until_full)
        } else {
            TimeLeft::Unlimited
        };
    }
    windows.extend(
        policy
            .early_millis
            .map(|millis| Window::of_seconds(millis as f64 / 1000.0)),
    );

    let history = |window: &Window| window.fixed_bytes(rates) + rates.superseded_bytes * window.seconds;
    let window = windows
        .iter()
        .min_by(|left, right| history(left).total_cmp(&history(right)));
    let window = window.expect("there is a window");
    let room = record.quota as f64 / density - series.live_bytes(0.0) - history(window);
    let slope = trend.live_bytes + trend.superseded_rate.unwrap_or(0.0) * window.seconds;
    if room <= 0.0 && until_full.is_finite() {
        TimeLeft::ByHistory(until_full)
    } else if slope > 0.0 {
        TimeLeft::ByGrowth((room / slope).max(0.0))
    } else {
        TimeLeft::Unlimited
    }
}

impl Forecast {
    /// The time until the quota is reached, if the observed load gives one.
    #[must_use]
    pub fn seconds_left(self) -> Option<u64> {
        match self {
            Forecast::Reached => Some(0),
            Forecast::Due { seconds, .. } => Some(seconds as u64),
            Forecast::NoQuota | Forecast::Unknown | Forecast::BeyondHorizon { .. } | Forecast::Never { .. } => None,
        }
    }
}

impl fmt::Display for Forecast {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Forecast::NoQuota => write!(formatter, "There is no quota."),
            Forecast::Reached => write!(formatter, "The quota is used up."),
            Forecast::Unknown => write!(formatter, "Too little has been observed for a forecast."),
            Forecast::Due { seconds, span } => {
                let (left, span) = (describe_span(seconds), describe_span(span));
                write!(
                    formatter,
                    "At the load of the last {span}, the quota is reached in {left}."
                )
            }
            // The next days are worth a warning, even if the trend is not established.
            Forecast::BeyondHorizon { seconds, span } if seconds <= WEEK => {
                let (left, span) = (describe_span(seconds), describe_span(span));
                write!(
                    formatter,
                    "If the growth of only {span} went on, the quota would be reached in {left}."
                )
            }
            Forecast::BeyondHorizon { span, .. } => {
                let (ahead, span) = (describe_span(horizon(span)), describe_span(span));
                write!(
                    formatter,
                    "The database grows, but not to the quota within {ahead} (observed: {span})."
                )
            }
            Forecast::Never { span } => {
                let span = describe_span(span);
                write!(formatter, "At the load of the last {span}, the quota is not reached.")
            }
        }
    }
}
