//! Progress that stays readable in a log: a line at the start and the end of a step, and heartbeat lines in between.

use std::fmt::Display;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::heartbeat::{HEARTBEAT_INTERVAL, Heartbeat};
use crate::clock;
use crate::output::{Output, StepStatus, print_stderr};

/// The maximum number of characters shown of an activity.
const SHOWN_CHARACTERS_MAX: usize = 100;

/// A running step. It prints heartbeat lines until it ends or is dropped.
pub struct Step {
    state: Arc<StepState>,
    heartbeat: Heartbeat,
}

struct StepState {
    phase: &'static str,
    what: String,
    started: Instant,
    activity: Mutex<String>,
}

impl Step {
    /// Announces the step.
    pub fn start(phase: &'static str, what: impl Display) -> Self {
        let state = Arc::new(StepState {
            phase,
            what: what.to_string(),
            started: clock::now(),
            activity: Mutex::default(),
        });
        note(phase, &state.what);
        let shared = Arc::clone(&state);
        let heartbeat = Heartbeat::start(HEARTBEAT_INTERVAL, move || {
            let activity = shared.activity.lock().unwrap_or_else(PoisonError::into_inner).clone();
            shared.print(None, &activity);
        });
        Self { state, heartbeat }
    }

    /// Runs `work` as a step.
    pub fn run<T, E>(phase: &'static str, what: impl Display, work: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let step = Self::start(phase, what);
        let result = work();
        step.finish(&result);
        result
    }

    /// Sets the activity that the following heartbeat lines name.
    pub fn set_activity(&self, activity: &str) {
        let shown = activity.trim().chars().take(SHOWN_CHARACTERS_MAX).collect();
        *self.state.activity.lock().unwrap_or_else(PoisonError::into_inner) = shown;
    }

    /// Reports success and returns the step's duration.
    pub fn done(self, detail: impl Display) -> Duration {
        self.end(StepStatus::Ok, &detail.to_string())
    }

    /// Reports failure; the caller prints the error itself.
    pub fn failed(self) {
        self.end(StepStatus::Failed, "");
    }

    /// Reports success or failure, according to `result`.
    pub fn finish<T, E>(self, result: &Result<T, E>) {
        if result.is_ok() {
            self.done("");
        } else {
            self.failed();
        }
    }

    fn end(self, status: StepStatus, detail: &str) -> Duration {
        drop(self.heartbeat);
        self.state.print(Some(status), detail);
        self.state.started.elapsed()
    }
}

impl StepState {
    fn print(&self, status: Option<StepStatus>, detail: &str) {
        let separator = if detail.is_empty() { "" } else { ": " };
        let text = format!("{}{separator}{detail}", self.what);
        print(status, self.phase, &text, Some(self.started.elapsed()));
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
