//! Progress output on stderr: one line per step with its duration, and periodic heartbeat lines during long steps.

use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use ground::clock;

/// The interval between heartbeat lines; longer once a step has run for a minute.
const SIGN_INTERVAL_FIRST: Duration = Duration::from_secs(10);
const SIGN_INTERVAL_LATER: Duration = Duration::from_secs(30);
const LATER: Duration = Duration::from_secs(60);
/// The maximum number of characters shown from a child's output line.
const SHOWN_CHARACTERS_MAX: usize = 100;

/// A running step.
pub(super) struct Step {
    phase: &'static str,
    what: String,
    began: Instant,
    last_sign: Instant,
}

impl Step {
    /// Announces the step.
    pub(super) fn begin(phase: &'static str, what: impl Display) -> Self {
        let began = clock::now();
        let step = Self {
            phase,
            what: what.to_string(),
            began,
            last_sign: began,
        };
        step.line("...", "", None);
        step
    }

    /// Call this often while the step runs; it prints a heartbeat line when one is due.
    pub(super) fn tick(&mut self, latest: impl FnOnce() -> String) {
        let is_late = self.began.elapsed() > LATER;
        let interval = if is_late {
            SIGN_INTERVAL_LATER
        } else {
            SIGN_INTERVAL_FIRST
        };
        if self.last_sign.elapsed() < interval {
            return;
        }
        self.last_sign = clock::now();
        let latest = latest();
        // Packer's lines begin with the name of its source.
        let latest = latest.trim().trim_start_matches("==> ");
        let latest: String = latest.chars().take(SHOWN_CHARACTERS_MAX).collect();
        self.line("...", &latest, Some(self.began.elapsed()));
    }

    /// Reports success and returns the step's duration.
    pub(super) fn done(self, detail: impl Display) -> Duration {
        let elapsed = self.began.elapsed();
        self.line("ok", &detail.to_string(), Some(elapsed));
        elapsed
    }

    /// Reports failure; the caller prints the error itself.
    pub(super) fn failed(self) {
        self.line("FAIL", "", Some(self.began.elapsed()));
    }

    fn line(&self, verdict: &str, detail: &str, elapsed: Option<Duration>) {
        let separator = if detail.is_empty() { "" } else { ": " };
        let time = elapsed
            .map(|time| format!("  ({:.1} s)", time.as_secs_f64()))
            .unwrap_or_default();
        say(&format!(
            "{}  {:<9}  {}{separator}{detail}{time}",
            coloured(verdict),
            self.phase,
            self.what
        ));
    }
}

/// Reports a step that is skipped because its result already exists.
pub(super) fn skip(phase: &'static str, what: impl Display) {
    say(&format!("{}  {phase:<9}  {what}", coloured("skip")));
}

/// Prints a line to stderr.
pub(super) fn say(line: &str) {
    // A write error on stderr cannot be reported anywhere.
    let _ = writeln!(std::io::stderr().lock(), "{line}");
}

fn coloured(verdict: &str) -> String {
    let colour = match verdict {
        "ok" => "32",
        "FAIL" => "31",
        _ => "2",
    };
    if std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none() {
        format!("\x1b[{colour}m{verdict:<4}\x1b[0m")
    } else {
        format!("{verdict:<4}")
    }
}
