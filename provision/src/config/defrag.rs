//! `[defrag]`: when the database file is defragmented.

use super::load::Validator;
use super::raw::{RawDefrag, span_of, spanned_or};
use super::time_span::at_least_a_second;
use super::{ByteSize, Calendar, TimeSpan};

/// Schedule and conditions of the defragmentation.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Defrag {
    pub(crate) enabled: bool,
    pub(crate) on_calendar: Calendar,
    pub(crate) jitter: TimeSpan,
    pub(crate) min_size: ByteSize,
    /// The fraction (0 to 1) of the database file that must be free space before a defragmentation runs.
    pub(crate) min_fragmentation: f64,
    pub(crate) min_free: ByteSize,
    pub(crate) min_interval: TimeSpan,
    /// The timer does not defragment if the server is expected to pause for longer than this.
    pub(crate) max_pause: TimeSpan,
    pub(crate) timeout: TimeSpan,
}

pub(super) fn check_defrag(raw: &RawDefrag, validator: &mut Validator<'_>) -> Defrag {
    let min_fragmentation = spanned_or(raw.min_fragmentation.as_ref(), 0.45);
    if !(0.0..=1.0).contains(&min_fragmentation) {
        let message = format!("defrag.min_fragmentation = {min_fragmentation} must be 0 to 1");
        validator.reject(span_of(raw.min_fragmentation.as_ref()), message);
    }
    Defrag {
        enabled: raw.enabled.unwrap_or(true),
        on_calendar: Calendar::or_default(raw.on_calendar.as_ref(), "Sun 03:00"),
        jitter: raw.jitter.unwrap_or(TimeSpan::from_hours(1)),
        min_size: raw.min_size.unwrap_or(ByteSize::from_mib(100)),
        min_fragmentation,
        min_free: raw.min_free.unwrap_or(ByteSize::from_mib(64)),
        min_interval: raw.min_interval.unwrap_or(TimeSpan::from_hours(6 * 24)),
        max_pause: raw.max_pause.unwrap_or(TimeSpan::from_secs(5)),
        timeout: at_least_a_second("defrag.timeout", raw.timeout.as_ref(), 600, validator),
    }
}
