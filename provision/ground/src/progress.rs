//! Progress of long work: one line on stderr, redrawn in place on a terminal.

use std::cell::RefCell;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

const BYTES: &str =
    "...      {prefix:<11}  {msg}  [{wide_bar}] {percent:>3} % of {total_bytes}, {eta} left";
const COUNTED: &str = "...      {prefix:<11}  {msg}  [{wide_bar}] {percent:>3} % of {human_len}";
const UNKNOWN: &str = "...      {prefix:<11}  {elapsed:>4}  {wide_msg}";
/// Often enough to show that the work continues.
const TICK: Duration = Duration::from_secs(1);

/// A progress line. It disappears when this is dropped.
#[derive(Debug)]
pub struct Bar {
    phase: &'static str,
    screen: MultiProgress,
    line: RefCell<ProgressBar>,
}

impl Bar {
    /// Shown on a terminal only: in a log, the lines would stay.
    pub fn new(phase: &'static str, is_shown: bool) -> Bar {
        Bar::on(
            phase,
            match is_shown {
                true => ProgressDrawTarget::stderr(),
                false => ProgressDrawTarget::hidden(),
            },
        )
    }

    fn on(phase: &'static str, target: ProgressDrawTarget) -> Bar {
        Bar {
            phase,
            screen: MultiProgress::with_draw_target(target),
            line: RefCell::new(ProgressBar::hidden()),
        }
    }

    /// Whether the line is shown. If not, callers need not determine the progress.
    pub fn is_shown(&self) -> bool {
        !self.screen.is_hidden()
    }

    /// Shows the current activity, for work of unknown size.
    pub fn say(&self, what: &str) {
        if self.is_new(what) {
            let line = self.begin(UNKNOWN, what, 0);
            line.force_draw();
            line.enable_steady_tick(TICK);
        }
    }

    /// Shows that `done` of `total` bytes are complete. Cheap enough to call for every chunk.
    pub fn bytes(&self, what: &str, done: u64, whole: u64) {
        self.part(BYTES, what, done, whole);
    }

    /// Like [`ProgressLine::bytes`], for other units.
    pub fn count(&self, what: &str, done: u64, whole: u64) {
        self.part(COUNTED, what, done, whole);
    }

    /// Removes the line.
    pub fn clear(&self) {
        self.line.replace(ProgressBar::hidden()).finish_and_clear();
    }

    fn part(&self, template: &str, what: &str, done: u64, whole: u64) {
        if !self.is_shown() {
            return;
        }
        if whole == 0 {
            return self.say(what);
        }
        if self.is_new(what) || self.line.borrow().length() != Some(whole) {
            self.begin(template, what, whole);
        }
        self.line.borrow().set_position(done);
    }

    fn is_new(&self, what: &str) -> bool {
        self.is_shown() && self.line.borrow().message() != what
    }

    fn begin(&self, template: &str, what: &str, whole: u64) -> ProgressBar {
        self.clear();
        let style = ProgressStyle::with_template(template).expect("our templates are valid");
        let line = ProgressBar::with_draw_target(Some(whole), ProgressDrawTarget::hidden())
            .with_style(style.progress_chars("=> "))
            .with_prefix(self.phase)
            .with_message(what.to_owned());
        let line = self.screen.add(line);
        self.line.replace(line.clone());
        line
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use indicatif::InMemoryTerm;

    use super::*;

    #[test]
    fn a_bar_tells_how_much_is_done_and_goes() {
        let terminal = InMemoryTerm::new(2, 120);
        let target = ProgressDrawTarget::term_like(Box::new(terminal.clone()));
        let bar = Bar::on("backup", target);
        bar.bytes("sending", 0, 4 << 20);
        bar.bytes("sending", 1 << 20, 4 << 20);
        bar.line.borrow().force_draw();
        let seen = terminal.contents();
        assert!(
            seen.starts_with("...      backup       sending  [===="),
            "{seen}"
        );
        assert!(seen.contains(" 25 % of 4.00 MiB"), "{seen}");
        bar.clear();
        assert_eq!(terminal.contents(), "");
        bar.say("hashing it");
        assert_eq!(
            terminal.contents(),
            "...      backup         0s  hashing it"
        );
        drop(bar);
        assert_eq!(terminal.contents(), "");
    }
}
