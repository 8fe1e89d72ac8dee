//! Runs other programs: without a shell, with a timeout, and with their output captured.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::clock;
use crate::package_manager::PackageManager;
use crate::progress::Step;

/// Lines of a program's output that an error shows.
const TAIL_LINES_MAX: usize = 30;
/// How much of a command line an error shows before the cause.
const COMMAND_CHARS_MAX: usize = 200;
/// Longer lines are split.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// How much of each stream is kept for the caller; the rest is read and discarded.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// The grace period between SIGINT and SIGKILL.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The default timeout, meant for programs that need a second or less on an idle host.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(120);
/// The default timeout during a bake, whose programs process whole disks or run under emulation, perhaps on a busy host.
const TIMEOUT_IN_BAKE: Duration = Duration::from_secs(3600);
static IS_BAKING: AtomicBool = AtomicBool::new(false);

/// Gives all later subprocesses of this process [`TIMEOUT_IN_BAKE`] as their default timeout.
pub fn use_bake_timeout() {
    IS_BAKING.store(true, Ordering::Relaxed);
}

/// A builder for an external command.
#[derive(Clone, Debug)]
pub struct Subprocess {
    program: OsString,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    /// Environment variables with this prefix are not inherited.
    hidden_prefix: Option<&'static str>,
    dir: Option<PathBuf>,
    input: Vec<u8>,
    log: Option<PathBuf>,
    timeout: Duration,
}

/// The output and exit status of a finished command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    pub stdout: Vec<u8>,
    pub stderr: String,
    pub status: ExitStatus,
    command: String,
    tail: String,
}

/// Why a program failed.
#[derive(Debug, thiserror::Error)]
pub enum SubprocessError {
    /// A check before the first step found that the programs of these Debian packages are missing.
    #[error("required tools are not installed: {}", packages.join(" "))]
    MissingPackages { packages: Vec<&'static str> },
    #[error("{program} is not installed; {}", PackageManager::local().install_advice("the package that contains it", package_of(program)))]
    Missing { program: String },
    #[error("cannot run {program}: {source}")]
    SpawnFailed { program: String, source: std::io::Error },
    #[error("cannot create {}: {source}", path.display())]
    Log { path: PathBuf, source: std::io::Error },
    #[error(
        "{command} failed with {}{}{message}",
        code.map_or("a signal".to_owned(), |code| format!("exit code {code}")),
        if message.is_empty() { "" } else { ": " }
    )]
    Failed {
        command: String,
        /// `None` if a signal killed the process.
        code: Option<i32>,
        message: String,
    },
    #[error("{command} did not finish within {} s{}{tail}", limit.as_secs(), if tail.is_empty() { "" } else { ":\n" })]
    TimedOut {
        command: String,
        limit: Duration,
        tail: String,
    },
}

impl SubprocessError {
    /// The error for a program that could not be started.
    pub fn from_spawn(program: impl AsRef<OsStr>, source: std::io::Error) -> Self {
        let program = program.as_ref().to_string_lossy().into_owned();
        match source.kind() {
            ErrorKind::NotFound => Self::Missing { program },
            _ => Self::SpawnFailed { program, source },
        }
    }
}

impl CommandOutput {
    /// Stdout as it was printed.
    pub fn stdout_text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Stdout as trimmed text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).trim().to_owned()
    }

    /// Last lines of both streams.
    pub fn tail(&self) -> &str {
        &self.tail
    }

    /// All of stderr and then of stdout.
    pub fn message(&self) -> String {
        format!("{}\n{}", self.stderr.trim(), self.text()).trim().to_owned()
    }

    /// Returns an error unless the exit code was 0.
    pub fn success(self) -> Result<Self, SubprocessError> {
        if self.status.success() {
            Ok(self)
        } else {
            Err(self.into_error())
        }
    }

    /// The error has the last lines of each stream, so that a long stdout does not hide the cause in stderr.
    pub fn into_error(self) -> SubprocessError {
        let mut message = format!("{}\n{}", last_lines(self.stderr.trim()), last_lines(&self.text()));

        // A program that crashes, such as a truncated binary, prints nothing.
        if let Some(signal) = self.status.signal().and_then(|number| Signal::try_from(number).ok()) {
            message = format!("{signal}\n{}", message.trim());
        }

        SubprocessError::Failed {
            command: self.command,
            code: self.status.code(),
            message: message.trim().to_owned(),
        }
    }
}

impl Subprocess {
    pub fn new(program: impl AsRef<OsStr>) -> Self {
        Self {
            program: program.as_ref().to_owned(),
            arguments: Vec::new(),
            environment: Vec::new(),
            hidden_prefix: None,
            dir: None,
            input: Vec::new(),
            log: None,
            timeout: if IS_BAKING.load(Ordering::Relaxed) {
                TIMEOUT_IN_BAKE
            } else {
                TIMEOUT_DEFAULT
            },
        }
    }

    pub fn arg(mut self, argument: impl AsRef<OsStr>) -> Self {
        self.arguments.push(argument.as_ref().to_owned());
        self
    }

    pub fn args<A: AsRef<OsStr>>(mut self, arguments: impl IntoIterator<Item = A>) -> Self {
        self.arguments
            .extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        self
    }

    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.environment
            .push((name.as_ref().to_owned(), value.as_ref().to_owned()));
        self
    }

    pub fn envs<T: AsRef<OsStr>>(self, variables: impl IntoIterator<Item = (T, T)>) -> Self {
        variables
            .into_iter()
            .fold(self, |command, (name, value)| command.env(name, value))
    }

    /// Removes the variables whose names start with `prefix` from the child's environment.
    pub fn without_variables(mut self, prefix: &'static str) -> Self {
        self.hidden_prefix = Some(prefix);
        self
    }

    /// Sets the child's working directory.
    pub fn dir(mut self, dir: &Path) -> Self {
        self.dir = Some(dir.to_owned());
        self
    }

    /// Sets the data for stdin.
    pub fn input(mut self, input: impl Into<Vec<u8>>) -> Self {
        self.input = input.into();
        self
    }

    /// Sets a log file for all output.
    pub fn log(mut self, log: &Path) -> Self {
        self.log = Some(log.to_owned());
        self
    }

    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Runs the command and requires exit code 0.
    pub fn run(self) -> Result<CommandOutput, SubprocessError> {
        self.run_unchecked()?.success()
    }

    /// Like `run`, but also reports the command as a progress step.
    pub fn run_step(self, step: Step) -> Result<CommandOutput, SubprocessError> {
        self.run_step_with(step, |_| None)
    }

    /// Like `run_step`. `activity` tells which activity, if any, a line of the program's output announces.
    pub fn run_step_with(
        self,
        step: Step,
        activity: impl Fn(&str) -> Option<String>,
    ) -> Result<CommandOutput, SubprocessError> {
        self.run_step_until(step, activity, || false)
    }

    /// Like `run_step_with`, but interrupts the program once `must_stop` holds.
    pub fn run_step_until(
        self,
        step: Step,
        activity: impl Fn(&str) -> Option<String>,
        must_stop: impl Fn() -> bool,
    ) -> Result<CommandOutput, SubprocessError> {
        let observe = |lines: &OutputLog| {
            if let Some(latest) = lines.last.iter().rev().find_map(|line| activity(line)) {
                step.set_activity(&latest);
            }
        };
        let outcome = self.execute(observe, must_stop);
        let outcome = outcome.and_then(CommandOutput::success);
        step.finish(&outcome);
        outcome
    }

    /// Runs the command and accepts any exit code. Only a spawn failure or a timeout is an error.
    pub fn run_unchecked(self) -> Result<CommandOutput, SubprocessError> {
        self.execute(|_| {}, || false)
    }

    /// Runs the command, and periodically passes its latest output to `observe`.
    fn execute(
        self,
        observe: impl Fn(&OutputLog),
        must_stop: impl Fn() -> bool,
    ) -> Result<CommandOutput, SubprocessError> {
        let command = self.command_line();
        let lines = Arc::new(Mutex::new(OutputLog::open(self.log.as_deref())?));
        let mut child = self.spawn()?;
        let input = child.stdin.take().map(|mut pipe| {
            let input = self.input.clone();
            // A program may exit without reading all of its input, so a write error is ignored.
            std::thread::spawn(move || drop(pipe.write_all(&input)))
        });
        let errors = child.stderr.take().map(|pipe| read_output(pipe, Arc::clone(&lines)));
        let output = child.stdout.take().map(|pipe| read_output(pipe, Arc::clone(&lines)));

        let exited = clock::wait_for(self.timeout, || {
            observe(&lock(&lines));
            if must_stop() {
                return terminate(&mut child).ok();
            }
            child.try_wait().ok().flatten()
        });
        let Some(status) = exited else {
            // The timeout is the error to report.
            let _ = terminate(&mut child);
            // Grandchildren may hold the pipes open indefinitely, so the reader threads are detached.
            let tail = lock(&lines).tail();
            return Err(SubprocessError::TimedOut {
                command,
                limit: self.timeout,
                tail,
            });
        };
        let errors = errors.and_then(|reader| reader.join().ok()).unwrap_or_default();
        if let Some(input) = input {
            let _ = input.join();
        }
        let output = output.and_then(|reader| reader.join().ok()).unwrap_or_default();
        let tail = lock(&lines).tail();
        Ok(CommandOutput {
            stdout: output,
            stderr: String::from_utf8_lossy(&errors).into_owned(),
            status,
            command,
            tail,
        })
    }

    fn spawn(&self) -> Result<Child, SubprocessError> {
        let mut command = Command::new(&self.program);
        // debugfs and sfdisk are in /usr/sbin, which Debian leaves out of the PATH of ordinary users.
        let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
        path.push(":/usr/sbin");
        if let Some(prefix) = self.hidden_prefix {
            hide_variables(&mut command, prefix);
        }
        if let Some(dir) = &self.dir {
            command.current_dir(dir);
        }
        command
            .env("PATH", path)
            // Callers parse the output.
            .envs([("LC_ALL", "C"), ("SYSTEMD_COLORS", "0"), ("SYSTEMD_PAGER", "")])
            .args(&self.arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(if self.input.is_empty() {
                Stdio::null()
            } else {
                Stdio::piped()
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
            .spawn()
            .map_err(|source| SubprocessError::from_spawn(&self.program, source))
    }

    fn command_line(&self) -> String {
        let words = std::iter::once(&self.program).chain(&self.arguments);
        let line = Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ");
        match line.char_indices().nth(COMMAND_CHARS_MAX) {
            Some((end, _)) => format!("{} ...", &line[..end]),
            None => line,
        }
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
    fn open(log: Option<&Path>) -> Result<Self, SubprocessError> {
        let log = match log {
            Some(path) => Some(File::create(path).map_err(|source| SubprocessError::Log {
                path: path.to_owned(),
                source,
            })?),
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

fn read_output(pipe: impl Read + Send + 'static, lines: Arc<Mutex<OutputLog>>) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut reader = BufReader::new(pipe);
        let mut output = Vec::new();
        let mut line = Vec::new();
        while reader
            .by_ref()
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .is_ok_and(|read| read > 0)
        {
            lock(&lines).add(String::from_utf8_lossy(&line).trim_end());
            if output.len() < OUTPUT_BYTES_MAX {
                output.extend_from_slice(&line);
            }
            line.clear();
        }
        output
    })
}

fn last_lines(text: &str) -> &str {
    text.rmatch_indices('\n')
        .nth(TAIL_LINES_MAX - 1)
        .map_or(text, |(at, _)| &text[at + 1..])
}

/// Removes variables with `prefix` from the environment of `command`.
pub fn hide_variables(command: &mut Command, prefix: &str) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with(prefix) {
            command.env_remove(name);
        }
    }
}

fn package_of(program: &str) -> &'static str {
    match program {
        "systemctl" | "systemd-analyze" | "systemd-sysusers" | "journalctl" => "systemd",
        "timedatectl" => "systemd",
        "chronyc" => "chrony",
        "sfdisk" => "fdisk",
        "dpkg" | "dpkg-deb" => "dpkg",
        "qemu-img" => "qemu-utils",
        "qemu-system-x86_64" => "qemu-system-x86",
        "qemu-system-aarch64" => "qemu-system-arm",
        "debugfs" | "e2fsck" | "mke2fs" => "e2fsprogs",
        "ssh" | "ssh-keygen" => "openssh-client",
        "xz" => "xz-utils",
        "zstd" => "zstd",
        "mmdebstrap" => "mmdebstrap",
        "mformat" | "mcopy" => "mtools",
        program if program.ends_with("holdfast") => "holdfast",
        _ => "that contains it (apt-file search)",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_reports_command_exit_code_and_output_tail() {
        let error = Subprocess::new("sh")
            .args(["-c", "echo last >&2; seq 100; echo first; exit 7", &"x".repeat(5000)])
            .run()
            .err();
        let text = error.expect("it exits with 7").to_string();
        assert!(text.contains("sh -c") && text.len() < 1000, "{text}");
        assert!(text.contains("exit code 7: last"), "{text}");
        assert!(text.ends_with("100\nfirst") && !text.contains("\n50\n"), "{text}");
    }

    #[test]
    fn failure_without_output_ends_with_its_signal_or_exit_code() {
        for (script, end) in [("kill -KILL $$", "a signal: SIGKILL"), ("exit 7", "with exit code 7")] {
            let error = Subprocess::new("sh").args(["-c", script]).run().expect_err(script);
            assert!(error.to_string().ends_with(end), "{error}");
        }
    }

    #[test]
    fn missing_program_error_names_the_program() {
        let error = Subprocess::new("no-such-program-of-ours")
            .run()
            .expect_err("there is none");
        assert!(
            error
                .to_string()
                .starts_with("no-such-program-of-ours is not installed")
        );
    }

    #[test]
    fn hanging_program_times_out() {
        let tool = Subprocess::new("sleep").arg("600").timeout(Duration::from_millis(50));
        assert!(matches!(tool.run(), Err(SubprocessError::TimedOut { .. })));
    }

    #[test]
    fn stdin_is_passed_and_stdout_captured() {
        let outcome = Subprocess::new("cat").input("two\nlines\n").run().expect("cat runs");
        assert_eq!(outcome.stdout, b"two\nlines\n");
        assert_eq!(outcome.text(), "two\nlines");
    }
}
