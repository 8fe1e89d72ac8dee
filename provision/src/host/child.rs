//! Child processes: run without a shell, with a time limit and captured output.

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use crate::clock;

/// The maximum number of bytes captured from each output stream. The rest is read and discarded.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// The default time limit for a child process. systemd's tools normally finish in well under a second, but may need a
/// hundred times as long on a busy host.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);

/// A builder for a child process.
#[derive(Clone, Debug)]
pub(crate) struct ChildCommand {
    program: Cow<'static, str>,
    arguments: Vec<OsString>,
    timeout: Duration,
    input: &'static str,
    /// Environment variables with this prefix are not inherited.
    hidden_prefix: Option<&'static str>,
    variables: Vec<(String, String)>,
    dir: Option<PathBuf>,
}

/// The exit status and output of a program.
#[derive(Clone, Debug)]
pub(crate) struct CommandOutput {
    /// The exit code; `None` if a signal killed the process.
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    command: String,
}

/// Why a program failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChildError {
    /// The program is not installed.
    #[error("{program} is not installed; install the Debian package {package}")]
    Missing {
        program: Cow<'static, str>,
        package: &'static str,
    },
    /// The program could not be started.
    #[error("cannot run {program}: {source}")]
    SpawnFailed {
        program: Cow<'static, str>,
        source: std::io::Error,
    },
    /// The program exited with an error.
    #[error("{command} failed with {status}: {message}")]
    Failed {
        command: String,
        status: String,
        message: String,
    },
    /// The program exceeded its time limit.
    #[error("{command} did not finish within {} s", .limit.as_secs())]
    TimedOut { command: String, limit: Duration },
}

impl ChildCommand {
    pub(crate) fn new(program: impl Into<Cow<'static, str>>) -> ChildCommand {
        ChildCommand {
            program: program.into(),
            arguments: Vec::new(),
            timeout: DEFAULT_TIMEOUT,
            input: "",
            hidden_prefix: None,
            variables: Vec::new(),
            dir: None,
        }
    }

    /// Overrides the default timeout, which suits systemd's tools.
    pub(crate) fn limit(mut self, timeout: Duration) -> ChildCommand {
        self.timeout = timeout;
        self
    }

    /// Sets the child's standard input.
    pub(crate) fn input(mut self, input: &'static str) -> ChildCommand {
        self.input = input;
        self
    }

    /// Removes the variables whose names start with `prefix` from the child's environment.
    pub(crate) fn without_variables(mut self, prefix: &'static str) -> ChildCommand {
        self.hidden_prefix = Some(prefix);
        self
    }

    /// Adds environment variables.
    pub(crate) fn variables(mut self, variables: &[(String, String)]) -> ChildCommand {
        self.variables = variables.to_vec();
        self
    }

    /// Sets the child's working directory.
    pub(crate) fn dir(mut self, dir: &Path) -> ChildCommand {
        self.dir = Some(dir.to_owned());
        self
    }

    pub(crate) fn arg(mut self, argument: impl Into<OsString>) -> ChildCommand {
        self.arguments.push(argument.into());
        self
    }

    pub(crate) fn args<A: Into<OsString>>(mut self, arguments: impl IntoIterator<Item = A>) -> ChildCommand {
        self.arguments.extend(arguments.into_iter().map(Into::into));
        self
    }

    /// Runs the command and requires exit code 0.
    ///
    /// # Errors
    /// When the command cannot be started, times out, or exits with a code other than 0.
    pub(crate) fn run_checked(self) -> Result<CommandOutput, ChildError> {
        let result = self.run()?;
        if result.code == Some(0) {
            Ok(result)
        } else {
            Err(result.into_error())
        }
    }

    /// Runs the command and accepts any exit code.
    ///
    /// # Errors
    /// When the command cannot be started or times out.
    pub(crate) fn run(self) -> Result<CommandOutput, ChildError> {
        let command = self.command_line();
        let mut prepared = Command::new(&*self.program);
        if let Some(prefix) = self.hidden_prefix {
            hide_variables(&mut prepared, prefix);
        }
        if let Some(dir) = &self.dir {
            prepared.current_dir(dir);
        }
        let variables = self.variables.iter().map(|(name, value)| (name, value));
        let mut child = prepared
            .args(&self.arguments)
            .envs(variables)
            .env("LC_ALL", "C")
            .env("SYSTEMD_COLORS", "0")
            .env("SYSTEMD_PAGER", "")
            .stdin(match self.input {
                "" => Stdio::null(),
                _ => Stdio::piped(),
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|source| match source.kind() {
                std::io::ErrorKind::NotFound => ChildError::Missing {
                    program: self.program.clone(),
                    package: package_of(&self.program),
                },
                _ => ChildError::SpawnFailed {
                    program: self.program.clone(),
                    source,
                },
            })?;
        if let Some(mut pipe) = child.stdin.take() {
            // A write error is ignored: if the child exits without reading all input, its exit code gives the reason.
            let _ = pipe.write_all(self.input.as_bytes());
        }
        let output = child
            .stdout
            .take()
            .map(|pipe| std::thread::spawn(move || read_bounded(pipe)));
        let errors = child
            .stderr
            .take()
            .map(|pipe| std::thread::spawn(move || read_bounded(pipe)));
        let Some(status) = clock::wait_for(self.timeout, || child.try_wait().ok().flatten()) else {
            // The child may have just exited, so an error from `kill` is ignored.
            let _ = child.kill();
            let _ = child.wait();
            return Err(ChildError::TimedOut {
                command,
                limit: self.timeout,
            });
        };
        let text = |reader: Option<std::thread::JoinHandle<String>>| {
            reader.and_then(|reader| reader.join().ok()).unwrap_or_default()
        };
        Ok(CommandOutput {
            code: status.code(),
            stdout: text(output),
            stderr: text(errors),
            command,
        })
    }

    fn command_line(&self) -> String {
        let mut line = self.program.clone().into_owned();
        for argument in &self.arguments {
            line.push(' ');
            line.push_str(&argument.to_string_lossy());
        }
        line
    }
}

impl CommandOutput {
    /// The output of both streams, for an error message.
    pub(crate) fn message(&self) -> String {
        [self.stderr.trim(), self.stdout.trim()]
            .into_iter()
            .filter(|text| !text.is_empty())
            .collect::<Vec<_>>()
            .join("\n")
    }

    pub(crate) fn into_error(self) -> ChildError {
        let status = match self.code {
            Some(code) => format!("exit code {code}"),
            None => "a signal".to_owned(),
        };
        let message = self.message();
        ChildError::Failed {
            command: self.command,
            status,
            message,
        }
    }
}

/// Installs handlers for SIGTERM and SIGINT. Either signal then sets the returned flag, and ends the process only after
/// `timeout`.
///
/// # Errors
/// When the handlers cannot be installed.
pub(crate) fn catch_termination(timeout: Duration) -> std::io::Result<Arc<AtomicBool>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut terminate, mut interrupt) = {
        let _entered = runtime.enter();
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
    };
    let flag = Arc::new(AtomicBool::new(false));
    let is_caught = flag.clone();
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });
        is_caught.store(true, Ordering::Relaxed);
        std::thread::sleep(timeout);
        std::process::exit(1);
    });
    Ok(flag)
}

/// Removes variables with `prefix` from the environment of `command`.
pub(crate) fn hide_variables(command: &mut Command, prefix: &str) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with(prefix) {
            command.env_remove(name);
        }
    }
}

fn read_bounded(mut pipe: impl Read) -> String {
    let mut bytes = Vec::new();
    let limit = u64::try_from(OUTPUT_BYTES_MAX).unwrap_or(u64::MAX);
    // A read error only truncates the captured output, so it is ignored. The exit code determines whether the command
    // succeeded.
    let _ = (&mut pipe).take(limit).read_to_end(&mut bytes);
    let _ = std::io::copy(&mut pipe, &mut std::io::sink());
    String::from_utf8_lossy(&bytes).into_owned()
}

fn package_of(program: &str) -> &'static str {
    match program {
        "systemctl" | "systemd-analyze" | "systemd-sysusers" | "journalctl" => "systemd",
        "timedatectl" => "systemd",
        "chronyc" => "chrony",
        "sfdisk" => "fdisk",
        "dpkg" | "dpkg-deb" => "dpkg",
        "mformat" | "mcopy" => "mtools",
        program if program.ends_with("holdfast") => "holdfast",
        _ => "that contains it (apt-file search)",
    }
}

/// Handles SIGHUP, so that this process survives when the operator's terminal disconnects.
///
/// # Errors
/// When the handler cannot be installed.
pub(crate) fn ignore_hangup() -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _inside = runtime.enter();
    // The handler stays installed for the lifetime of the process, even without a listener.
    signal(SignalKind::hangup()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_binary_gives_missing_error() {
        let error = ChildCommand::new("no-such-program-here")
            .run_checked()
            .expect_err("missing");
        assert!(matches!(error, ChildError::Missing { .. }), "{error}");
    }

    #[test]
    fn failure_reports_arguments_exit_code_and_stderr() {
        let error = ChildCommand::new("sh")
            .args(["-c", "echo why >&2; exit 7"])
            .run_checked()
            .expect_err("7");
        let text = error.to_string();
        assert!(text.contains("sh -c") && text.contains("exit code 7: why"), "{text}");
    }
}
