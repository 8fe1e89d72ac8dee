//! Output of the commands: text for a terminal, or JSON for machines.
//!
//! Results go to stdout, progress to stderr. With `--json`, stdout has one JSON object per line and nothing else; the
//! last one has the key `result`.

use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use clap::error::ErrorKind as Usage;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use textwrap::{Options, WordSplitter};

use crate::exit_code::Exit;
use crate::failure_log::{FailureLog, one_line};
use crate::hint::{Hint, with_hints};
use crate::progress::{ProgressLine, ProgressTable};
use crate::schema::CommandResult;

/// The version of the JSON output format. It is increased when a key changes its meaning.
const JSON_VERSION: u32 = 1;

/// The columns that a step's text has on a terminal of 80 columns.
pub const BRIEF_DETAIL_WIDTH: usize = 58;

/// How a step ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum StepStatus {
    /// Nothing to change.
    Ok,
    /// Changed by this run.
    Changed,
    /// The step would make a change, but this run only shows the plan.
    Pending,
    /// The step was skipped. The text of the line gives the reason.
    #[serde(rename = "skip")]
    Skipped,
    /// The step succeeded, but something needs the operator's attention.
    #[serde(rename = "warn")]
    Warning,
    /// The step could not be completed.
    #[serde(rename = "fail")]
    Failed,
}

impl StepStatus {
    fn label(self) -> &'static str {
        match self {
            StepStatus::Ok => "ok",
            StepStatus::Changed => "changed",
            StepStatus::Pending => "pending",
            StepStatus::Skipped => "skip",
            StepStatus::Warning => "warn",
            StepStatus::Failed => "FAIL",
        }
    }

    fn colour(self) -> &'static str {
        match self {
            StepStatus::Ok => "32",
            StepStatus::Changed | StepStatus::Pending => "36",
            StepStatus::Skipped => "2",
            StepStatus::Warning => "33",
            StepStatus::Failed => "31",
        }
    }

    /// The syslog priority of the line in the journal. Only the line that ends a command has the priority `err`.
    fn priority(self) -> u8 {
        match self {
            StepStatus::Failed | StepStatus::Warning => 4,
            _ => 6,
        }
    }
}

/// The keys that the JSON event of every step has, and the further ones in `F`.
#[derive(Debug, Serialize, Deserialize)]
pub struct StepEvent<F = ()> {
    pub phase: String,
    pub status: StepStatus,
    pub detail: String,
    #[serde(flatten)]
    pub facts: F,
}

/// The JSON event of a failure.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErrorEvent {
    /// The cause with its hints, for scripts that read only this key.
    pub error: String,
    pub cause: String,
    pub hints: Vec<Hint>,
    /// Only the error that ends a command has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
}

/// Where and how a command prints.
#[derive(Clone, Debug)]
pub struct Output {
    json: bool,
    colour: bool,
    /// Whether the stream for results is connected to the journal.
    journal: bool,
    stderr_is_journal: bool,
    /// Whether stdout is left to a file that the command prints.
    is_on_stderr: bool,
    /// The first error while writing to stdout.
    write_error: Arc<OnceLock<io::Error>>,
    has_pending_steps: Arc<AtomicBool>,
    failures: Arc<Mutex<FailureLog>>,
    /// In brief output: the lines of the warnings, which are printed last so that they stay on the screen.
    deferred_warnings: Option<Arc<Mutex<Vec<String>>>>,
    /// The events, if they are recorded instead of printed.
    recorded: Option<Arc<Mutex<Vec<Value>>>>,
}

impl Output {
    /// Chooses the output style from whether stdout is a terminal, and from the variables `NO_COLOR` and
    /// `JOURNAL_STREAM`.
    pub fn from_process(json: bool) -> Output {
        Output::new(json, &io::stdout())
    }

    /// The style for lines on stderr.
    pub(crate) fn for_stderr() -> Output {
        Output::new(false, &io::stderr())
    }

    fn new(json: bool, stream: &(impl AsFd + IsTerminal)) -> Output {
        let journal = is_journal(stream);
        let no_colour = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        Output {
            json,
            colour: !json && !journal && !no_colour && stream.is_terminal(),
            journal,
            stderr_is_journal: is_journal(&io::stderr()),
            is_on_stderr: false,
            write_error: Arc::default(),
            has_pending_steps: Arc::default(),
            failures: Arc::default(),
            deferred_warnings: None,
            recorded: None,
        }
    }

    /// For work that the `provision` of another machine has requested: records the JSON events, and prints only progress.
    pub fn recording() -> Output {
        Output {
            recorded: Some(Arc::default()),
            ..Output::from_process(true)
        }
    }

    /// The recorded events that are a `T`.
    pub fn recorded<T: DeserializeOwned>(&self) -> Vec<T> {
        let Some(events) = &self.recorded else {
            return Vec::new();
        };
        let events = events.lock().unwrap_or_else(PoisonError::into_inner);
        events.iter().filter_map(|event| T::deserialize(event).ok()).collect()
    }

    /// For the work of a command whose result is a file on stdout: all text goes to stderr. JSON events stay on stdout.
    pub fn beside_file(&self) -> Output {
        if self.json {
            return self.clone();
        }
        Output {
            is_on_stderr: true,
            failures: self.failures.clone(),
            ..Output::for_stderr()
        }
    }

    /// The same output in brief form. The caller must end it with [`Output::print_deferred_warnings`].
    pub fn brief(&self) -> Output {
        Output {
            deferred_warnings: Some(Arc::default()),
            ..self.clone()
        }
    }

    /// Whether a command should print a line for each phase, instead of one for each step.
    pub fn is_brief(&self) -> bool {
        self.deferred_warnings.is_some()
    }

    pub fn print_deferred_warnings(&self) {
        if let Some(deferred) = &self.deferred_warnings {
            for line in deferred.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
                self.stdout(&line);
            }
        }
    }

    /// Returns the final exit code of a command that would otherwise end with `exit`. The command counts as failed if
    /// its output could not be written, unless the cause is a pipe that the reader closed.
    pub fn final_exit(&self, exit: Exit) -> Exit {
        match self.write_error.get() {
            Some(error) if error.kind() != ErrorKind::BrokenPipe => {
                self.error(&format!("the output is incomplete: {error}"));
                match exit {
                    Exit::Done => Exit::Failed,
                    other => other,
                }
            }
            _ => exit,
        }
    }

    /// Whether stdout has failed or was closed.
    pub fn has_write_error(&self) -> bool {
        self.write_error.get().is_some()
    }

    /// Whether a step has been printed as pending.
    pub fn has_pending_steps(&self) -> bool {
        self.has_pending_steps.load(Ordering::Relaxed)
    }

    fn failures(&self) -> MutexGuard<'_, FailureLog> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the causes that a report has spread over several lines, such as the failed checks.
    pub fn set_causes(&self, causes: Vec<String>) {
        self.failures().set_causes(causes);
    }

    /// Why the command has failed, in one line, as far as its output says so.
    pub fn cause_of_failure(&self) -> Option<String> {
        self.failures().cause()
    }

    /// Ends a failed command in the journal with the one line of priority `err`, unless its error was that line.
    /// `meaning` is that of the exit code, for a command that has printed no cause.
    pub fn end_in_journal(&self, meaning: &str) {
        if self.stderr_is_journal && !self.failures().has_error() {
            let cause = self.cause_of_failure();
            print_stderr(&format!("<3>error: {}", cause.as_deref().unwrap_or(meaning)));
        }
    }

    fn record_status(&self, status: StepStatus, detail: &str) {
        self.failures().add_step(status, detail);
        self.has_pending_steps
            .fetch_or(status == StepStatus::Pending, Ordering::Relaxed);
    }

    /// Whether the output is JSON.
    pub fn is_json(&self) -> bool {
        self.json
    }

    /// Prints one step of the work: `ok  files  /etc/x (0.1 s)`. With `--json`, prints an event with the same content
    /// plus the fields of `facts`.
    pub fn step(&self, line: &StepLine<'_>) {
        self.record_status(line.status, line.detail);
        if self.json {
            let mut event = json!(StepEvent {
                phase: line.phase.to_owned(),
                status: line.status,
                detail: line.detail.to_owned(),
                facts: ()
            });
            if let Some(elapsed) = line.elapsed {
                event["elapsed_ms"] = json!(millis(elapsed));
            }
            merge(&mut event, &line.facts);
            self.event(event);
            return;
        }
        if let Some(deferred) = &self.deferred_warnings
            && line.status == StepStatus::Warning
        {
            let line_break = format!("\n{}", " ".repeat(80 - BRIEF_DETAIL_WIDTH));
            let detail = wrap_text(line.detail, BRIEF_DETAIL_WIDTH).join(&line_break);
            let text = self.format_step(Some(line.status), line.phase, &detail, None);
            deferred.lock().unwrap_or_else(PoisonError::into_inner).push(text);
            return;
        }
        let text = self.format_step(Some(line.status), line.phase, line.detail, line.elapsed);
        self.stdout(&format!("{}{text}", self.priority(line.status.priority())));
    }

    /// The line of a step. One without a status is still running.
    pub(crate) fn format_step(
        &self,
        status: Option<StepStatus>,
        phase: &str,
        detail: &str,
        elapsed: Option<Duration>,
    ) -> String {
        let elapsed = match elapsed {
            Some(elapsed) if elapsed >= Duration::from_millis(100) => format!("  ({:.1} s)", elapsed.as_secs_f64()),
            _ => String::new(),
        };
        let word = match status {
            Some(status) => self.paint(status.colour(), &format!("{:<7}", status.label())),
            None => format!("{:<7}", "..."),
        };
        format!("{word}  {phase:<11}  {detail}{elapsed}")
    }

    /// Prints a line of the result as text. Prints nothing with `--json`, where [`Output::event`] is used instead.
    pub fn line(&self, text: &str) {
        if !self.json {
            self.stdout(text);
        }
    }

    /// Logs a line of a maintenance run: text on a terminal and in the journal, an event with `--json`.
    pub fn log(&self, status: StepStatus, phase: &str, text: &str, facts: Value) {
        if self.json || !self.journal {
            self.step(&StepLine {
                status,
                phase,
                detail: text,
                elapsed: None,
                facts,
            });
        } else {
            self.record_status(status, text);
            self.stdout(&format!("{}{phase}: {text}", self.priority(status.priority())));
        }
    }

    /// Prints an event with `--json`; otherwise nothing.
    pub fn event(&self, mut event: Value) {
        if let Some(events) = &self.recorded {
            events.lock().unwrap_or_else(PoisonError::into_inner).push(event);
        } else if self.json {
            event["v"] = json!(JSON_VERSION);
            self.stdout(&event.to_string());
        }
    }

    /// Prints the last JSON line.
    pub fn result(&self, result: impl CommandResult) {
        self.event(json!({ "result": result }));
    }

    /// Reports progress on stderr. Prints nothing with `--json`.
    pub fn progress(&self, text: &str) {
        if !self.json || self.recorded.is_some() {
            let prefix = if self.stderr_is_journal && !self.json {
                "<6>"
            } else {
                ""
            };
            print_stderr(&format!("{prefix}{text}"));
        }
    }

    /// Whether stdout is a terminal that can be redrawn.
    pub fn is_interactive(&self) -> bool {
        !self.json && !self.journal && std::io::stdout().is_terminal()
    }

    /// Draws `lines` from the top of the terminal, over the previous content.
    pub fn redraw(&self, lines: &[String]) {
        // Move the cursor to the top left, clear the rest of each line, then clear everything below the last line.
        let mut text = "\x1b[H".to_owned();
        for line in lines {
            text.push_str(&sanitize(line));
            text.push_str("\x1b[K\r\n");
        }
        text.push_str("\x1b[J");
        self.raw(&text);
    }

    /// A progress line for long work: redrawn on a terminal, otherwise heartbeat lines, and hidden with `--json`.
    pub fn bar(&self, phase: &'static str) -> ProgressLine {
        if !self.json && (self.journal || !std::io::stderr().is_terminal()) {
            return ProgressLine::logged(phase, self.clone());
        }
        ProgressLine::new(phase, !self.json)
    }

    /// Progress of work on several hosts: one redrawn line for each on a terminal, otherwise a line for each message.
    pub fn progress_table<'a>(&'a self, phase: &'a str) -> ProgressTable<'a> {
        let is_drawn = !self.json && !self.journal && std::io::stderr().is_terminal();
        ProgressTable::new(self, phase, is_drawn)
    }

    /// Prints to stderr why a command fails. With `--json`, also prints an event.
    pub fn error(&self, text: &str) {
        self.error_with(text, &[], None);
    }

    /// Like [`Output::error`], with a line for each hint, and with the `kind` in the event.
    pub fn error_with(&self, text: &str, hints: &[Hint], kind: Option<&str>) {
        let cause = self.failures().add_error(text);
        if self.stderr_is_journal {
            print_stderr(&format!("<3>error: {}", one_line(&with_hints(&cause, hints))));
        } else {
            let label = self.paint("31", "error:");
            print_stderr(&format!("{label} {}", Vec::from_iter(text.lines()).join("\n       ")));
            for hint in hints {
                print_stderr(&format!("{} {hint}", self.paint("36", "hint:")));
            }
        }

        self.event(json!(ErrorEvent {
            error: with_hints(&text, hints),
            cause: text.to_owned(),
            hints: hints.to_vec(),
            kind: kind.map(str::to_owned)
        }));
    }

    /// Prints text that is the result itself, such as a rendered file, without decoration.
    pub fn raw(&self, text: &str) {
        self.write(text.as_bytes());
    }

    /// `text` in the colour of this ANSI code, if colours are on.
    pub fn paint(&self, code: &str, text: &str) -> String {
        if self.colour {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }

    fn priority(&self, level: u8) -> String {
        if self.journal && !self.json {
            format!("<{level}>")
        } else {
            String::new()
        }
    }

    fn stdout(&self, line: &str) {
        self.write(format!("{}\n", sanitize(line)).as_bytes());
    }

    /// The only place that writes to stdout.
    fn write(&self, bytes: &[u8]) {
        if self.is_on_stderr {
            // A failure of stderr cannot be reported.
            let _ = io::stderr().write_all(bytes);
            return;
        }

        let mut stdout = io::stdout().lock();
        let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
        if let Err(error) = written {
            // Keep the first error: it names the cause.
            let _ = self.write_error.set(error);
        }
    }
}

/// Whether `JOURNAL_STREAM` has the device and inode of `stream`. A process inherits the variable even if its output is
/// redirected.
fn is_journal(stream: &impl AsFd) -> bool {
    let named = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    nix::sys::stat::fstat(stream).is_ok_and(|file| named == format!("{}:{}", file.st_dev, file.st_ino))
}

/// Makes a panic end with a line of priority `err`, if stderr is the journal.
pub fn log_panics_as_errors() {
    if is_journal(&io::stderr()) {
        let print_details = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            print_details(panic);
            print_stderr(&format!("<3>error: {}", one_line(&panic.to_string())));
        }));
    }
}

/// Prints help to stdout and usage errors to stderr, as clap does. Returns the exit code.
pub fn print_clap_error(error: &clap::Error) -> Exit {
    if error.use_stderr() && is_journal(&io::stderr()) {
        let text = error.to_string();
        print_stderr(&format!(
            "<3>{}",
            one_line(text.split("\n\n").next().unwrap_or_default())
        ));
        return Exit::BadConfiguration;
    }
    let printed = error.print();
    match error.kind() {
        Usage::DisplayHelp | Usage::DisplayVersion => match printed {
            // A closed pipe is not a failure: the reader needs no more output.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Exit::Failed,
            _ => Exit::Done,
        },
        _ => Exit::BadConfiguration,
    }
}

/// The parts of a step's line.
#[derive(Debug)]
pub struct StepLine<'a> {
    /// How the step ended.
    pub status: StepStatus,
    /// The part of the work that the step belongs to.
    pub phase: &'a str,
    /// What was done, and to which object.
    pub detail: &'a str,
    /// How long the step took.
    pub elapsed: Option<Duration>,
    /// Additional fields of the JSON event; an object, or null.
    pub facts: Value,
}

/// Prints a line to stderr. A write error is ignored, because there is nowhere left to report it.
pub fn print_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{}", sanitize(line));
}

/// `text` without control characters other than line breaks, tabs and our colours. The output contains names and
/// messages from other hosts, which must not control the terminal.
pub fn sanitize(text: &str) -> String {
    let mut sanitized = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(|c: char| c.is_control() && !"\n\t".contains(c)) {
        let (before, from) = rest.split_at(at);
        sanitized.push_str(before);
        let colour = from.strip_prefix("\x1b[").and_then(|code| {
            let digits = code.find(|c: char| !c.is_ascii_digit())?;
            code[digits..].starts_with('m').then_some(digits + 3)
        });
        let length = colour.unwrap_or_else(|| from.chars().next().map_or(0, char::len_utf8));
        sanitized.push_str(match colour {
            Some(length) => &from[..length],
            None => "\u{fffd}",
        });
        rest = &from[length..];
    }
    sanitized.push_str(rest);
    sanitized
}

/// Wraps `text` into lines of at most `width` characters.
pub fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let words = Vec::from_iter(text.split_whitespace()).join(" ");
    // A path, a flag or a URL stays in one piece, so that it can be copied.
    let options = Options::new(width)
        .break_words(false)
        .word_splitter(WordSplitter::NoHyphenation);
    textwrap::wrap(&words, options).into_iter().map(String::from).collect()
}

fn merge(event: &mut Value, facts: &Value) {
    if let (Some(event), Some(facts)) = (event.as_object_mut(), facts.as_object()) {
        for (key, value) in facts {
            event.insert(key.clone(), value.clone());
        }
    }
}

fn millis(elapsed: Duration) -> u64 {
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_sanitized() {
        for kept in ["", "a\tb\nc", "\x1b[31merror:\x1b[0m it is so", "größer"] {
            assert_eq!(sanitize(kept), kept);
        }
        for (input, expected) in [
            ("n1\x1b[2J\x1b[H", "n1\u{fffd}[2J\u{fffd}[H"),
            ("\x1b]0;title\x07", "\u{fffd}]0;title\u{fffd}"),
            ("a\rb\x1b", "a\u{fffd}b\u{fffd}"),
            ("\u{9b}2J", "\u{fffd}2J"),
        ] {
            assert_eq!(sanitize(input), expected, "{input:?}");
        }
    }

    #[test]
    fn lines_break_between_words() {
        assert_eq!(wrap_text("a bb ccc dddd", 4), ["a bb", "ccc", "dddd"]);
        assert_eq!(wrap_text("longer-than-that x", 4), ["longer-than-that", "x"]);
        assert_eq!(wrap_text("", 4), [""]);
    }
}
