//! Decides whether a defragmentation is currently worth the pause that it causes. Does no I/O.

use std::time::Duration;

use crate::client::{Alarm, MemberStatus};
use crate::config::{ByteSize, Defrag, TimeSpan};
use crate::host::maintenance::LastDefrag;

/// The copy rate assumed for the first run. It is that of a slow SSD, and covers both reading and writing.
const DEFAULT_COPY_RATE: ByteSize = ByteSize::from_mib(100);
/// Safety margin of a forecast, in percent.
const FORECAST_MARGIN_PERCENT: u32 = 20;
/// Once the database reaches this percentage of the quota, neither `min_interval` nor `max_pause` defers a run: a
/// database that rejects writes is worse than a pause.
const NEAR_QUOTA_PERCENT: u64 = 80;
/// The free space that the database copy needs, as a percentage of the data in use. The excess is a safety margin.
const COPY_SPACE_PERCENT: u64 = 120;

/// The threshold of `[defrag]` that the database does not reach.
#[derive(Debug, thiserror::Error)]
enum SkipReason {
    #[error("the database has {size}, less than defrag.min_size = {least}")]
    Size { size: String, least: ByteSize },
    #[error("{gain}, less than defrag.min_fragmentation = {least:.0} %")]
    Fragmentation { gain: String, least: f64 },
    #[error("{gain}, less than defrag.min_free = {least}")]
    FreeSpace { gain: String, least: ByteSize },
    #[error("the last run was {since} ago, less than defrag.min_interval = {least}")]
    Interval { since: TimeSpan, least: TimeSpan },
}

/// Everything that the decision depends on.
#[derive(Clone, Debug)]
pub(crate) struct DefragInputs<'a> {
    pub(crate) settings: &'a Defrag,
    pub(crate) status: &'a MemberStatus,
    pub(crate) alarms: &'a [Alarm],
    pub(crate) quota: ByteSize,
    /// Whether the member defragments in place, as holdfast does: it moves pages within its file, makes no copy, and
    /// does not block requests.
    pub(crate) in_place: bool,
    /// Free space on the file system of the database; absent if unknown.
    pub(crate) free_space: Option<ByteSize>,
    pub(crate) last: Option<LastDefrag>,
    pub(crate) unix_seconds: u64,
    /// Whether the file that disables defragmentation exists.
    pub(crate) disabled: bool,
    /// Whether an operator requested the run. If so, the thresholds, the minimum interval and the pause limit do not
    /// apply.
    pub(crate) forced: bool,
}

/// The decision, with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DefragDecision {
    Run {
        why: String,
        /// How long the member is expected to pause.
        forecast: Duration,
    },
    /// Defragmentation would not gain enough to be worthwhile.
    Skip { why: String },
    /// Defragmentation is worthwhile, but must wait for a later run.
    Defer { why: String },
    /// The member is unhealthy and must not be defragmented.
    Unhealthy { why: String },
}

/// The fraction of the database file that is free, 0 to 1.
pub(crate) fn fragmentation(status: &MemberStatus) -> f64 {
    let size = status.size.bytes();
    if size == 0 {
        return 0.0;
    }
    free(status).bytes() as f64 / size as f64
}

fn free(status: &MemberStatus) -> ByteSize {
    ByteSize::from_bytes(status.size.bytes().saturating_sub(status.in_use.bytes()))
}

pub(crate) fn decide_defrag(inputs: &DefragInputs<'_>) -> DefragDecision {
    let DefragInputs { status, alarms, .. } = inputs;
    if alarms.contains(&Alarm::Corrupt) {
        return DefragDecision::Unhealthy {
            why: "the CORRUPT alarm is raised".to_owned(),
        };
    }
    if status.leader_id.is_none() {
        return DefragDecision::Unhealthy {
            why: "it has no leader".to_owned(),
        };
    }
    if inputs.disabled {
        let path = crate::paths::DEFRAG_DISABLED;
        return DefragDecision::Skip {
            why: format!("{path} exists; remove it to allow defragmentation"),
        };
    }
    if status.is_learner {
        return DefragDecision::Skip {
            why: "a learner cannot be defragmented".to_owned(),
        };
    }
    let gain = match expected_gain(inputs) {
        Ok(gain) => gain,
        Err(reason) => {
            return DefragDecision::Skip {
                why: reason.to_string(),
            };
        }
    };
    let forecast = forecast(inputs);
    match reason_to_defer(inputs, forecast) {
        Some(why) => DefragDecision::Defer { why },
        None => DefragDecision::Run { why: gain, forecast },
    }
}

/// The expected gain, or why it is too small.
fn expected_gain(inputs: &DefragInputs<'_>) -> Result<String, SkipReason> {
    let DefragInputs { settings, status, .. } = inputs;
    let gain = format!(
        "{} of {} free ({:.0} %)",
        free(status).rounded(),
        status.size.rounded(),
        fragmentation(status) * 100.0
    );
    if inputs.forced {
        return Ok(gain);
    }
    if status.size < settings.min_size {
        return Err(SkipReason::Size {
            size: status.size.rounded(),
            least: settings.min_size,
        });
    }
    if fragmentation(status) < settings.min_fragmentation {
        let least = settings.min_fragmentation * 100.0;
        return Err(SkipReason::Fragmentation { gain, least });
    }
    if free(status) < settings.min_free {
        return Err(SkipReason::FreeSpace {
            gain,
            least: settings.min_free,
        });
    }
    if let Some(last) = inputs.last
        && !is_near_quota(inputs)
    {
        let since = inputs.unix_seconds.saturating_sub(last.unix_seconds);
        let since = TimeSpan::from_secs(since);
        if since < settings.min_interval {
            return Err(SkipReason::Interval {
                since,
                least: settings.min_interval,
            });
        }
    }
    Ok(gain)
}

fn is_near_quota(inputs: &DefragInputs<'_>) -> bool {
    let quota = inputs.quota.bytes();
    let size = inputs.status.size.bytes();
    quota > 0 && u128::from(size) * 100 >= u128::from(quota) * u128::from(NEAR_QUOTA_PERCENT)
}

fn forecast(inputs: &DefragInputs<'_>) -> Duration {
    if inputs.in_place {
        return Duration::ZERO;
    }
    let in_use = inputs.status.in_use;
    let estimate = inputs
        .last
        .and_then(|last| last.forecast(in_use))
        .unwrap_or_else(|| Duration::from_secs_f64(in_use.bytes() as f64 / DEFAULT_COPY_RATE.bytes() as f64));
    estimate + estimate * FORECAST_MARGIN_PERCENT / 100
}

fn reason_to_defer(inputs: &DefragInputs<'_>, forecast: Duration) -> Option<String> {
    let DefragInputs {
        settings,
        status,
        free_space,
        ..
    } = inputs;
    let needed = ByteSize::from_bytes(
        u64::try_from(u128::from(status.in_use.bytes()) * u128::from(COPY_SPACE_PERCENT) / 100).unwrap_or(u64::MAX),
    );
    if let Some(free_space) = free_space
        && !inputs.in_place
        && *free_space < needed
    {
        return Some(format!(
            "the disk has {} free, but a copy may need {}; free some space",
            free_space.rounded(),
            needed.rounded()
        ));
    }
    let too_long = forecast > settings.max_pause.as_duration();
    if too_long && !inputs.forced && !is_near_quota(inputs) {
        return Some(format!(
            "the member would pause for about {:.1} s, longer than defrag.max_pause = {}; choose a quiet time and run: provision defrag --now",
            forecast.as_secs_f64(),
            settings.max_pause
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::making::source;
    use crate::config::{Profile, Spec};

    const NOW: u64 = 10_000_000;

    fn status(size_mib: u64, in_use_mib: u64) -> MemberStatus {
        MemberStatus {
            size: ByteSize::from_mib(size_mib),
            in_use: ByteSize::from_mib(in_use_mib),
            ..source::tests::status(2, Some(2), 9)
        }
    }

    fn last(seconds_ago: u64) -> Option<LastDefrag> {
        Some(LastDefrag {
            unix_seconds: NOW - seconds_ago,
            size_before: 1,
            size_after: 1,
            in_use: 100 << 20,
            took_ms: 1000,
        })
    }

    #[track_caller]
    #[expect(clippy::needless_pass_by_value, reason = "each case creates its own")]
    fn check(status: MemberStatus, expected: &str, change: impl FnOnce(&mut DefragInputs<'_>)) {
        let spec = Spec::defaults(Profile::Prod);
        let mut inputs = DefragInputs {
            settings: &spec.defrag,
            status: &status,
            alarms: &[],
            quota: ByteSize::from_gib(2),
            in_place: false,
            free_space: Some(ByteSize::from_gib(10)),
            last: None,
            unix_seconds: NOW,
            disabled: false,
            forced: false,
        };
        change(&mut inputs);
        let decision = decide_defrag(&inputs);
        let text = format!("{decision:?}");
        assert!(text.contains(expected), "wanted {expected:?}, got {text}");
    }

    #[test]
    fn defrag_requires_large_fragmented_database() {
        check(
            status(200, 100),
            "Run { why: \"100.0 MiB of 200.0 MiB free (50 %)\"",
            |_| {},
        );
        check(status(99, 10), "defrag.min_size", |_| {});
        check(status(200, 120), "defrag.min_fragmentation", |_| {});
        check(status(110, 50), "defrag.min_free", |_| {});
        check(status(0, 0), "defrag.min_size", |_| {});
        check(status(99, 98), "Run", |c| c.forced = true);
    }

    #[test]
    fn defrag_respects_min_interval_unless_near_quota() {
        check(status(200, 100), "defrag.min_interval", |c| {
            c.last = last(3600);
        });
        check(status(200, 100), "Run", |c| c.last = last(7 * 86_400));
        check(status(1700, 100), "Run", |c| c.last = last(3600));
        check(status(200, 100), "Run", |c| {
            c.last = last(3600);
            c.forced = true;
        });
    }

    #[test]
    fn defrag_forecast_to_block_member_too_long_is_deferred_unless_near_quota() {
        // 600 MiB at 100 MiB/s, plus 20 percent.
        check(
            status(1200, 600),
            "Defer { why: \"the member would pause for about 7.2 s",
            |_| {},
        );
        check(status(1200, 600), "forecast: 7.2s", |c| c.forced = true);
        check(status(1700, 600), "Run", |_| {});
        // The forecast uses the copy rate of the last run. A rate of 100 MiB/s gives the same decision as the default
        // rate, and a rate ten times as high changes the decision.
        check(status(1200, 600), "Run", |c| {
            c.last = last(7 * 86_400).map(|last| LastDefrag { took_ms: 100, ..last });
        });
    }

    #[test]
    fn defrag_is_deferred_without_space_for_copy() {
        let free_space = |c: &mut DefragInputs<'_>| c.free_space = Some(ByteSize::from_mib(119));
        check(
            status(200, 100),
            "Defer { why: \"the disk has 119.0 MiB free",
            free_space,
        );
        check(status(200, 100), "Run", |c| c.free_space = None);
    }

    #[test]
    fn in_place_defrag_ignores_space_and_pause_limits() {
        check(status(1200, 600), "forecast: 0ns", |c| {
            c.in_place = true;
            c.free_space = Some(ByteSize::from_mib(1));
        });
        check(status(99, 10), "defrag.min_size", |c| c.in_place = true);
    }

    #[test]
    fn unhealthy_member_is_not_defragmented() {
        check(status(200, 100), "Unhealthy", |c| {
            c.alarms = &[Alarm::Corrupt];
        });
        let (mut leaderless, mut learner) = (status(200, 100), status(200, 100));
        leaderless.leader_id = None;
        check(leaderless, "Unhealthy", |_| {});
        learner.is_learner = true;
        check(learner, "Skip", |_| {});
        check(status(200, 100), "defrag.disabled", |c| {
            c.disabled = true;
            c.forced = true;
        });
        // A NOSPACE alarm does not prevent the run, because defragmentation is the way to recover from that alarm.
        check(status(200, 100), "Run", |c| c.alarms = &[Alarm::NoSpace]);
    }
}
