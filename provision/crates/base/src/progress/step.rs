//! Progress that stays readable in a log: a line at the start and the end of a step, and heartbeat lines in between.

use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::clock;
use crate::output::{Output, StepStatus, print_stderr};

/// The interval between heartbeat lines; longer once a step has run for a minute.
const HEARTBEAT_INTERVAL_SHORT: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL_LONG: Duration = Duration::from_secs(30);
const LONG_STEP_THRESHOLD: Duration = Duration::from_secs(60);
/// The maximum number of characters shown from a child's output line.
const SHOWN_CHARACTERS_MAX: usize = 100;

/// A running step.
pub struct Step {
    phase: &'static str,
    what: String,
    started: Instant,
    last_heartbeat: Instant,
}

impl Step {
    /// Announces the step.
    pub fn start(phase: &'static str, what: impl Display) -> Self {
        let started = clock::now();
        let step = Self {
            phase,
            what: what.to_string(),
            started,
            last_heartbeat: started,
        };
        step.line(None, "", None);
        step
    }

    /// Call this often while the step runs; it prints a heartbeat line when one is due.
    pub fn tick(&mut self, latest: impl FnOnce() -> String) {
        let is_late = self.started.elapsed() > LONG_STEP_THRESHOLD;
        let interval = if is_late {
            HEARTBEAT_INTERVAL_LONG
        } else {
            HEARTBEAT_INTERVAL_SHORT
        };
        if self.last_heartbeat.elapsed() < interval {
            return;
        }
        self.last_heartbeat = clock::now();
        let latest = latest();
        // Packer's lines begin with a marker and the name of the Packer source. Strip the marker.
        let latest: String = latest
            .trim()
            .trim_start_matches("==> ")
            .chars()
            .take(SHOWN_CHARACTERS_MAX)
            .collect();
        self.line(None, &latest, Some(self.started.elapsed()));
    }

    /// Reports success and returns the step's duration.
    pub fn done(self, detail: impl Display) -> Duration {
        let elapsed = self.started.elapsed();
        self.line(Some(StepStatus::Ok), &detail.to_string(), Some(elapsed));
        elapsed
    }

    /// Reports failure; the caller prints the error itself.
    pub fn failed(self) {
        self.line(Some(StepStatus::Failed), "", Some(self.started.elapsed()));
    }

    /// Reports success or failure, according to `result`.
    pub fn finish<T, E>(self, result: &Result<T, E>) {
        let status = if result.is_ok() {
            Some(StepStatus::Ok)
        } else {
            Some(StepStatus::Failed)
        };
        self.line(status, "", Some(self.started.elapsed()));
    }

    fn line(&self, status: Option<StepStatus>, detail: &str, elapsed: Option<Duration>) {
        let separator = if detail.is_empty() { "" } else { ": " };
        print(
            status,
            self.phase,
            &format!("{}{separator}{detail}", self.what),
            elapsed,
        );
    }
}

/// Reports a step that is skipped because its result already exists.
pub fn skip(phase: &'static str, what: impl Display) {
    print(Some(StepStatus::Skipped), phase, &what.to_string(), None);
}

/// Reports a fact that is not a step.
pub fn note(phase: &'static str, what: impl Display) {
    print(None, phase, &what.to_string(), None);
}

/// Reports a problem that does not stop the work.
pub fn warn(phase: &'static str, what: impl Display) {
    print(Some(StepStatus::Warning), phase, &what.to_string(), None);
}

fn print(status: Option<StepStatus>, phase: &str, text: &str, elapsed: Option<Duration>) {
    print_stderr(&Output::for_stderr().format_step(status, phase, text, elapsed));
}
