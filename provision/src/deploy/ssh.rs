//! Runs scripts on a host through the system's `ssh`, so that the operator's configuration, agent and known hosts
//! apply.
//!
//! A script is a constant. Values are passed to it as quoted arguments, and secrets on its standard input. No terminal
//! is allocated, so a command that has started runs to its end even if the connection is lost.

use std::fs::{DirBuilder, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use provision_base::text::shell_quote;

use crate::clock::{self, Deadline};

/// The exit code of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;
/// Separates a script's output from what the login shell's startup files print.
const MARKER: &str = "provision-output-begins";
/// The limit for each output stream. The largest output, a report, has less than 1 MiB.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// How many lines may wait for the thread that collects them.
const LINES_QUEUED_MAX: usize = 256;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Parts of the messages with which `ssh` reports that a host does not respond, also through a jump host.
const NETWORK_ERRORS: [&str; 8] = [
    "connect to host",
    "connect failed",
    "Could not resolve hostname",
    "timed out",
    "not responding",
    "Broken pipe",
    "Connection closed",
    "Connection reset",
];
const OPTIONS: [&str; 9] = [
    // The hosts are contacted in parallel, so their prompts would mix.
    "BatchMode=yes",
    "ConnectTimeout=15",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=6",
    // One login for all scripts: firewalls limit new connections, and hardware keys need a touch for each.
    "ControlMaster=auto",
    "ControlPersist=60",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "RequestTTY=no",
];

/// A private directory for the sockets of shared connections; removed on drop.
#[derive(Debug)]
pub(crate) struct ControlDir(PathBuf);

/// The connection to one host; closed on drop.
#[derive(Debug)]
pub(crate) struct Ssh {
    destination: String,
    config: Option<PathBuf>,
    socket: PathBuf,
    /// Whether scripts run through `sudo`.
    pub(crate) use_sudo: bool,
}

/// A script that runs until this is dropped.
pub(crate) struct HeldSession {
    child: Child,
    _heartbeat: mpsc::Sender<()>,
}

impl Drop for HeldSession {
    fn drop(&mut self) {
        // The connection may be gone already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// The standard input of a script.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Input<'a> {
    #[default]
    None,
    Text(&'a str),
    File(&'a Path),
}

/// The result of a script that ran.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reply {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl ControlDir {
    pub(crate) fn create() -> std::io::Result<ControlDir> {
        // Not in TMPDIR, because the path of a socket is limited to about 100 bytes.
        let unique = clock::unix_time().subsec_nanos();
        let path = format!("/tmp/provision-ssh.{}.{unique}", std::process::id());
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(ControlDir(path.into()))
    }

    /// Prepares a connection. `number` distinguishes it from the others in this directory.
    pub(crate) fn ssh(&self, number: usize, destination: &str, config: Option<&Path>) -> Ssh {
        Ssh {
            destination: destination.to_owned(),
            config: config.map(Path::to_owned),
            socket: self.0.join(number.to_string()),
            use_sudo: false,
        }
    }
}

impl Drop for ControlDir {
    fn drop(&mut self) {
        // A directory that remains contains no secrets.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        self.disconnect();
    }
}

impl Ssh {
    fn command(&self, options: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        if let Some(config) = &self.config {
            command.arg("-F").arg(config);
        }
        command.args(OPTIONS.into_iter().flat_map(|option| ["-o", option]));
        command.arg("-S").arg(&self.socket).args(options);
        command.arg("--").arg(&self.destination);
        command
    }

    /// Closes the shared connection; the next script opens a new one.
    pub(crate) fn disconnect(&self) {
        if self.socket.exists() {
            // A connection that is not closed ends after `ControlPersist`.
            let _ = self.command(&["-O", "exit"]).output();
        }
    }

    /// Runs `script` with `arguments` as `$1`, `$2` and so on. Its line breaks become spaces, for login shells that
    /// cannot quote them. `on_line` gets each line as it arrives, and whether it is from stderr.
    ///
    /// # Errors
    /// When the connection fails or the time limit is reached. The text includes the next step.
    pub(crate) fn run(
        &self,
        script: &str,
        arguments: &[&str],
        input: Input<'_>,
        limit: Duration,
        on_line: &mut dyn FnMut(&str, bool),
    ) -> Result<Reply, String> {
        let stdin = match input {
            Input::None => Stdio::null(),
            Input::Text(_) => Stdio::piped(),
            Input::File(path) => File::open(path)
                .map_err(|error| format!("cannot read {}: {error}", path.display()))?
                .into(),
        };
        let mut child = self
            .command(&[])
            .arg(remote_command(self.use_sudo, script, arguments))
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("cannot run ssh: {error}; install openssh-client"))?;
        // The threads are not joined: a shared connection keeps the pipes open after its client was killed.
        if let (Input::Text(text), Some(mut pipe)) = (input, child.stdin.take()) {
            let text = text.to_owned();
            // If the script ends before it has read its input, its exit code gives the reason.
            std::thread::spawn(move || pipe.write_all(text.as_bytes()));
        }
        let (sender, lines) = mpsc::sync_channel(LINES_QUEUED_MAX);
        forward_lines(child.stdout.take(), false, sender.clone());
        forward_lines(child.stderr.take(), true, sender);

        let deadline = Deadline::within(limit);
        let (mut reply, mut has_started) = (Reply::default(), false);
        loop {
            match lines.recv_timeout(deadline.remaining()) {
                Ok((line, false)) if !has_started => has_started = line == MARKER,
                Ok((line, is_stderr)) => {
                    on_line(&line, is_stderr);
                    let stream = if is_stderr {
                        &mut reply.stderr
                    } else {
                        &mut reply.stdout
                    };
                    stream.extend([&line, "\n"]);
                }
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    // The client may have just exited.
                    let _ = child.kill().and_then(|()| child.wait());
                    let seconds = limit.as_secs();
                    return Err(format!("a command did not finish within {seconds} s"));
                }
            }
        }
        let status = child.wait().map_err(|error| format!("ssh: {error}"))?;
        reply.code = status.code().unwrap_or(SSH_FAILED);
        if has_started && reply.code != SSH_FAILED {
            Ok(reply)
        } else {
            Err(self.explain(&reply.stderr, has_started))
        }
    }

    /// Starts `script`, and returns once it prints `held`; `None` if it ends instead. It gets a byte every few seconds
    /// on its standard input, until the session is dropped.
    pub(crate) fn hold(
        &self,
        script: &str,
        arguments: &[&str],
        on_line: &dyn Fn(&str),
    ) -> std::io::Result<Option<HeldSession>> {
        let mut child = self
            .command(&[])
            .arg(remote_command(self.use_sudo, script, arguments))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let mut stdin = child.stdin.take().expect("it is piped");
        let lines = BufReader::new(child.stdout.take().expect("it is piped")).split(b'\n');
        let (heartbeat, stopped) = mpsc::channel();
        std::thread::spawn(move || {
            while stopped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout)
                && stdin.write_all(b".").is_ok()
            {}
        });
        let session = HeldSession {
            child,
            _heartbeat: heartbeat,
        };
        for line in lines
            .map_while(Result::ok)
            .skip_while(|line| line != MARKER.as_bytes())
            .skip(1)
        {
            if line == b"held" {
                return Ok(Some(session));
            }
            on_line(&String::from_utf8_lossy(&line));
        }
        Ok(None)
    }

    /// Copies the file at `path` from the host. The caller verifies the content.
    pub(crate) fn download(&self, path: &str, to: &mut impl Write) -> std::io::Result<()> {
        let mut child = self
            .command(&[])
            .arg(remote_command(self.use_sudo, r#"cat "$1""#, &[path]))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut stdout = BufReader::new(child.stdout.take().expect("it is piped"));
        // Login scripts may print before the marker.
        let _marker = (&mut stdout)
            .split(b'\n')
            .map_while(Result::ok)
            .find(|line| line == MARKER.as_bytes());
        let copied = std::io::copy(&mut stdout, to);
        drop(stdout);
        let status = child.wait()?;
        copied?;
        if status.success() {
            Ok(())
        } else {
            Err(std::io::Error::other(format!("ssh ended with {status}")))
        }
    }

    /// The cause of a failed connection, and the next step.
    fn explain(&self, stderr: &str, has_started: bool) -> String {
        let config = self.config.as_ref().map(|path| format!(" -F {}", path.display()));
        let login = format!("ssh{} {}", config.unwrap_or_default(), self.destination);
        let last = stderr
            .lines()
            .map(str::trim)
            .rfind(|line| !line.is_empty())
            .unwrap_or("no message");
        if has_started {
            format!("the connection was lost during a command, which may still be running. Check: {login}")
        } else if stderr.contains("REMOTE HOST IDENTIFICATION HAS CHANGED") {
            format!(
                "its host key has changed. If the host was rebuilt, remove the old key with ssh-keygen -R, then verify the new one: {login}"
            )
        } else if stderr.contains("Host key verification failed") {
            format!("its host key is unknown. Log in once and verify the fingerprint: {login}")
        } else if stderr.contains("Permission denied") {
            format!(
                "the login was refused ({last}). Add your key to ssh-agent and to the host, or set another user in the host's ssh key, until this needs no password: {login}"
            )
        } else if stderr.trim().is_empty() || NETWORK_ERRORS.iter().any(|words| stderr.contains(words)) {
            format!(
                "it is unreachable ({last}). Check: {login}. provision deploy --skip NAME changes the other hosts without it. If it is gone for good, delete it from the file and run provision deploy --remove"
            )
        } else {
            format!("ssh failed ({last}). Check: {login}")
        }
    }
}

fn forward_lines(pipe: Option<impl Read + Send + 'static>, is_stderr: bool, sender: SyncSender<(String, bool)>) {
    let Some(pipe) = pipe else { return };
    std::thread::spawn(move || {
        let lines = BufReader::new(pipe.take(OUTPUT_BYTES_MAX)).split(b'\n');
        for line in lines.map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line).trim_end_matches('\r').to_owned();
            if sender.send((line, is_stderr)).is_err() {
                return;
            }
        }
    });
}

/// The command line for the login shell.
fn remote_command(use_sudo: bool, script: &str, arguments: &[&str]) -> String {
    let lines: Vec<&str> = script.lines().map(str::trim).collect();
    let script = format!(
        "echo; echo {MARKER}; set -eu; umask 022; cd /; export LC_ALL=C PATH=/usr/sbin:/usr/bin:/sbin:/bin; {}",
        lines.join(" ")
    );
    let words: Vec<String> = ["sh", "-c", &script, "sh"]
        .into_iter()
        .chain(arguments.iter().copied())
        .map(shell_quote)
        .collect();
    let sudo = if use_sudo { "sudo -n " } else { "" };
    format!("{sudo}{}", words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_reach_the_script_as_data() {
        let values = ["", "a b", "$(id)`id`", "'; id; '", "\\'\\", "*", "-n", "a\nb"];
        let line = remote_command(false, "for value;\ndo printf '<%s>' \"$value\"; done", &values);
        for shell in ["sh", "bash"] {
            let output = Command::new(shell).args(["-c", &line]).output();
            let printed = String::from_utf8(output.expect("a shell").stdout).expect("text");
            assert_eq!(printed, format!("\n{MARKER}\n<{}>", values.join("><")));
        }
    }

    #[test]
    fn only_network_errors_suggest_removing_the_host() {
        let control = ControlDir::create().expect("a directory");
        let ssh = control.ssh(0, "db-1", None);
        for stderr in [
            "ssh: connect to host db-1 port 22: No route to host",
            "ssh: Could not resolve hostname db-1: Name or service not known",
            "Connection timed out during banner exchange",
        ] {
            assert!(ssh.explain(stderr, false).contains("--remove"), "{stderr}");
        }
        let stderr = "Can't open user config file x: No such file or directory";
        assert_eq!(
            ssh.explain(stderr, false),
            format!("ssh failed ({stderr}). Check: ssh db-1")
        );
    }
}
