//! How much history each kind of compaction leaves.

use std::time::Duration;

use crate::{HistoryPolicy, Rates};

/// The time between two compactions by revisions.
pub const REVISION_INTERVAL: Duration = Duration::from_mins(5);
/// The longest time between two periodic compactions. With a shorter retention, the interval equals the retention.
pub const PERIODIC_INTERVAL_MAX: Duration = Duration::from_hours(1);
/// The default of kube-apiserver's flag `etcd-compaction-interval`.
pub const KUBERNETES_INTERVAL: Duration = Duration::from_mins(5);

/// A periodic compaction is late by up to a tenth of its interval.
const LATENESS: f64 = 1.1;

/// The history just before a compaction: a number of revisions, and then the writes of some time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) revisions: f64,
    pub(crate) seconds: f64,
}

impl Window {
    /// One window for each regular compaction. The one with the least history applies.
    pub(crate) fn all_of(policy: HistoryPolicy) -> Vec<Window> {
        let mut windows = Vec::new();
        if policy.periodic_millis > 0 {
            let retention = policy.periodic_millis as f64 / 1000.0;
            let interval = retention.min(PERIODIC_INTERVAL_MAX.as_secs_f64());
            windows.push(Window::of_seconds(retention + interval * LATENESS));
        }
        if policy.revisions > 0 {
            windows.push(Window {
                revisions: policy.revisions as f64,
                seconds: REVISION_INTERVAL.as_secs_f64(),
            });
        }
        if policy.kubernetes_millis > 0 {
            // The API server compacts at the revision that it has seen one interval earlier.
            windows.push(Window::of_seconds(2.0 * policy.kubernetes_millis as f64 / 1000.0));
        }
        windows
    }

    pub(crate) fn of_seconds(seconds: f64) -> Window {
        Window {
            revisions: 0.0,
            seconds,
        }
    }

    /// The part of the history that does not depend on how fast the writes come.
    pub(crate) fn fixed_bytes(self, mean: Rates) -> f64 {
        if mean.revisions > 0.0 {
            self.revisions * mean.superseded_bytes / mean.revisions
        } else {
            0.0
        }
    }
}
