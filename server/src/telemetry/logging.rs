//! The log: one line per event, as JSON with etcd's keys or as text, to standard error by default.
//!
//! Each line is written in one call, by the thread of `log_queue.rs`. Line breaks inside values are escaped, so that a
//! log line is one journal entry. If standard error is connected to the journal, lines start with their priority
//! (`<6>`), which the journal removes, and the text format omits the timestamp.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use time::OffsetDateTime;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, reload};

use crate::config::{LogFormat, LogLevel, LogOutput};
use crate::sys::clock;
use crate::telemetry::log_queue::LogQueue;
use crate::telemetry::warning_limit::WarningLimit;

/// The crates whose debug lines are logged. Debug lines of libraries would flood the log.
const OWN_CRATES: [&str; 5] = ["holdfast", "consensus", "state_machine", "mvcc", "storage"];

/// How long an exiting process waits for each output to take the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the log could not be started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    #[error("logging is already initialized")]
    AlreadyStarted,
    /// An output cannot be opened.
    #[error("--log-outputs: cannot write the log to {}: {source}", path.display())]
    Output { path: PathBuf, source: io::Error },
    #[error("cannot start the thread that writes the log: {0}")]
    Thread(io::Error),
}

/// Writes the last lines when it is dropped.
#[must_use]
pub(crate) struct LogGuard(Vec<Arc<LogQueue>>);

impl Drop for LogGuard {
    fn drop(&mut self) {
        self.0.iter().for_each(|queue| queue.flush(FLUSH_TIMEOUT));
    }
}

/// Changes the level of the running log. Each call site caches whether it is enabled, so a disabled line takes no lock.
pub(crate) struct LogFilter(reload::Handle<Targets, Registry>);

impl LogFilter {
    pub(crate) fn set_level(&self, level: LogLevel) {
        self.0
            .reload(targets(level))
            .expect("the global subscriber is never dropped");
    }
}

/// Starts the log of this process: every line goes to each of `outputs`.
///
/// # Errors
/// If the log is already running, or a file cannot be opened.
pub(crate) fn start(
    level: LogLevel,
    format: LogFormat,
    outputs: &[LogOutput],
) -> Result<(LogGuard, LogFilter), LogError> {
    let mut guard = LogGuard(Vec::new());
    let outputs = outputs.iter().map(|output| {
        let (target, to_journal) = open(output)?;
        let queue = LogQueue::start(target).map_err(LogError::Thread)?;
        guard.0.push(queue.clone());
        Ok(LineLayer {
            limit: WarningLimit::default(),
            format,
            to_journal,
            queue,
        })
    });
    let (filter, handle) = reload::Layer::new(targets(level));
    tracing_subscriber::registry()
        .with(filter)
        .with(outputs.collect::<Result<Vec<_>, _>>()?)
        .try_init()
        .map_err(|_| LogError::AlreadyStarted)?;
    Ok((guard, LogFilter(handle)))
}

type LogWriter = Box<dyn Write + Send>;

/// Opens an output. Returns its writer, and whether the output is the journal.
fn open(output: &LogOutput) -> Result<(LogWriter, bool), LogError> {
    match output {
        LogOutput::Stderr => Ok((Box::new(io::stderr()), crate::sys::console::is_stderr_journal())),
        LogOutput::Stdout => Ok((Box::new(io::stdout()), false)),
        LogOutput::File(path) => {
            let directory = path.parent().map_or(Ok(()), std::fs::create_dir_all);
            let file = directory
                .and_then(|()| File::options().create(true).append(true).open(path))
                .map_err(|source| LogError::Output {
                    path: path.clone(),
                    source,
                })?;
            Ok((Box::new(file), false))
        }
    }
}

fn targets(level: LogLevel) -> Targets {
    let (own, libraries) = match level {
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::INFO),
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::INFO),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::WARN),
        LogLevel::Error => (LevelFilter::ERROR, LevelFilter::ERROR),
    };
    // A failed handshake has its own line, and the other warnings of rustls are about harmless habits of clients.
    let targets = Targets::new()
        .with_default(libraries)
        .with_target("rustls", LevelFilter::ERROR);
    targets.with_targets(OWN_CRATES.map(|name| (name, own)))
}

/// Queues each event as a line.
struct LineLayer {
    limit: WarningLimit,
    format: LogFormat,
    to_journal: bool,
    queue: Arc<LogQueue>,
}

impl<S: Subscriber> Layer<S> for LineLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if let Some(suppressed) = self.limit.admit(event.metadata(), clock::monotonic()) {
            self.queue.push(self.line(event, suppressed, clock::since_unix_epoch()));
        }
    }
}

impl LineLayer {
    fn line(&self, event: &Event<'_>, suppressed: u64, now: Duration) -> String {
        let mut line = String::with_capacity(256);
        let level = *event.metadata().level();
        if self.to_journal {
            line.push_str(priority(level));
        }
        let written = match self.format {
            LogFormat::Json => write_json(&mut line, event, suppressed, now),
            LogFormat::Text => write_text(&mut line, event, suppressed, (!self.to_journal).then_some(now)),
        };
        written.expect("writing to a String succeeds");
        line.push('\n');
        line
    }
}

/// syslog's priorities, as journald reads them.
fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        Level::DEBUG | Level::TRACE => "<7>",
    }
}

/// etcd's names of the levels.
fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

/// Writes an event as `{"level":"info","ts":"…","caller":"file.rs:1","msg":"…",fields}`, with the keys in this order.
fn write_json(line: &mut String, event: &Event<'_>, suppressed: u64, now: Duration) -> fmt::Result {
    let metadata = event.metadata();
    let parts = EventFields::of(event, suppressed, as_json);
    let level = level_name(*metadata.level());
    write!(line, "{{\"level\":\"{level}\",\"ts\":\"")?;
    write_time(line, now)?;
    line.push('"');
    if let (Some(file), Some(number)) = (metadata.file(), metadata.line()) {
        let caller = format!("{}:{number}", short_path(file));
        write!(line, ",\"caller\":{}", json_text(&caller))?;
    }
    write!(line, ",\"msg\":{}", json_text(&parts.message))?;
    for (name, value) in parts.fields {
        write!(line, ",{}:{value}", json_text(&name))?;
    }
    line.push('}');
    Ok(())
}

/// Writes an event as `2026-01-01T00:00:00.000000Z info msg key=value`. The time is omitted if `now` is `None`.
fn write_text(line: &mut String, event: &Event<'_>, suppressed: u64, now: Option<Duration>) -> fmt::Result {
    let parts = EventFields::of(event, suppressed, as_text);
    if let Some(now) = now {
        write_time(line, now)?;
        write!(line, " {:5} ", level_name(*event.metadata().level()))?;
    }
    line.push_str(&escape_controls(&parts.message));
    for (name, value) in parts.fields {
        write!(line, " {name}={value}")?;
    }
    Ok(())
}

/// Shortens a source path to its last directory and file name, as in etcd's `caller` field.
fn short_path(file: &str) -> &str {
    file.rmatch_indices('/')
        .map(|(at, _)| at)
        .nth(1)
        .map_or(file, |at| &file[at + 1..])
}

/// One value of an event.
enum FieldValue<'a> {
    Text(&'a str),
    /// A number or boolean, written without quotes.
    Bare(&'a dyn fmt::Display),
}

/// An event's message and its other fields, rendered in one log format.
struct EventFields {
    message: String,
    fields: Vec<(Cow<'static, str>, String)>,
    format_value: fn(&FieldValue<'_>) -> String,
}

impl EventFields {
    fn of(event: &Event<'_>, suppressed: u64, format_value: fn(&FieldValue<'_>) -> String) -> EventFields {
        let mut parts = EventFields {
            message: String::new(),
            fields: Vec::new(),
            format_value,
        };
        event.record(&mut parts);
        if suppressed > 0 {
            parts.fields.push(("suppressed".into(), suppressed.to_string()));
        }
        parts
    }

    fn push(&mut self, field: &Field, value: &FieldValue<'_>) {
        let text = (self.format_value)(value);
        self.fields.push((Cow::Borrowed(field.name()), text));
    }

    fn push_json(&mut self, name: Cow<'static, str>, value: &serde_json::Value) {
        let text = match value {
            serde_json::Value::String(text) => (self.format_value)(&FieldValue::Text(text)),
            other => (self.format_value)(&FieldValue::Bare(other)),
        };
        self.fields.push((name, text));
    }
}

impl Visit for EventFields {
    /// A bytes value holds JSON: either a list, or an object whose members become fields of the log line. The object
    /// form works around the limit of 32 fields per event.
    fn record_bytes(&mut self, field: &Field, value: &[u8]) {
        match serde_json::from_slice(value) {
            Ok(serde_json::Value::Object(members)) => {
                for (name, value) in members {
                    self.push_json(Cow::Owned(name), &value);
                }
            }
            Ok(value) => self.push_json(Cow::Borrowed(field.name()), &value),
            Err(error) => self.push(field, &FieldValue::Text(&error.to_string())),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            self.message = value.to_owned();
        } else {
            self.push(field, &FieldValue::Text(value));
        }
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, &FieldValue::Bare(&value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, &FieldValue::Bare(&value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, &FieldValue::Bare(&value));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() {
            self.push(field, &FieldValue::Bare(&value));
        } else {
            self.push(field, &FieldValue::Text(&value.to_string()));
        }
    }
}

fn as_json(value: &FieldValue<'_>) -> String {
    match value {
        FieldValue::Text(text) => json_text(text),
        FieldValue::Bare(value) => value.to_string(),
    }
}

fn as_text(value: &FieldValue<'_>) -> String {
    match value {
        FieldValue::Text(text) => {
            let bare = !text.is_empty() && !text.contains([' ', '"', '=']);
            let escaped = escape_controls(text);
            if bare {
                escaped
            } else {
                format!("\"{}\"", escaped.replace('"', "\\\""))
            }
        }
        FieldValue::Bare(value) => value.to_string(),
    }
}

fn json_text(text: &str) -> String {
    crate::sys::console::escape_json_controls(&serde_json::Value::from(text).to_string())
}

fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() {
            escaped.extend(letter.escape_default());
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// A list of strings as JSON, for a log field.
pub(crate) fn json_list(texts: &[String]) -> String {
    serde_json::Value::from(texts).to_string()
}

/// A size in etcd's format: `20 kB`.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let exponent = bytes.ilog(1000);
    let value = (bytes as f64 / 1000_f64.powi(exponent as i32) * 10.0).round() / 10.0;
    let unit = UNITS[exponent as usize];
    if value < 10.0 {
        format!("{value:.1} {unit}")
    } else {
        format!("{value:.0} {unit}")
    }
}

/// Formats a timestamp as in log lines.
pub(crate) fn format_time(since_unix_epoch: Duration) -> String {
    let mut text = String::new();
    write_time(&mut text, since_unix_epoch).expect("writing to a String succeeds");
    text
}

/// Writes a UTC timestamp with microseconds, in etcd's layout.
fn write_time(line: &mut String, since_unix_epoch: Duration) -> fmt::Result {
    let elapsed = since_unix_epoch.try_into().unwrap_or(time::Duration::MAX);
    let utc = OffsetDateTime::UNIX_EPOCH.saturating_add(elapsed);
    let (year, month, day) = utc.to_calendar_date();
    let (hour, minute, second, micros) = utc.to_hms_micro();
    write!(
        line,
        "{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z",
        u8::from(month),
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

    impl Write for SharedBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("lock").extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// The log output of `events` with this level, format and kind of target.
    fn logged(level: LogLevel, format: LogFormat, to_journal: bool, events: fn()) -> String {
        let memory = SharedBuffer::default();
        let queue = LogQueue::start(memory.clone()).expect("a thread");
        let lines = LineLayer {
            limit: WarningLimit::default(),
            format,
            to_journal,
            queue: queue.clone(),
        };
        let subscriber = tracing_subscriber::registry().with(lines.with_filter(targets(level)));
        tracing::subscriber::with_default(subscriber, events);
        queue.flush(Duration::from_secs(600));
        let bytes = memory.0.lock().expect("lock").clone();
        String::from_utf8(bytes).expect("UTF-8")
    }

    #[test]
    fn json_log_line_starts_with_level_and_ts_fields_as_in_etcd() {
        let text = logged(LogLevel::Info, LogFormat::Json, false, || {
            tracing::warn!("took-ms" = 7u64, ok = true, ratio = 0.5, path = "a\"b\nc", "slow disk");
        });
        assert_eq!(text.matches('\n').count(), 1, "{text}");
        assert!(text.starts_with("{\"level\":\"warn\",\"ts\":\"2"), "{text}");
        let value: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(value["msg"], "slow disk");
        assert_eq!(value["took-ms"], 7);
        assert_eq!(value["ok"], true);
        assert_eq!(value["ratio"], 0.5);
        assert_eq!(value["path"], "a\"b\nc");
        let caller = value["caller"].as_str().expect("a string");
        assert!(caller.starts_with("telemetry/logging.rs:"));
    }

    #[test]
    fn nested_json_fields_are_not_quoted() {
        fn events() {
            let settings = br#"{"max-wals":5,"name":"a b"}"#;
            tracing::info!(
                settings = &settings[..],
                urls = json_list(&["u".to_owned(), "v".to_owned()]).as_bytes(),
                "s"
            );
        }
        let text = logged(LogLevel::Info, LogFormat::Json, false, events);
        let end = r#""msg":"s","max-wals":5,"name":"a b","urls":["u","v"]}"#;
        assert!(text.trim_end().ends_with(end), "{text}");
        let text = logged(LogLevel::Info, LogFormat::Text, true, events);
        assert_eq!(text, "<6>s max-wals=5 name=\"a b\" urls=[\"u\",\"v\"]\n");
    }

    #[test]
    fn size_format_matches_etcd() {
        let texts = [0, 9, 10, 999, 1000, 20_480, 1_000_000, 82_854_982].map(format_size);
        let expected = ["0 B", "9 B", "10 B", "999 B", "1.0 kB", "20 kB", "1.0 MB", "83 MB"];
        assert_eq!(texts, expected);
        let rounded = [9_949, 9_950, 16_801_792, 999_999, u64::MAX].map(format_size);
        assert_eq!(rounded, ["9.9 kB", "10 kB", "17 MB", "1000 kB", "18 EB"]);
    }

    #[test]
    fn text_format_for_journal_has_priority_and_no_timestamp() {
        let text = logged(LogLevel::Debug, LogFormat::Text, true, || {
            tracing::error!(file = "x y", size = 3, "cannot\nread");
            tracing::warn!("w");
            tracing::info!(word = "plain", none = "", "i");
            tracing::debug!("d");
        });
        assert_eq!(
            text,
            "<3>cannot\\nread file=\"x y\" size=3\n<4>w\n<6>i word=plain none=\"\"\n<7>d\n"
        );
    }

    #[test]
    fn text_format_for_terminal_has_timestamp_and_level() {
        let text = logged(LogLevel::Info, LogFormat::Text, false, || {
            tracing::info!("started");
        });
        let (time, rest) = text.split_once(' ').expect("a time");
        assert!(
            time.ends_with('Z') && time.len() == "2026-01-01T00:00:00.000000Z".len(),
            "{time}"
        );
        assert_eq!(rest, "info  started\n");
    }

    #[test]
    fn level_filters_less_severe_events() {
        fn events() {
            tracing::debug!("d");
            tracing::info!("i");
            tracing::warn!("w");
            tracing::error!("e");
            tracing::debug!(target: "h2", "library");
        }
        let lines = |level| logged(level, LogFormat::Text, true, events);
        assert_eq!(lines(LogLevel::Debug), "<7>d\n<6>i\n<4>w\n<3>e\n");
        assert_eq!(lines(LogLevel::Info), "<6>i\n<4>w\n<3>e\n");
        assert_eq!(lines(LogLevel::Warn), "<4>w\n<3>e\n");
        assert_eq!(lines(LogLevel::Error), "<3>e\n");
    }

    #[test]
    fn times_are_written_in_utc() {
        let time = |seconds, micros: u32| format_time(Duration::new(seconds, micros * 1000));
        assert_eq!(time(0, 0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(time(951_782_399, 1), "2000-02-28T23:59:59.000001Z");
        assert_eq!(time(951_782_400, 0), "2000-02-29T00:00:00.000000Z");
        assert_eq!(time(1_709_251_199, 999_999), "2024-02-29T23:59:59.999999Z");
        assert_eq!(time(4_102_444_800, 0), "2100-01-01T00:00:00.000000Z");
        assert_eq!(time(4_107_542_400, 0), "2100-03-01T00:00:00.000000Z");
    }
}
