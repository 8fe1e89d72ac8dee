//! Reports the execution of a plan with one line for each group of phases.

use std::time::Duration;

use provision_base::text::pluralize;

use super::steps::ExecutedStep;
use crate::output::{Output, StepLine, StepStatus};
use crate::setup::plan::{Phase, Step};

pub(super) struct PhaseSummary<'a> {
    remaining: &'a [Step],
    /// The steps since the last line, and their time.
    count: usize,
    elapsed: Duration,
}

impl<'a> PhaseSummary<'a> {
    pub(super) fn new(steps: &'a [Step]) -> Self {
        Self {
            remaining: steps,
            count: 0,
            elapsed: Duration::ZERO,
        }
    }

    /// Prints a line after the last step of a group. Returns false for a failure and its rollback, which need their own lines.
    pub(super) fn record(&mut self, executed: &ExecutedStep<'_>, output: &Output) -> bool {
        if executed.failed || self.remaining.first() != Some(executed.step) {
            self.remaining = &[];
            return false;
        }
        self.remaining = &self.remaining[1..];
        self.count += 1;
        self.elapsed += executed.elapsed;

        let (phase, subject) = group(executed.step);
        if self.remaining.first().is_none_or(|next| group(next).0 != phase) {
            output.step(&StepLine {
                status: StepStatus::Changed,
                phase,
                detail: &format!("{subject}: {}", pluralize(self.count, "step")),
                elapsed: Some(self.elapsed),
                facts: serde_json::Value::Null,
            });
            *self = Self::new(self.remaining);
        }
        true
    }
}

/// The name and the subject of a step's group.
fn group(step: &Step) -> (&'static str, &'static str) {
    match step.phase() {
        Phase::Verify | Phase::User | Phase::Dirs | Phase::Files | Phase::Pki | Phase::Units => {
            ("install", "files and units")
        }
        Phase::Reload => ("reload", "the server's settings"),
        Phase::Start | Phase::Wait => ("start", "the server"),
        Phase::Timers => ("timers", "maintenance and backups"),
    }
}
