//! Measures which prefixes fill a store that is near its quota, for [`crate::space`], and logs them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mvcc::{MvccError, Revision};
use tonic::Status;

use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::space::growth::{GrowthTracker, Scan, WINDOW_PERCENT};
use crate::space::usage_tree::UsageTree;
use crate::space::{COMPACT_PERCENT, Cause, KEYS_PERCENT, MEASURE_PERCENT, percent, used_bytes};
use crate::sys::clock;
use crate::telemetry::logging::format_size;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A scan reads the whole store. It runs at once if the store is larger than at any earlier scan by this much, which
/// happens about 20 times on the way to the reserve, and not for the rise and fall between compactions.
const SCAN_STEP_PERCENT: u64 = 1;
/// Other scans follow a pause of this many times the duration of the last.
const PAUSE_FACTOR: u32 = 500;
/// Below this, earlier scans are dropped.
const FORGET_PERCENT: u64 = 50;

/// The state between scans.
struct Measurement {
    tracker: GrowthTracker,
    used_max: u64,
    /// The revision and the bytes in use at the last scan.
    last: (Revision, u64),
    not_before: Instant,
}

/// Runs until the future is dropped.
pub(crate) async fn run(member: Arc<LocalMember>) {
    let space = &member.space;
    let Some(quota) = space.quota else {
        return std::future::pending().await;
    };
    let step = percent(quota, SCAN_STEP_PERCENT);
    let start = percent(quota, MEASURE_PERCENT);
    let mut measurement: Option<Measurement> = None;
    let mut logged = BTreeSet::new();
    loop {
        let next = measurement.as_ref().map_or(start, |it| it.used_max + step);
        space.notify_at.store(next, Ordering::Relaxed);
        // Writes through other members do not notify.
        let _ = tokio::time::timeout(POLL_INTERVAL, space.has_grown.notified()).await;
        let used = used_bytes(&member.state().view);
        let position = (member.state().view.revision(), used);
        // The rate of growth also changes while nothing is written.
        let has_rate = space.filling.load().iter().any(|it| it.bytes_per_second > 0.0);
        let is_outdated = |it: &Measurement| (it.last != position || has_rate) && clock::monotonic() >= it.not_before;
        if used < start {
            measurement = measurement.filter(|_| used >= percent(quota, FORGET_PERCENT));
            space.filling.store(Arc::default());
        } else if used >= next || measurement.as_ref().is_some_and(is_outdated) {
            // After an error the member is stopping.
            measurement = measure(&member, quota, measurement).await.ok();
        }
        if let Some(measurement) = &mut measurement {
            // Within the reserve every rise needs a scan, because it may have a new cause.
            measurement.used_max = measurement.used_max.min(used.max(percent(quota, KEYS_PERCENT) - step));
        }
        log_changes(&member, quota, &mut logged);
    }
}

async fn measure(member: &LocalMember, quota: u64, before: Option<Measurement>) -> Result<Measurement, Status> {
    let view = member.state().view.clone();
    let used = used_bytes(&view);
    let mut kept = member.space.filling.load().to_vec();
    kept.retain(|it| it.cause == Cause::Keys && it.is_refused(used, quota));
    let scanned = run_blocking(move || {
        let started = clock::monotonic();
        let scan = Scan {
            tree: UsageTree::scan(&view)?,
            at: Some(started),
        };
        let used_max = before.as_ref().map_or(used, |it| it.used_max.max(used));
        let mut tracker = match before {
            Some(before) => before.tracker,
            // After a restart, there may be too little space left to measure the growth.
            None if used >= percent(quota, COMPACT_PERCENT) && !scan.tree.is_mostly_history() => {
                let tree = UsageTree::scan_without_newest(&view, percent(quota, 2 * WINDOW_PERCENT))?;
                GrowthTracker::new(quota, Scan { tree, at: None })
            }
            None => GrowthTracker::new(quota, scan.clone()),
        };
        let filling = tracker.update(scan, &kept);
        let took = clock::monotonic() - started;
        let measurement = Measurement {
            tracker,
            used_max,
            last: (view.revision(), used),
            not_before: started + took * PAUSE_FACTOR,
        };
        Ok((measurement, filling, took))
    });
    let (measurement, filling, took) = scanned
        .await?
        .map_err(|error: MvccError| member.handle_read_error(error))?;
    member.metrics.space.scan_seconds.inc_by(took.as_secs_f64());
    member.space.filling.store(Arc::new(filling));
    Ok(measurement)
}

/// `logged` has the prefixes of the last call, and whether each was refused.
fn log_changes(member: &LocalMember, quota: u64, logged: &mut BTreeSet<(Vec<u8>, Cause, bool)>) {
    let used = used_bytes(&member.state().view);
    let before = std::mem::take(logged);
    for filling in member.space.filling_prefixes(used) {
        let is_refused = filling.is_refused(used, quota);
        let entry = (filling.prefix.clone(), filling.cause, is_refused);
        if !before.contains(&entry) {
            let message = match filling.cause {
                Cause::Keys if is_refused && filling.prefix.is_empty() => {
                    "the store is nearly full; refusing all growth"
                }
                Cause::Keys if is_refused => "the store is nearly full; refusing growth under a prefix",
                Cause::History if is_refused => "the store is nearly full; refusing puts under a prefix",
                Cause::Keys => "a prefix is filling the store",
                Cause::History => "the history of a prefix is filling the store",
            };
            let per_minute = (filling.bytes_per_second * 60.0) as u64;
            tracing::warn!(
                prefix = %filling.prefix.escape_ascii(),
                size = format_size(filling.bytes),
                "growth-per-minute" = (per_minute > 0).then(|| format_size(per_minute)),
                "seconds-left" = filling.time_left(used, quota).map(|left| left.as_secs()),
                "{message}"
            );
        }
        logged.insert(entry);
    }
    for (prefix, ..) in before.difference(logged).filter(|(.., was_refused)| *was_refused) {
        tracing::info!(prefix = %prefix.escape_ascii(), "space is free again; accepting writes under a prefix");
    }
}
