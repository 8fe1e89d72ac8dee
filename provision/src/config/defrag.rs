//! `[defrag]`: when the database file is defragmented.

use super::calendar::UNIT_GRACE;
use super::load::Validator;
use super::raw::{RawDefrag, span_of, spanned_or};
use super::time_span::at_least_a_second;
use super::{ByteSize, Calendar, TimeSpan};

/// Largest cluster size that the time limit of a run allows for.
const MEMBERS_MAX: u32 = 7;
/// The default of `min_interval` for a weekly or rarer schedule.
const DEFAULT_INTERVAL_MAX: TimeSpan = TimeSpan::from_hours(6 * 24);
/// The start of daylight saving time shortens an interval by this much.
const CLOCK_SHIFT: TimeSpan = TimeSpan::from_hours(1);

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
    /// The time limit of a scheduled run, in which one host defragments all members, one after the other.
    pub(crate) run_limit: TimeSpan,
}

impl Defrag {
    /// A warning if `min_interval` can skip scheduled runs. The default never does.
    pub(crate) fn schedule_conflict(&self) -> Option<String> {
        let gap = self.on_calendar.shortest_gap(self.jitter)?;
        (self.enabled && self.min_interval > gap).then(|| {
            format!(
                "defrag.min_interval = \"{}\" can skip runs of defrag.on_calendar = \"{}\"; \
                 remove defrag.min_interval, and it follows the schedule",
                self.min_interval, self.on_calendar
            )
        })
    }
}

/// The default of `min_interval`, in whole hours. It is at most the time from the latest end of one scheduled run to the
/// earliest start of the next, so a scheduled run never causes the next one to be skipped.
fn default_min_interval(on_calendar: &Calendar, jitter: TimeSpan, run_limit: TimeSpan) -> TimeSpan {
    let Some(gap) = on_calendar.shortest_gap(jitter) else {
        return DEFAULT_INTERVAL_MAX;
    };
    let idle = gap.minus(run_limit).minus(CLOCK_SHIFT);
    TimeSpan::from_hours(idle.as_duration().as_secs() / 3600).min(DEFAULT_INTERVAL_MAX)
}

pub(super) fn check_defrag(raw: &RawDefrag, rolling_pause: TimeSpan, validator: &mut Validator<'_>) -> Defrag {
    let min_fragmentation = spanned_or(raw.min_fragmentation.as_ref(), 0.45);
    if !(0.0..=1.0).contains(&min_fragmentation) {
        let message = format!("defrag.min_fragmentation = {min_fragmentation} must be 0 to 1");
        validator.reject(span_of(raw.min_fragmentation.as_ref()), message);
    }

    let on_calendar = Calendar::or_default(raw.on_calendar.as_ref(), "Sun 03:00 UTC");
    let jitter = raw.jitter.unwrap_or(TimeSpan::from_hours(1));
    let timeout = at_least_a_second("defrag.timeout", raw.timeout.as_ref(), 600, validator);
    let run_limit = (0..MEMBERS_MAX).fold(UNIT_GRACE, |limit, _| limit.plus(timeout).plus(rolling_pause));
    let min_interval = raw
        .min_interval
        .unwrap_or_else(|| default_min_interval(&on_calendar, jitter, run_limit));
    Defrag {
        enabled: raw.enabled.unwrap_or(true),
        on_calendar,
        jitter,
        min_size: raw.min_size.unwrap_or(ByteSize::from_mib(100)),
        min_fragmentation,
        min_free: raw.min_free.unwrap_or(ByteSize::from_mib(64)),
        min_interval,
        max_pause: raw.max_pause.unwrap_or(TimeSpan::from_secs(5)),
        timeout,
        run_limit,
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;

    fn defrag(settings: &str) -> Defrag {
        let spec = crate::config::parse(&format!("[defrag]\n{settings}"), None);
        spec.expect(settings).defrag
    }

    #[test]
    fn default_min_interval_follows_the_schedule() {
        assert_eq!(defrag("").min_interval.to_string(), "6d");
        for (schedule, expected) in [
            ("Sat 02:00", "6d"),
            ("monthly", "6d"),
            ("*-02-30", "6d"),
            ("Mon,Thu 02:00", "2d19h"),
            ("daily", "19h"),
            ("hourly", "0s"),
            ("*:*:0/5", "0s"),
        ] {
            let found = defrag(&format!("on_calendar = '{schedule}'"));
            assert_eq!(found.min_interval.to_string(), expected, "{schedule}");
        }
    }

    #[test]
    fn explicit_min_interval_is_kept_and_a_conflict_is_named() {
        let daily = defrag("on_calendar = 'daily'\nmin_interval = '6d'");
        assert_eq!(daily.min_interval.to_string(), "6d");
        let warning = daily.schedule_conflict().expect("a conflict");
        assert!(warning.contains("\"6d\"") && warning.contains("\"daily\""), "{warning}");

        for (settings, conflicts) in [
            ("min_interval = '6d'", false),
            ("min_interval = '7d'", true),
            ("on_calendar = 'daily'\nmin_interval = '22h'", false),
            ("on_calendar = 'daily'\nmin_interval = '22h'\njitter = '3h'", true),
            ("on_calendar = 'daily'\nmin_interval = '6d'\nenabled = false", false),
        ] {
            assert_eq!(defrag(settings).schedule_conflict().is_some(), conflicts, "{settings}");
        }
    }

    proptest! {
        /// The worst case: one host starts late and takes as long as its unit allows, the clock is put forward, and another
        /// host starts the next run without a delay.
        #[test]
        fn default_min_interval_skips_no_scheduled_run(
            days in btree_set(0..7u64, 1..4),
            hours in btree_set(0..24u64, 1..3),
            minutes in btree_set(0..60u64, 1..3),
            jitter_minutes in prop_oneof![0..180u64, 0..20_000u64],
            timeout_minutes in prop_oneof![1..30u64, 1..600u64],
        ) {
            let names = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
            let weekdays = Vec::from_iter(days.iter().map(|day| names[*day as usize])).join(",");
            let [hour_list, minute_list] = [&hours, &minutes].map(|set| Vec::from_iter(set.iter().map(u64::to_string)).join(","));
            let found = defrag(&format!(
                "on_calendar = '{weekdays} {hour_list}:{minute_list}'\njitter = '{jitter_minutes}m'\ntimeout = '{timeout_minutes}m'"
            ));
            prop_assert_eq!(found.schedule_conflict(), None);

            let mut starts = Vec::new();
            for day in (0..14).filter(|day| days.contains(&(day % 7))) {
                for hour in &hours {
                    starts.extend(minutes.iter().map(|minute| 60 * (60 * (24 * day + hour) + minute)));
                }
            }
            let seconds = |span: TimeSpan| span.as_duration().as_secs();
            let delay = seconds(found.on_calendar.jitter(found.jitter)) + 60;
            for pair in starts.windows(2) {
                let end = pair[0] + delay + seconds(found.run_limit);
                let since = pair[1].saturating_sub(end + 3600);
                prop_assert!(since >= seconds(found.min_interval), "{since} s, {found:?}");
            }
        }
    }
}
