//! The progress line without a terminal: heartbeat lines, so that short work prints nothing.

use std::cell::RefCell;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::heartbeat::Heartbeat;
use crate::clock;

/// Prints an activity, and the time since the work began.
type Print = dyn Fn(&str, Duration) + Send + Sync;

/// Prints the latest activity periodically, from the first [`LoggedProgress::set`] until it is cleared or dropped.
pub(super) struct LoggedProgress {
    interval: Duration,
    print: Arc<Print>,
    activity: Arc<Mutex<Activity>>,
    heartbeat: RefCell<Option<Heartbeat>>,
}

#[derive(Debug, Default)]
struct Activity {
    label: String,
    percent: Option<u64>,
}

impl LoggedProgress {
    pub(super) fn new(interval: Duration, print: impl Fn(&str, Duration) + Send + Sync + 'static) -> LoggedProgress {
        LoggedProgress {
            interval,
            print: Arc::new(print),
            activity: Arc::default(),
            heartbeat: RefCell::default(),
        }
    }

    /// A `total` of 0 means that the size of the work is unknown. A new label does not restart the heartbeat, or a
    /// series of short activities would be silent.
    pub(super) fn set(&self, label: &str, done: u64, total: u64) {
        let mut activity = self.activity.lock().unwrap_or_else(PoisonError::into_inner);
        label.clone_into(&mut activity.label);
        activity.percent = done.min(total).saturating_mul(100).checked_div(total);
        drop(activity);
        self.heartbeat.borrow_mut().get_or_insert_with(|| {
            let (print, activity, started) = (Arc::clone(&self.print), Arc::clone(&self.activity), clock::now());
            Heartbeat::start_early(self.interval, move || {
                let text = activity.lock().unwrap_or_else(PoisonError::into_inner).to_string();
                print(&text, started.elapsed());
            })
        });
    }

    pub(super) fn clear(&self) {
        self.heartbeat.take();
    }
}

impl fmt::Debug for LoggedProgress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.activity.fmt(formatter)
    }
}

impl fmt::Display for Activity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.percent {
            Some(percent) => write!(formatter, "{}: {percent} %", self.label),
            None => formatter.write_str(&self.label),
        }
    }
}
