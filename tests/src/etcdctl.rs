//! Runs etcd's command line tools.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::pki;
use crate::tools::{EtcdVersion, etcd_program};

/// Runs `etcdctl` against an endpoint and returns its output.
///
/// # Panics
/// If `etcdctl` fails. The panic message contains the output.
pub fn etcdctl<I, S>(version: EtcdVersion, endpoint: &str, arguments: I) -> String
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let mut command = with_endpoints(version, endpoint);
    pki::add_credentials(command.args(arguments));
    run(command)
}

fn with_endpoints(version: EtcdVersion, endpoints: &str) -> Command {
    let mut command = Command::new(etcd_program(version, "etcdctl"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCDCTL_") {
            command.env_remove(name);
        }
    }
    command.env("ETCDCTL_API", "3").args(["--endpoints", endpoints]);
    command
}

/// A running `etcdctl`, such as a watch. Dropping the value kills it.
#[derive(Debug)]
pub struct EtcdctlProcess {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl EtcdctlProcess {
    /// Starts `etcdctl`.
    ///
    /// # Panics
    /// If the program cannot be run.
    pub fn etcdctl<'a>(
        version: EtcdVersion,
        endpoints: &str,
        arguments: impl IntoIterator<Item = &'a str>,
    ) -> EtcdctlProcess {
        let mut command = with_endpoints(version, endpoints);
        pki::add_credentials(command.args(arguments).stdout(Stdio::piped()));
        let mut child = command.spawn().expect("etcd's tools can be run");
        let stdout = child.stdout.take().expect("the output is piped");
        EtcdctlProcess {
            child,
            stdout: BufReader::new(stdout),
        }
    }

    /// Waits for the next line of output.
    ///
    /// # Panics
    /// If the program has exited.
    pub fn line(&mut self) -> String {
        let mut line = String::new();
        let length = self.stdout.read_line(&mut line).expect("text");
        assert!(length > 0, "the program has exited");
        line.trim_end().to_owned()
    }

    /// Sends SIGINT, like Ctrl-C, and waits until the program exits.
    ///
    /// # Panics
    /// If the program has already exited.
    pub fn interrupt(mut self) {
        let id = Pid::from_raw(self.child.id() as i32);
        kill(id, Signal::SIGINT).expect("it runs");
        self.child.wait().expect("the exit status of a child");
    }

    /// Waits until the program exits, and returns its standard output and error.
    ///
    /// # Panics
    /// If the output is not UTF-8.
    pub fn output(mut self) -> String {
        let mut text = String::new();
        self.stdout.read_to_string(&mut text).expect("text");
        text
    }
}

impl Drop for EtcdctlProcess {
    fn drop(&mut self) {
        // The process may have exited already, so the error is ignored.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs `etcdutl` of the reference release and returns its output.
///
/// # Panics
/// If `etcdutl` fails. The panic message contains the output.
pub fn etcdutl<I, S>(arguments: I) -> String
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let mut command = Command::new(etcd_program(EtcdVersion::reference(), "etcdutl"));
    command.args(arguments);
    run(command)
}

/// The output of `etcdutl snapshot status` for a database file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The hash over all buckets.
    pub hash: u64,
    /// The newest revision.
    pub revision: i64,
    /// The number of keys in all buckets.
    pub total_keys: u64,
}

/// Reads a database file or backup with etcd's tool.
///
/// # Panics
/// If the tool rejects the file.
pub fn snapshot_status(database: &Path) -> SnapshotStatus {
    let text = etcdutl([
        OsStr::new("--write-out=json"),
        OsStr::new("snapshot"),
        OsStr::new("status"),
        database.as_os_str(),
    ]);
    let json: Value = serde_json::from_str(&text).expect("etcdutl prints JSON");
    let number = |name: &str| json[name].as_i64().unwrap_or_else(|| panic!("no {name} in {text}"));
    SnapshotStatus {
        hash: number("hash") as u64,
        revision: number("revision"),
        total_keys: number("totalKey") as u64,
    }
}

fn run(mut command: Command) -> String {
    let output = command.output().expect("etcd's tools can be run");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
    assert!(
        output.status.success(),
        "{command:?}: {}\n{stdout}{stderr}",
        output.status
    );
    stdout
}
