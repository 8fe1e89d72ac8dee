//! Runs the external tools that build images: without a shell, with a timeout, and with their output captured for error
//! messages.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::error::{ImageError, file_error};
use super::progress::Step;
use provision_base::clock;

/// Lines of a program's output that an error shows.
const TAIL_LINES_MAX: usize = 30;
/// The maximum stdout that is kept for the caller; the rest is read and discarded.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// The grace period between SIGINT and SIGKILL.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The default timeout, meant for programs that need a second or less on an idle host.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(120);

/// A builder for an external command.
pub(super) struct Subprocess {
    program: OsString,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    input: Vec<u8>,
    log: Option<PathBuf>,
    timeout: Duration,
}

/// The output and exit status of a finished command.
pub(super) struct CommandOutput {
    pub(super) stdout: Vec<u8>,
    pub(super) status: ExitStatus,
    command: String,
    tail: String,
}

impl CommandOutput {
    /// Stdout as trimmed text.
    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).trim().to_owned()
    }

    /// Last lines of both streams.
    pub(super) fn tail(&self) -> &str {
        &self.tail
    }

    /// Returns an error unless the exit code was 0.
    pub(super) fn success(self) -> Result<Self, ImageError> {
        if self.status.success() {
            return Ok(self);
        }
        Err(ImageError::Tool {
            command: self.command,
            status: self.status.to_string(),
            tail: self.tail,
        })
    }
}

impl Subprocess {
    pub(super) fn new(program: impl AsRef<OsStr>) -> Self {
        Self {
            program: program.as_ref().to_owned(),
            arguments: Vec::new(),
            environment: Vec::new(),
            input: Vec::new(),
            log: None,
            timeout: TIMEOUT_DEFAULT,
        }
    }

    pub(super) fn arg(mut self, argument: impl AsRef<OsStr>) -> Self {
        self.arguments.push(argument.as_ref().to_owned());
        self
    }

    pub(super) fn args<A: AsRef<OsStr>>(mut self, arguments: impl IntoIterator<Item = A>) -> Self {
        self.arguments
            .extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        self
    }

    pub(super) fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.environment
            .push((name.as_ref().to_owned(), value.as_ref().to_owned()));
        self
    }

    /// Sets the data for stdin.
    pub(super) fn input(mut self, input: impl Into<Vec<u8>>) -> Self {
        self.input = input.into();
        self
    }

    /// Sets a log file for all output.
    pub(super) fn log(mut self, log: &Path) -> Self {
        self.log = Some(log.to_owned());
        self
    }

    pub(super) fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Runs the command and requires exit code 0.
    pub(super) fn run(self) -> Result<CommandOutput, ImageError> {
        self.run_unchecked(None)?.success()
    }

    /// Like `run`, but also reports the command as a progress step.
    pub(super) fn run_step(self, mut step: Step) -> Result<CommandOutput, ImageError> {
        let outcome = self.run_unchecked(Some(&mut step)).and_then(CommandOutput::success);
        step.finish(&outcome);
        outcome
    }

    /// Runs the command and accepts any exit code. Only a spawn failure or a timeout is an error.
    pub(super) fn run_unchecked(self, mut step: Option<&mut Step>) -> Result<CommandOutput, ImageError> {
        let command = self.command_line();
        let mut child = self.spawn()?;
        let lines = Arc::new(Mutex::new(OutputLog::open(self.log.as_deref())?));
        let input = child.stdin.take().map(|mut pipe| {
            let input = self.input.clone();
            // A program may exit without reading all of its input, so a write error is ignored.
            std::thread::spawn(move || drop(pipe.write_all(&input)))
        });
        let errors = child.stderr.take().map(|pipe| read_lines(pipe, Arc::clone(&lines)));
        let output = child.stdout.take().map(|pipe| read_output(pipe, Arc::clone(&lines)));

        let Some(status) = self.wait(&mut child, &lines, &mut step) else {
            terminate(&mut child).map_err(file_error("end", Path::new(&self.program)))?;
            // Grandchildren may hold the pipes open indefinitely, so the reader threads are detached.
            let tail = lock(&lines).tail();
            return Err(ImageError::ToolTimedOut {
                command,
                limit: self.timeout,
                tail,
            });
        };
        if let Some(errors) = errors {
            let _ = errors.join();
        }
        if let Some(input) = input {
            let _ = input.join();
        }
        let output = output.and_then(|reader| reader.join().ok()).unwrap_or_default();
        let tail = lock(&lines).tail();
        Ok(CommandOutput {
            stdout: output,
            status,
            command,
            tail,
        })
    }

    fn wait(&self, child: &mut Child, lines: &Mutex<OutputLog>, step: &mut Option<&mut Step>) -> Option<ExitStatus> {
        clock::wait_for(self.timeout, || {
            if let Some(step) = step {
                step.tick(|| lock(lines).latest());
            }
            child.try_wait().ok().flatten()
        })
    }

    fn spawn(&self) -> Result<Child, ImageError> {
        let mut command = Command::new(&self.program);
        // debugfs and sfdisk are in /usr/sbin, which Debian leaves out of the PATH of ordinary users.
        let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
        path.push(":/usr/sbin");
        command
            .env("PATH", path)
            .args(&self.arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(if self.input.is_empty() {
                Stdio::null()
            } else {
                Stdio::piped()
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.spawn().map_err(|source| match source.kind() {
            ErrorKind::NotFound => ImageError::ToolNotInstalled {
                program: self.program.to_string_lossy().into_owned(),
            },
            _ => file_error("run", Path::new(&self.program))(source),
        })
    }

    fn command_line(&self) -> String {
        std::iter::once(&self.program)
            .chain(&self.arguments)
            .map(|word| word.to_string_lossy())
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// Sends SIGINT, as a terminal would, so that the child can stop its own children. Kills it after the grace period.
fn terminate(child: &mut Child) -> std::io::Result<ExitStatus> {
    if let Ok(id) = i32::try_from(child.id()) {
        // The child may have exited already, so an error is ignored.
        let _ = kill(Pid::from_raw(id), Signal::SIGINT);
    }
    if let Some(status) = clock::wait_for(KILL_GRACE_PERIOD, || child.try_wait().ok().flatten()) {
        return Ok(status);
    }
    child.kill()?;
    child.wait()
}

/// The last lines of a program's output, and an optional log file for all of it.
struct OutputLog {
    last: VecDeque<String>,
    log: Option<File>,
}

impl OutputLog {
    fn open(log: Option<&Path>) -> Result<Self, ImageError> {
        let log = match log {
            Some(path) => Some(File::create(path).map_err(file_error("create", path))?),
            None => None,
        };
        Ok(Self {
            last: VecDeque::new(),
            log,
        })
    }

    fn add(&mut self, line: &str) {
        if let Some(log) = &mut self.log {
            // Write errors on the log are ignored. If the disk is full, the program itself fails too.
            let _ = writeln!(log, "{line}");
        }
        if self.last.len() == TAIL_LINES_MAX {
            self.last.pop_front();
        }
        self.last.push_back(line.to_owned());
    }

    fn latest(&self) -> String {
        self.last.back().cloned().unwrap_or_default()
    }

    fn tail(&self) -> String {
        self.last
            .iter()
            .map(|line| format!("  {line}"))
            .collect::<Vec<_>>()
            .join("\n")
    }
}

fn lock(lines: &Mutex<OutputLog>) -> MutexGuard<'_, OutputLog> {
    lines.lock().unwrap_or_else(PoisonError::into_inner)
}

fn read_lines(pipe: impl Read + Send + 'static, lines: Arc<Mutex<OutputLog>>) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let mut reader = BufReader::new(pipe);
        let mut line = Vec::new();
        while reader.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
            lock(&lines).add(String::from_utf8_lossy(&line).trim_end());
            line.clear();
        }
    })
}

fn read_output(pipe: impl Read + Send + 'static, lines: Arc<Mutex<OutputLog>>) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut reader = BufReader::new(pipe);
        let mut output = Vec::new();
        let mut line = Vec::new();
        while reader.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
            lock(&lines).add(String::from_utf8_lossy(&line).trim_end());
            if output.len() + line.len() <= OUTPUT_BYTES_MAX {
                output.extend_from_slice(&line);
            }
            line.clear();
        }
        output
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_reports_command_exit_code_and_output_tail() {
        let error = Subprocess::new("sh")
            .args(["-c", "echo first; echo last >&2; exit 7"])
            .run()
            .err();
        let text = error.expect("it exits with 7").to_string();
        assert!(text.contains("sh -c"), "{text}");
        assert!(text.contains("exit status: 7"), "{text}");
        assert!(text.contains("first") && text.contains("last"), "{text}");
    }

    #[test]
    fn missing_program_error_names_the_program() {
        let error = Subprocess::new("no-such-program-of-ours")
            .run()
            .err()
            .expect("there is none");
        assert!(
            error
                .to_string()
                .starts_with("no-such-program-of-ours is not installed")
        );
    }

    #[test]
    fn hanging_program_times_out() {
        let tool = Subprocess::new("sleep").arg("600").timeout(Duration::from_millis(50));
        assert!(matches!(tool.run(), Err(ImageError::ToolTimedOut { .. })));
    }

    #[test]
    fn stdin_is_passed_and_stdout_captured() {
        let outcome = Subprocess::new("cat").input("two\nlines\n").run().expect("cat runs");
        assert_eq!(outcome.stdout, b"two\nlines\n");
        assert_eq!(outcome.text(), "two\nlines");
    }
}
