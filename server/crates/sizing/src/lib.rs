//! Predicts the size of a database from samples of its load. The server and `provision` share this model.
//!
//! A compaction at revision C leaves the keys that were live at C, and everything that was written since. So the
//! database is largest just before the next compaction. It then has the live data, and the records that were superseded
//! within a *window*, which the [`HistoryPolicy`] determines:
//!
//! ```text
//! size = (live data + superseded bytes per second × window) × pages per byte
//! ```
//!
//! All three quantities are measured. A trend is extended to at most [`HORIZON_FACTOR`] times the span that shows it.
//! This crate does no I/O, and reads no clock.

mod forecast;
mod history;
mod projection;
mod samples;
#[cfg(test)]
mod tests;
mod trend;

pub use forecast::{Forecast, forecast};
pub use history::{KUBERNETES_INTERVAL, PERIODIC_INTERVAL_MAX, REVISION_INTERVAL};
pub use projection::{Projection, project};
pub use proto::holdfastpb::{HistoryPolicy, LoadRecord, LoadSample, RecordTotal};
pub use samples::{RECORD_OVERHEAD, Rates, Series, append};
pub use trend::Trend;

/// The units of spans, which are in seconds.
pub const MINUTE: f64 = 60.0;
pub const HOUR: f64 = 60.0 * MINUTE;
pub const DAY: f64 = 24.0 * HOUR;
pub const WEEK: f64 = 7.0 * DAY;
pub const YEAR: f64 = 365.0 * DAY;

/// A month of observation says something about a year, and five minutes about an hour.
pub const HORIZON_FACTOR: f64 = 12.0;

/// How many seconds ahead the trend of a span reaches.
#[must_use]
pub fn horizon(span: f64) -> f64 {
    (span * HORIZON_FACTOR).min(YEAR)
}

/// A span in words, such as "3 days". It is rounded, because no measurement here is more exact.
#[must_use]
pub fn describe_span(seconds: f64) -> String {
    let units = [("day", DAY), ("hour", HOUR), ("minute", MINUTE)];
    let fits = |(_, unit): &(&str, f64)| seconds >= 2.0 * unit || (seconds / unit - 1.0).abs() < 0.02;
    let (name, unit) = units.into_iter().find(fits).unwrap_or(("second", 1.0));
    match (seconds / unit).round() as u64 {
        1 => format!("1 {name}"),
        count => format!("{count} {name}s"),
    }
}
