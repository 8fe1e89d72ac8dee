//! Progress of long work: lines on stderr, redrawn in place on a terminal.

mod heartbeat;
mod logged;
mod step;

pub use step::{Step, note, skip, warn};

use std::cell::RefCell;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use self::heartbeat::{HEARTBEAT_INTERVAL, Heartbeat};
use self::logged::LoggedProgress;
use crate::clock;
use crate::output::{Output, sanitize};

const BYTES: &str = "...      {prefix:<11}  {msg}  [{wide_bar}] {percent:>3} % of {total_bytes}, {eta} left";
const COUNTED: &str = "...      {prefix:<11}  {msg}  [{wide_bar}] {percent:>3} % of {human_len}";
const UNKNOWN: &str = "...      {prefix:<11}  {elapsed:>4}  {wide_msg}";
/// The redraw interval; short enough to show that the work continues.
const TICK: Duration = Duration::from_secs(1);

/// A progress line, which is removed from the terminal on drop.
#[derive(Debug)]
pub struct ProgressLine {
    phase: &'static str,
    screen: MultiProgress,
    line: RefCell<ProgressBar>,
    /// Replaces the line where there is no terminal.
    logged: Option<LoggedProgress>,
}

impl ProgressLine {
    /// Creates a progress line. It should be shown only on a terminal, because a log would keep every redraw.
    pub fn new(phase: &'static str, is_shown: bool) -> ProgressLine {
        ProgressLine::with_target(
            phase,
            if is_shown {
                ProgressDrawTarget::stderr()
            } else {
                ProgressDrawTarget::hidden()
            },
        )
    }

    /// Creates a progress line for a log, which prints heartbeat lines.
    pub(crate) fn logged(phase: &'static str, output: Output) -> ProgressLine {
        let print = move |text: &str, elapsed| output.progress(&output.format_step(None, phase, text, Some(elapsed)));
        let mut line = ProgressLine::new(phase, false);
        line.logged = Some(LoggedProgress::new(HEARTBEAT_INTERVAL, print));
        line
    }

    fn with_target(phase: &'static str, target: ProgressDrawTarget) -> ProgressLine {
        ProgressLine {
            phase,
            screen: MultiProgress::with_draw_target(target),
            line: RefCell::new(ProgressBar::hidden()),
            logged: None,
        }
    }

    /// Whether the line is shown. If not, callers need not determine the progress.
    pub fn is_shown(&self) -> bool {
        self.logged.is_some() || !self.screen.is_hidden()
    }

    /// Shows the current activity, for work of unknown size.
    pub fn message(&self, label: &str) {
        if let Some(logged) = &self.logged {
            logged.set(label, 0, 0);
        } else if self.is_new(label) {
            let line = self.start(UNKNOWN, label, 0);
            line.force_draw();
            line.enable_steady_tick(TICK);
        }
    }

    /// Shows that `done` of `total` bytes are complete. Cheap enough to call for every chunk.
    pub fn bytes(&self, label: &str, done: u64, total: u64) {
        self.show_progress(BYTES, label, done, total);
    }

    /// Like [`ProgressLine::bytes`], but counts items instead of bytes.
    pub fn count(&self, label: &str, done: u64, total: u64) {
        self.show_progress(COUNTED, label, done, total);
    }

    /// Removes the line.
    pub fn clear(&self) {
        if let Some(logged) = &self.logged {
            logged.clear();
        }
        self.line.replace(ProgressBar::hidden()).finish_and_clear();
    }

    fn show_progress(&self, template: &str, label: &str, done: u64, total: u64) {
        if let Some(logged) = &self.logged {
            return logged.set(label, done, total);
        }
        if !self.is_shown() {
            return;
        }
        if total == 0 {
            return self.message(label);
        }
        if self.is_new(label) || self.line.borrow().length() != Some(total) {
            self.start(template, label, total);
        }
        self.line.borrow().set_position(done);
    }

    fn is_new(&self, label: &str) -> bool {
        self.is_shown() && self.line.borrow().message() != label
    }

    fn start(&self, template: &str, label: &str, total: u64) -> ProgressBar {
        self.clear();
        let style = ProgressStyle::with_template(template).expect("our templates are valid");
        let line = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::hidden())
            .with_style(style.progress_chars("=> "))
            .with_prefix(self.phase)
            .with_message(label.to_owned());
        let line = self.screen.add(line);
        self.line.replace(line.clone());
        line
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The progress of several hosts. Its rows can be used from different threads.
#[derive(Debug)]
pub struct ProgressTable<'a> {
    output: &'a Output,
    phase: &'a str,
    /// `None` without a terminal.
    screen: Option<MultiProgress>,
}

/// The progress of one host, which is removed from the terminal on drop.
#[derive(Debug)]
pub struct ProgressRow<'a> {
    table: &'a ProgressTable<'a>,
    name: &'a str,
    line: ProgressBar,
    /// Without a terminal, this repeats the current activity.
    heartbeat: Mutex<Option<Heartbeat>>,
}

impl<'a> ProgressTable<'a> {
    pub(crate) fn new(output: &'a Output, phase: &'a str, is_drawn: bool) -> ProgressTable<'a> {
        ProgressTable {
            output,
            phase,
            screen: is_drawn.then(MultiProgress::new),
        }
    }

    /// Adds a row for the host `name`.
    pub fn row(&'a self, name: &'a str) -> ProgressRow<'a> {
        let style = ProgressStyle::with_template(UNKNOWN).expect("our templates are valid");
        let mut line = ProgressBar::hidden()
            .with_style(style)
            .with_prefix(self.phase.to_owned())
            .with_message(name.to_owned());
        if let Some(screen) = &self.screen {
            line = screen.add(line);
            line.enable_steady_tick(TICK);
        }
        ProgressRow {
            table: self,
            name,
            line,
            heartbeat: Mutex::default(),
        }
    }
}

impl ProgressRow<'_> {
    /// Shows the current activity, unless it is the same as before.
    pub fn show(&self, text: &str) {
        let text = format!("{}: {}", self.name, sanitize(text).replace('\n', " "));
        if self.table.screen.is_none() && self.line.message() != text {
            let (output, phase, text) = (self.table.output.clone(), self.table.phase.to_owned(), text.clone());
            let print = move |elapsed| output.progress(&output.format_step(None, &phase, &text, elapsed));
            let mut heartbeat = self.heartbeat.lock().unwrap_or_else(PoisonError::into_inner);
            *heartbeat = None;
            print(None);
            let started = clock::now();
            let repeat = move || print(Some(started.elapsed()));
            *heartbeat = Some(Heartbeat::start(HEARTBEAT_INTERVAL, repeat));
        }
        self.line.set_message(text);
    }
}

impl Drop for ProgressRow<'_> {
    fn drop(&mut self) {
        self.line.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use indicatif::InMemoryTerm;

    use super::*;

    #[test]
    fn bar_without_terminal_repeats_its_activity_until_cleared() {
        let (sender, lines) = std::sync::mpsc::channel();
        let print = move |text: &str, _| sender.send(text.to_owned()).expect("it is read");
        let mut bar = ProgressLine::new("backup", false);
        bar.logged = Some(LoggedProgress::new(Duration::from_millis(1), print));
        bar.bytes("sending", 1 << 20, 4 << 20);
        assert_eq!(lines.iter().take(2).collect::<Vec<_>>(), ["sending: 25 %"; 2]);
        bar.clear();
        lines.try_iter().for_each(drop);
        assert!(lines.recv_timeout(Duration::from_millis(10)).is_err());
        bar.message("hashing it");
        assert_eq!(lines.recv().expect("a line"), "hashing it");
    }

    #[test]
    fn bar_shows_progress_and_clears_on_drop() {
        let terminal = InMemoryTerm::new(2, 120);
        let target = ProgressDrawTarget::term_like(Box::new(terminal.clone()));
        let bar = ProgressLine::with_target("backup", target);
        bar.bytes("sending", 0, 4 << 20);
        bar.bytes("sending", 1 << 20, 4 << 20);
        bar.line.borrow().force_draw();
        let seen = terminal.contents();
        assert!(seen.starts_with("...      backup       sending  [===="), "{seen}");
        assert!(seen.contains(" 25 % of 4.00 MiB"), "{seen}");
        bar.clear();
        assert_eq!(terminal.contents(), "");
        bar.message("hashing it");
        assert_eq!(terminal.contents(), "...      backup         0s  hashing it");
        drop(bar);
        assert_eq!(terminal.contents(), "");
    }
}
