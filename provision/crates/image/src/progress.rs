//! Progress output on stderr: one line per step with its duration, and periodic heartbeat lines during long steps.

use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use provision_base::clock;

/// The interval between heartbeat lines; longer once a step has run for a minute.
const HEARTBEAT_INTERVAL_SHORT: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL_LONG: Duration = Duration::from_secs(30);
const LONG_STEP_THRESHOLD: Duration = Duration::from_secs(60);
/// The maximum number of characters shown from a child's output line.
const SHOWN_CHARACTERS_MAX: usize = 100;

/// A running step.
pub(super) struct Step {
    phase: &'static str,
    what: String,
    started: Instant,
    last_heartbeat: Instant,
}

impl Step {
    /// Announces the step.
    pub(super) fn start(phase: &'static str, what: impl Display) -> Self {
        let started = clock::now();
        let step = Self {
            phase,
            what: what.to_string(),
            started,
            last_heartbeat: started,
        };
        step.line("...", "", None);
        step
    }

    /// Call this often while the step runs; it prints a heartbeat line when one is due.
    pub(super) fn tick(&mut self, latest: impl FnOnce() -> String) {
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
        self.line("...", &latest, Some(self.started.elapsed()));
    }

    /// Reports success and returns the step's duration.
    pub(super) fn done(self, detail: impl Display) -> Duration {
        let elapsed = self.started.elapsed();
        self.line("ok", &detail.to_string(), Some(elapsed));
        elapsed
    }

    /// Reports failure; the caller prints the error itself.
    pub(super) fn failed(self) {
        self.line("FAIL", "", Some(self.started.elapsed()));
    }

    /// Reports success or failure, according to `result`.
    pub(super) fn finish<T, E>(self, result: &Result<T, E>) {
        let status = if result.is_ok() { "ok" } else { "FAIL" };
        self.line(status, "", Some(self.started.elapsed()));
    }

    fn line(&self, status: &str, detail: &str, elapsed: Option<Duration>) {
        let separator = if detail.is_empty() { "" } else { ": " };
        let time = elapsed
            .map(|time| format!("  ({:.1} s)", time.as_secs_f64()))
            .unwrap_or_default();
        print_line(&format!(
            "{}  {:<9}  {}{separator}{detail}{time}",
            coloured(status),
            self.phase,
            self.what
        ));
    }
}

/// Reports a step that is skipped because its result already exists.
pub(super) fn skip(phase: &'static str, what: impl Display) {
    print_line(&format!("{}  {phase:<9}  {what}", coloured("skip")));
}

/// Reports a fact that is not a step.
pub(super) fn note(phase: &'static str, what: impl Display) {
    print_line(&format!("{}  {phase:<9}  {what}", coloured("note")));
}

/// Reports a problem that does not stop the work.
pub(super) fn warn(what: impl Display) {
    print_line(&format!("{}  {what}", coloured("WARNING")));
}

/// Prints a line to stderr.
pub(super) fn print_line(line: &str) {
    // A write error on stderr cannot be reported anywhere.
    let _ = writeln!(std::io::stderr().lock(), "{line}");
}

fn coloured(status: &str) -> String {
    let colour = match status {
        "ok" => "32",
        "FAIL" => "31",
        "WARNING" => "33",
        _ => "2",
    };
    if std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none() {
        format!("\x1b[{colour}m{status:<4}\x1b[0m")
    } else {
        format!("{status:<4}")
    }
}
