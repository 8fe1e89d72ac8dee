//! Whether a load grows.

use crate::{Series, WEEK};

/// The number of evenly spaced points through which a line is fitted.
const POINTS: u32 = 32;
/// A line counts only if this share more of the pairs of points rise than fall, or the reverse (Kendall's tau). A single
/// step reaches at most a half, and so does a cycle.
const AGREEMENT_MIN: f64 = 0.6;

/// The change of a load per second. It is 0 unless the samples show it throughout.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Trend {
    /// The change of the live data.
    pub live_bytes: f64,
    /// The change of [`Rates::superseded_bytes`](crate::Rates). Unknown before a week, because rates follow the time of day
    /// and the day of the week.
    pub superseded_rate: Option<f64>,
}

impl Series<'_> {
    /// The trend of the last `span` seconds.
    #[must_use]
    pub fn trend(self, span: f64) -> Trend {
        if !self.has_rates() {
            return Trend::default();
        }

        let span = span.min(self.span());
        let step = span / f64::from(POINTS);
        Trend {
            live_bytes: slope(step, |age| self.live_bytes(age)),
            superseded_rate: (span >= WEEK).then(|| slope(step, |age| self.rates(age, step).superseded_bytes)),
        }
    }
}

/// The Theil-Sen estimator: the median of the slopes between all pairs of points. An import or a cleanup does not move it.
fn slope(step: f64, value_at: impl Fn(f64) -> f64) -> f64 {
    let points = Vec::from_iter(
        (0..POINTS)
            .map(|index| f64::from(index) * step)
            .map(|age| (age, value_at(age))),
    );
    let mut slopes = Vec::new();
    for (index, (age, value)) in points.iter().enumerate() {
        for (older_age, older_value) in &points[index + 1..] {
            // Interpolation leaves rounding errors.
            let is_same = (value - older_value).abs() <= value.abs() * 1e-9;
            let change = if is_same { 0.0 } else { value - older_value };
            slopes.push(change / (older_age - age));
        }
    }

    let rising = slopes.iter().filter(|slope| **slope > 0.0).count();
    let falling = slopes.iter().filter(|slope| **slope < 0.0).count();
    if (rising.abs_diff(falling) as f64) < AGREEMENT_MIN * slopes.len() as f64 {
        return 0.0;
    }
    slopes.sort_unstable_by(f64::total_cmp);
    slopes[slopes.len() / 2]
}
