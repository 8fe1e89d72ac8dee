//! Runs holdfast's own tools, such as `holdfast snapshot` and `holdfast check`.

use std::ffi::OsStr;
use std::process::Command;

use crate::{pki, tools};

/// The result of a tool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandOutput {
    /// The tool's exit code.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// The output of a successful run.
    ///
    /// # Panics
    /// If the tool failed.
    pub fn success(self) -> String {
        assert_eq!(self.code, 0, "{}{}", self.stdout, self.stderr);
        self.stdout
    }

    /// The error message of a run that failed with this exit code.
    ///
    /// # Panics
    /// If the exit code differs.
    pub fn failure(self, code: i32) -> String {
        assert_eq!(self.code, code, "{}{}", self.stdout, self.stderr);
        assert_eq!(self.stdout, "", "a failed tool prints no result");
        self.stderr
    }
}

/// The command line of a tool, without the environment variables that it would read.
pub fn command<I, S>(arguments: I) -> Command
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let mut command = Command::new(tools::holdfast());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD") {
            command.env_remove(name);
        }
    }
    // On a provisioned host, the tools would default to its member.
    command.env("HOLDFAST_CLIENT_FILE", "/dev/null");
    pki::add_credentials(command.args(arguments));
    command
}

/// Runs a tool until it exits.
///
/// # Panics
/// If the tool cannot be run, or is killed by a signal.
pub fn run<I, S>(arguments: I) -> CommandOutput
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    output(&mut command(arguments))
}

/// Runs a command until it exits.
///
/// # Panics
/// If the command cannot be run, or is killed by a signal.
pub fn output(command: &mut Command) -> CommandOutput {
    let output = command.output().expect("the tool can be run");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    CommandOutput {
        code: output.status.code().expect("no signal ended it"),
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    }
}
