//! Verdicts on commit latency, and on the disk compared with its baseline.

use std::time::Duration;

use serde_json::json;

use super::disk::usable;
use super::{micros, millis, unknown};
use crate::checks::baseline::Percentiles;
use crate::checks::finding::{Finding, Verdict};
use crate::checks::fsync::{self, FsyncRound};
use crate::checks::measure::Measurements;
use crate::checks::measure_error::MeasureError;
use crate::config::{CheckId, Spec, TimeSpan};

const COMMIT_OK: TimeSpan = TimeSpan::from_millis(25);
const COMMIT_FAIL: TimeSpan = TimeSpan::from_millis(250);
/// A disk that is this many times slower than its baseline has changed.
const SLOWER_WARN: u64 = 4;
/// Latencies below this, in microseconds, depend on caches rather than on the disk.
const NOTICEABLE_US: u64 = 200;

pub(super) fn commit_p99(measured: &Measurements) -> Finding {
    let id = CheckId::DiskCommitP99;
    let threshold = format!("below {COMMIT_OK}, fails above {COMMIT_FAIL}");
    let (_, median) = match usable(&measured.commits) {
        Ok(usable) => usable,
        Err(why) => return unknown(id, &threshold, &why),
    };
    let (verdict, advice) = if median.p99 > COMMIT_FAIL.as_duration() {
        (
            Verdict::Fail,
            "use a faster disk, or move other write load off this one",
        )
    } else if median.p99 > COMMIT_OK.as_duration() {
        (
            Verdict::Warn,
            "expect delays of reads and compactions; look for other write load on this disk",
        )
    } else {
        (Verdict::Ok, "")
    };
    let value = format!(
        "{} (p50 {}, max {})",
        millis(median.p99),
        millis(median.p50),
        millis(median.max)
    );
    Finding::new(id, verdict, value, threshold)
        .advice(advice)
        .numbers(json!({ "p50_us": micros(median.p50), "p99_us": micros(median.p99) }))
}

pub(super) fn trend(spec: &Spec, measured: &Measurements) -> Finding {
    const THRESHOLD: &str = "less than 4 times slower than the baseline";
    let id = CheckId::DiskTrend;
    let Some(baseline) = measured.baseline else {
        let value = "no baseline yet; a check as root stores this measurement";
        return Finding::new(id, Verdict::Ok, value, THRESHOLD);
    };
    let first = timespec::format_utc(baseline.unix_seconds);
    let first = first.split('T').next().unwrap_or_default();
    let compared = [
        (
            "syncs",
            baseline.sync,
            &measured.fsync_rounds,
            spec.fsync_p99_warn.as_duration(),
        ),
        ("commits", baseline.commit, &measured.commits, COMMIT_OK.as_duration()),
    ]
    .into_iter()
    .filter_map(|(what, then, now, limit)| compare(what, then?, now, limit));
    let Some(worst) = compared.max_by_key(|compared| (compared.is_worse, compared.times)) else {
        return unknown(
            id,
            THRESHOLD,
            "the disk could not be measured now, or not for the baseline",
        );
    };
    let text = format!("{} on {first}", worst.text);
    let numbers = json!({ "times": worst.times, "since": baseline.unix_seconds });
    if worst.is_worse {
        Finding::new(id, Verdict::Warn, text, THRESHOLD)
            .advice("find out what changed (iostat -x 1, smartctl -a, the cloud's volume metrics); if you replaced the disk on purpose: provision check --new-baseline")
            .numbers(numbers)
    } else {
        Finding::new(id, Verdict::Ok, text, THRESHOLD).numbers(numbers)
    }
}

struct Comparison {
    is_worse: bool,
    times: u64,
    text: String,
}

fn compare(
    what: &str,
    then: Percentiles,
    now: &Result<Vec<FsyncRound>, MeasureError>,
    limit: Duration,
) -> Option<Comparison> {
    let now = fsync::median(now.as_ref().ok()?).filter(|round| round.writes > 0)?;
    let times = |now: u64, then: u64| now / then.max(1);
    let (p50, p99) = (micros(now.p50), micros(now.p99));
    let p50_worse = times(p50, then.p50_us) >= SLOWER_WARN && p50 > NOTICEABLE_US;
    let p99_worse = times(p99, then.p99_us) >= SLOWER_WARN && now.p99 > limit;
    let (name, now, then) = if p99_worse && !p50_worse {
        ("p99", p99, then.p99_us)
    } else {
        ("p50", p50, then.p50_us)
    };
    let in_millis = |micros: u64| format!("{:.2} ms", micros as f64 / 1000.0);
    let text = if p50_worse || p99_worse {
        let times = now as f64 / then.max(1) as f64;
        format!(
            "{what} {times:.1} times slower, {name} {}, was {}",
            in_millis(now),
            in_millis(then)
        )
    } else {
        format!("{what} {name} {}, was {}", in_millis(now), in_millis(then))
    };
    Some(Comparison {
        is_worse: p50_worse || p99_worse,
        times: times(now, then),
        text,
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{check, finding_of};
    use super::*;
    use crate::checks::baseline::Baseline;

    fn round(p50: Duration, p99: Duration) -> FsyncRound {
        FsyncRound {
            writes: 100,
            p50,
            p99,
            max: p99,
            total: p50 * 100,
        }
    }

    #[test]
    fn commit_latency_has_warn_and_fail_thresholds() {
        let id = CheckId::DiskCommitP99;
        let with = |p99| {
            let p99 = Duration::from_millis(p99);
            move |measured: &mut Measurements| measured.commits = Ok(vec![round(p99, p99); 3])
        };
        check(id, Verdict::Ok, with(25));
        check(id, Verdict::Warn, with(26));
        check(id, Verdict::Warn, with(250));
        check(id, Verdict::Fail, with(251));
        check(id, Verdict::Unknown, |measured| {
            measured.commits = Err(std::io::Error::other("denied").into());
        });
    }

    #[test]
    fn disk_slower_than_its_baseline_warns() {
        let id = CheckId::DiskTrend;
        let spread = |p50_us, p99_us| Some(Percentiles { p50_us, p99_us });
        let baseline = |sync, commit| Baseline {
            unix_seconds: 1_800_000_000,
            sync,
            commit,
        };
        let with = |sync, commit, p50, p99| {
            let round = round(Duration::from_micros(p50), Duration::from_micros(p99));
            move |measured: &mut Measurements| {
                measured.baseline = Some(baseline(sync, commit));
                measured.fsync_rounds = Ok(vec![round; 3]);
                measured.commits = Ok(vec![round; 3]);
            }
        };
        check(id, Verdict::Ok, |measured| measured.baseline = None);
        check(id, Verdict::Unknown, with(None, None, 400, 900));
        let usual = spread(500, 900);
        check(id, Verdict::Ok, with(usual, usual, 1999, 5000));
        check(id, Verdict::Warn, with(usual, usual, 2000, 5000));
        let (sync, commit) = (spread(1500, 5000), spread(500, 5000));
        check(id, Verdict::Warn, with(sync, commit, 2000, 5000));
        // A slower p99 alone causes a warning only if it also exceeds an absolute limit: 10 ms for syncs, 25 ms for
        // commits.
        check(id, Verdict::Ok, with(usual, None, 600, 9_000));
        check(id, Verdict::Warn, with(usual, None, 600, 11_000));
        check(id, Verdict::Ok, with(None, usual, 600, 24_000));
        // Very short latencies depend on caches, so a slowdown among them causes no warning.
        check(id, Verdict::Ok, with(spread(20, 50), None, 190, 400));
        let finding = finding_of("", id, with(usual, None, 2100, 5000));
        assert_eq!(
            finding.value,
            "syncs 4.2 times slower, p50 2.10 ms, was 0.50 ms on 2027-01-15"
        );
    }
}
