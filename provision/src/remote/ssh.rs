//! Runs scripts on a host through the system's `ssh`, so that the operator's configuration, agent and known hosts
//! apply.
//!
//! A script is a constant, from a file in `scripts/`. Values are passed to it as quoted arguments, and secrets on its standard input. No terminal
//! is allocated, so a command that has started runs to its end even if the connection is lost.

use std::fs::{DirBuilder, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use provision_base::package_manager::PackageManager;
use provision_base::text::shell_quote;
use serde::{Deserialize, Serialize};

use crate::clock::{self, Deadline};
use crate::command::{CommandError, Hint, ShellCommand, shell_command};
use crate::paths::READ_ONLY_ACCOUNT;

/// The exit code of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;
const PRELUDE: &str = include_str!("scripts/prelude.sh");
/// The line of [`PRELUDE`] after which the output of a script begins.
pub(crate) const MARKER: &str = "provision-output-begins";
/// The limit for each output stream. The largest output, a report, has less than 1 MiB.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// How many lines may wait for the thread that collects them.
const LINES_QUEUED_MAX: usize = 256;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How `ssh`, or that of a jump host, begins the report of a failed attempt to connect.
const ATTEMPTS: [&str; 3] = [
    "ssh: connect to host ",
    "ssh: Could not resolve hostname ",
    "channel 0: open failed: connect failed: ",
];
/// The causes of such a failure that show that the host is gone, in the words of glibc, musl and the BSDs. Others, such as
/// a resolver that does not respond or a wrong `BindAddress`, say nothing about the host.
const NO_HOST: [&str; 11] = [
    "Connection timed out",
    "Operation timed out",
    "No route to host",
    "Host is down",
    "Host is unreachable",
    "Network is unreachable",
    "Network unreachable",
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "nodename nor servname provided, or not known",
];
/// Parts of the messages about a host that has accepted the connection, and then dropped it.
const DROPPED: [&str; 3] = ["Broken pipe", "Connection closed", "Connection reset"];
/// All that `ssh` says about a failed jump host, because `ControlPersist` discards the messages of that connection.
const PROXY_CLOSED: &str = "UNKNOWN port 65535";
/// How the lines begin that `ssh -v` adds.
const VERBOSE: [&str; 5] = [
    "debug",
    "OpenSSH_",
    "Authenticated to",
    "Transferred:",
    "Bytes per second",
];
/// The options on which a result depends. They override the operator's configuration.
const OPTIONS: [&str; 15] = [
    // The messages tell a dead host from one that rejects the login. ERROR would hide that of a failed proxy.
    "LogLevel=INFO",
    // The hosts are contacted in parallel, so their prompts would mix.
    "BatchMode=yes",
    "ConnectTimeout=15",
    "ConnectionAttempts=1",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=6",
    // One login for all scripts: firewalls limit new connections, and hardware keys need a touch for each.
    "ControlMaster=auto",
    "ControlPersist=60",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "RequestTTY=no",
    "EscapeChar=none",
    "ForwardX11=no",
    "Tunnel=no",
    // A local command shares the input and the output of the script.
    "PermitLocalCommand=no",
];
/// Like [`OPTIONS`], but OpenSSH before 9.6 rejects some of them. `IgnoreUnknown` would replace the operator's own list.
const NEWER_OPTIONS: [&str; 5] = [
    "StdinNull=no",
    "SessionType=default",
    "ForkAfterAuthentication=no",
    "LogVerbose=none",
    "ChannelTimeout=none",
];

/// A private directory for the sockets of shared connections; removed on drop.
#[derive(Debug)]
pub(super) struct ControlDir {
    path: PathBuf,
    /// The file for `ssh -F`.
    config: Option<PathBuf>,
    sockets: AtomicUsize,
}

/// The connection to one host; closed on drop.
#[derive(Debug)]
pub(super) struct Ssh {
    destination: String,
    /// Whether the read-only login takes the place of the destination's user.
    is_read_only: bool,
    config: Option<PathBuf>,
    socket: PathBuf,
}

/// Scripts that run one after the other in one shell, with `arguments` as `$1`, `$2` and so on.
pub(super) struct Call<'a> {
    pub(super) scripts: Vec<&'static str>,
    pub(super) arguments: Vec<String>,
    pub(super) input: Input<'a>,
    pub(super) uses_sudo: bool,
}

impl<'a> Call<'a> {
    pub(super) fn script<'w>(script: &'static str, arguments: impl IntoIterator<Item = &'w str>) -> Call<'a> {
        Call {
            scripts: vec![script],
            arguments: arguments.into_iter().map(str::to_owned).collect(),
            input: Input::None,
            uses_sudo: false,
        }
    }

    pub(super) fn program<'w>(words: impl IntoIterator<Item = &'w str>) -> Call<'a> {
        Call::script(r#"exec "$@""#, words)
    }

    pub(super) fn with_arguments(mut self, more: impl IntoIterator<Item = impl AsRef<str>>) -> Call<'a> {
        self.arguments
            .extend(more.into_iter().map(|word| word.as_ref().to_owned()));
        self
    }

    pub(super) fn with_input(self, input: Input<'a>) -> Call<'a> {
        Call { input, ..self }
    }

    /// The command line for the login shell. Some of those cannot quote a line break, so `printf` restores them.
    fn command_line(&self) -> String {
        let lines = [PRELUDE].iter().chain(&self.scripts).flat_map(|script| script.lines());
        let code: Vec<String> = lines
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(|line| line.replace('\\', r"\\"))
            .collect();
        let code = code.join(r"\n");
        let start = r#"script=$(printf %b "$1"); shift; eval "$script""#;
        let words: Vec<String> = ["sh", "-c", start, "sh", &code]
            .into_iter()
            .chain(self.arguments.iter().map(String::as_str))
            .map(shell_quote)
            .collect();
        let sudo = if self.uses_sudo { "sudo -n " } else { "" };
        format!("{sudo}{}", words.join(" "))
    }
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
#[derive(Clone, Copy, Debug)]
pub(crate) enum Input<'a> {
    None,
    Text(&'a str),
    File(&'a Path),
}

/// Why a script did not run to its end.
#[derive(Debug)]
pub(super) enum SshError {
    /// The host does not respond.
    Unreachable(CommandError),
    Other(CommandError),
}

impl From<String> for SshError {
    fn from(text: String) -> SshError {
        SshError::Other(CommandError::failed(text))
    }
}

impl SshError {
    pub(super) fn reason(&self) -> &CommandError {
        match self {
            SshError::Unreachable(reason) | SshError::Other(reason) => reason,
        }
    }
}

/// The result of a script that ran.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Reply {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl ControlDir {
    pub(crate) fn create(config: Option<PathBuf>) -> std::io::Result<ControlDir> {
        // Not in TMPDIR, because the path of a socket is limited to about 100 bytes.
        let unique = clock::unix_time().subsec_nanos();
        let path = format!("/tmp/provision-ssh.{}.{unique}", std::process::id());
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(ControlDir {
            path: path.into(),
            config,
            sockets: AtomicUsize::new(0),
        })
    }

    /// The path of a private file that is removed with the directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(super) fn ssh(&self, destination: &str) -> Ssh {
        let number = self.sockets.fetch_add(1, Ordering::Relaxed);
        Ssh {
            destination: destination.to_owned(),
            is_read_only: false,
            config: self.config.clone(),
            socket: self.path.join(number.to_string()),
        }
    }
}

impl Drop for ControlDir {
    fn drop(&mut self) {
        // A directory that remains contains no secrets.
        let _ = std::fs::remove_dir_all(&self.path);
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        self.disconnect();
    }
}

impl Ssh {
    pub(super) fn with_read_only_login(mut self) -> Ssh {
        self.is_read_only = true;
        self
    }

    fn command(&self, options: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        if let Some(config) = &self.config {
            command.arg("-F").arg(config);
        }
        // The first value of an option counts.
        let fixed = OPTIONS.iter().chain(known_newer_options());
        command.args(options).args(fixed.flat_map(|option| ["-o", *option]));
        if self.is_read_only {
            command.args(["-l", READ_ONLY_ACCOUNT]);
        }
        command.arg("-S").arg(&self.socket);
        command.arg("--").arg(&self.destination);
        command
    }

    /// Closes the shared connection; the next script opens a new one.
    pub(super) fn disconnect(&self) {
        if self.socket.exists() {
            // A connection that is not closed ends after `ControlPersist`.
            let _ = self.command(&["-O", "exit"]).output();
        }
    }

    /// `on_line` gets each line as it arrives, and whether it is from stderr.
    ///
    /// # Errors
    /// When the connection fails or the time limit is reached.
    pub(super) fn run(
        &self,
        call: &Call<'_>,
        limit: Duration,
        on_line: &mut dyn FnMut(&str, bool),
    ) -> Result<Reply, SshError> {
        let stdin = match call.input {
            Input::None => Stdio::null(),
            Input::Text(_) => Stdio::piped(),
            Input::File(path) => File::open(path)
                .map_err(|error| format!("cannot read {}: {error}", path.display()))?
                .into(),
        };
        let mut child = self
            .command(&[])
            .arg(call.command_line())
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| {
                let install = PackageManager::local().install_advice("the OpenSSH client", "openssh-client");
                format!("cannot run ssh: {error}; {install}")
            })?;
        // The threads are not joined: a shared connection keeps the pipes open after its client was killed.
        if let (Input::Text(text), Some(mut pipe)) = (call.input, child.stdin.take()) {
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
                    return Err(format!("a command did not finish within {seconds} s").into());
                }
            }
        }
        let status = child.wait().map_err(|error| format!("ssh: {error}"))?;
        reply.code = status.code().unwrap_or(SSH_FAILED);
        if has_started && reply.code != SSH_FAILED {
            Ok(reply)
        } else if !has_started && reply.stderr.contains(PROXY_CLOSED) {
            Err(self.explain_proxy(&self.connect_unshared().unwrap_or(reply.stderr)))
        } else if reply.code != SSH_FAILED {
            let last = last_line(&reply.stderr);
            let cause = format!("it accepts the login, but runs no command ({last})");
            Err(SshError::Other(
                CommandError::failed(cause).hint(Hint::run("check", self.login())),
            ))
        } else {
            Err(self.explain(&reply.stderr, has_started))
        }
    }

    /// Starts the call, and returns once it prints `held`; `None` if it ends instead. It gets a byte every few seconds
    /// on its standard input, until the session is dropped.
    pub(super) fn hold(&self, call: &Call<'_>, on_line: &dyn Fn(&str)) -> std::io::Result<Option<HeldSession>> {
        let mut child = self
            .command(&[])
            .arg(call.command_line())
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

    /// Copies the output of the call to `to`.
    pub(super) fn download(&self, call: &Call<'_>, to: &mut impl Write) -> std::io::Result<()> {
        let mut child = self
            .command(&[])
            .arg(call.command_line())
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

    /// Connects without a shared connection, and returns the messages.
    fn connect_unshared(&self) -> Option<String> {
        // Unlike an option, `-v` reaches the ssh of a `ProxyJump`, whose `LogLevel` may hide its message.
        let mut command = self.command(&["-v", "-o", "ControlMaster=no", "-o", "ControlPersist=no"]);
        // `BatchMode` does not reach the jump host's ssh, which must not ask on the terminal.
        command.env("SSH_ASKPASS", "false").env("SSH_ASKPASS_REQUIRE", "force");
        let output = command.arg("true").stdin(Stdio::null()).output().ok()?;
        Some(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    pub(super) fn login(&self) -> ShellCommand {
        match &self.config {
            Some(path) => shell_command!["ssh", "-F", path.display(), self.destination],
            None => shell_command!["ssh", self.destination],
        }
    }

    /// Only a jump host that has tried the host knows that it is unreachable.
    fn explain_proxy(&self, stderr: &str) -> SshError {
        let is_message = |line: &&str| !line.is_empty() && !VERBOSE.iter().any(|start| line.starts_with(start));
        let mut lines = stderr.lines().map(str::trim).filter(is_message);
        if let Some(line) = lines.clone().find(|line| line.contains("open failed: connect failed")) {
            return self.explain(line, false);
        }
        let is_cause = |line: &&str| !line.contains(PROXY_CLOSED) && !line.contains("kex_exchange_identification");
        let cause = lines.rfind(is_cause).unwrap_or("no message");
        let cause = format!("the connection to its jump host failed ({cause}), so the state of this host is unknown");
        SshError::Other(CommandError::failed(cause).hint(Hint::run("check", self.login())))
    }

    /// The cause of a failed connection, and the next step.
    fn explain(&self, stderr: &str, has_started: bool) -> SshError {
        let failed = |cause: &str, advice: &str| CommandError::failed(cause).hint(Hint::run(advice, self.login()));
        let last = last_line(stderr);
        SshError::Other(if has_started {
            failed(
                "the connection was lost during a command, which may still be running",
                "check",
            )
        } else if stderr.contains("REMOTE HOST IDENTIFICATION HAS CHANGED") {
            failed(
                "its host key has changed",
                "if the host was rebuilt, remove the old key with ssh-keygen -R, then verify the new one",
            )
        } else if stderr.contains("Host key verification failed") {
            failed("its host key is unknown", "log in once and verify the fingerprint")
        } else if stderr.contains("Permission denied") && self.is_read_only {
            CommandError::failed(format!("the read-only login was refused ({last})"))
                .hint(Hint::text(
                    "add your public key to cluster.read_only_keys, and deploy that with a login that has sudo",
                ))
                .hint(Hint::text(format!(
                    "if it is there, journalctl -u ssh on the host says why sshd refuses {READ_ONLY_ACCOUNT}"
                )))
        } else if stderr.contains("Permission denied") {
            failed(
                &format!("the login was refused ({last})"),
                "add your key to ssh-agent and to the host, or set another user in the host's ssh key, until this \
                 needs no password",
            )
            .hint(Hint::text(
                "but a key of cluster.read_only_keys needs only the flag --read-only, of deploy --plan or status",
            ))
        } else if stderr.contains("Connection refused") {
            failed(&format!("it responds, but sshd does not listen ({last})"), "check")
        } else if DROPPED.iter().any(|words| stderr.contains(words)) {
            failed(
                &format!("it responds, but has dropped the connection ({last})"),
                "sshd does that for some minutes after failed logins (PerSourcePenalties), so wait, and check",
            )
        } else if ATTEMPTS.iter().any(|start| last.starts_with(start))
            && NO_HOST.iter().any(|cause| last.ends_with(cause))
        {
            return SshError::Unreachable(failed(&format!("it is unreachable ({last})"), "check"));
        } else {
            failed(&format!("ssh failed ({last})"), "check")
        })
    }
}

fn last_line(stderr: &str) -> &str {
    let mut lines = stderr.lines().map(str::trim);
    lines.rfind(|line| !line.is_empty()).unwrap_or("no message")
}

/// Those of the [`NEWER_OPTIONS`] that this machine's `ssh` has. `-G` prints its defaults, and connects nowhere.
fn known_newer_options() -> &'static [&'static str] {
    static KNOWN: OnceLock<Vec<&str>> = OnceLock::new();
    KNOWN.get_or_init(|| {
        // An `ssh` that cannot do this fails in the next call too, which reports that.
        let shown = Command::new("ssh")
            .args(["-G", "-F", "/dev/null", "localhost"])
            .output();
        options_among(&shown.map(|shown| shown.stdout).unwrap_or_default())
    })
}

fn options_among(defaults: &[u8]) -> Vec<&'static str> {
    let defaults = String::from_utf8_lossy(defaults);
    let is_known = |option: &&str| {
        let mut keywords = defaults.lines().filter_map(|line| line.split(' ').next());
        keywords.any(|keyword| option.to_lowercase().starts_with(&format!("{keyword}=")))
    };
    NEWER_OPTIONS.into_iter().filter(is_known).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_reach_the_script_as_data() {
        let values = ["", "a b", "$(id)`id`", "'; id; '", "\\'\\", "*", "-n", "a\nb"];
        let script = "# A comment.\nfor value; do\n    printf '<%s>' \\\n\"$value\" # Another.\ndone";
        let line = Call::script(script, values).command_line();
        for shell in ["sh", "bash"] {
            let output = Command::new(shell).args(["-c", &line]).output();
            let printed = String::from_utf8(output.expect("a shell").stdout).expect("text");
            assert_eq!(printed, format!("\n{MARKER}\n<{}>", values.join("><")));
        }
    }

    #[test]
    #[ignore = "needs ssh"]
    fn failure_of_a_jump_host_is_not_that_of_the_host() {
        prerequisites::require!("ssh");
        let check = |message: &str, is_unreachable: bool| {
            let dir = tempfile::tempdir().expect("a directory");
            let config = dir.path().join("config");
            let proxy = format!("ProxyCommand sh -c 'read -r banner; echo \"{message}\" >&2; exit 255'\n");
            std::fs::write(&config, proxy).expect("a file");
            let control = ControlDir::create(Some(config)).expect("a directory");
            let result = control
                .ssh("db-1")
                .run(&Call::program(["true"]), Duration::from_secs(60), &mut |_, _| {});
            let error = result.expect_err("no connection");
            assert!(error.reason().to_string().contains(message), "{error:?}");
            assert_eq!(matches!(error, SshError::Unreachable(_)), is_unreachable, "{error:?}");
        };
        check("admin@bastion: Permission denied (publickey).", false);
        check("Host key verification failed.", false);
        check("ssh: connect to host bastion port 22: No route to host", false);
        check("", false);
        check("channel 0: open failed: connect failed: No route to host", true);
    }

    #[test]
    fn older_ssh_gets_only_the_options_that_it_knows() {
        assert!(options_among(b"user root\nloglevel INFO\n\n").is_empty());
        assert_eq!(options_among(b"stdinnull no\nloglevel INFO\n"), ["StdinNull=no"]);
    }

    #[test]
    #[ignore = "needs ssh"]
    fn configuration_of_the_operator_changes_no_option_on_which_a_result_depends() {
        prerequisites::require!("ssh");
        let effective = |text: &str| {
            let dir = tempfile::tempdir().expect("a directory");
            let config = dir.path().join("config");
            std::fs::write(&config, text).expect("a file");
            let control = ControlDir::create(Some(config)).expect("a directory");
            let shown = control.ssh("db-1").command(&["-G"]).output().expect("ssh runs");
            assert!(shown.status.success(), "{shown:?}");
            let lines = shown.stdout.lines().map(|line| line.expect("text"));
            Vec::from_iter(lines.filter(|line| !line.starts_with("controlpath") && !line.starts_with("ignoreunknown")))
        };
        let hostile = "IgnoreUnknown *\nUseKeychain yes\nLogLevel QUIET\nLogVerbose *\nStdinNull yes\nSessionType none\n\
                       ForkAfterAuthentication yes\nChannelTimeout session=1\nConnectionAttempts 99\nConnectTimeout 1\n\
                       PermitLocalCommand yes\nRequestTTY force\nRemoteCommand tmux\nBatchMode no\nEscapeChar a\n\
                       ForwardX11 yes\nTunnel yes\nControlMaster ask\nControlPersist no\nLocalForward 1 localhost:1\n";
        assert_eq!(effective(hostile), effective(""));
    }

    #[test]
    fn only_network_errors_make_a_host_unreachable() {
        let control = ControlDir::create(None).expect("a directory");
        let ssh = control.ssh("db-1");
        for stderr in [
            "ssh: connect to host db-1 port 22: No route to host",
            "ssh: Could not resolve hostname db-1: Name or service not known",
            "ssh: connect to host db-1 port 22: Connection timed out",
        ] {
            assert!(
                matches!(ssh.explain(stderr, false), SshError::Unreachable(_)),
                "{stderr}"
            );
        }
        for stderr in [
            "ssh: connect to host db-1 port 22: Connection refused",
            "kex_exchange_identification: Connection closed by remote host",
            "Connection reset by 10.0.0.1 port 22",
            "",
            "Connection timed out during banner exchange",
            "ssh: Could not resolve hostname db-1: Temporary failure in name resolution",
            "bind 192.0.2.1: Cannot assign requested address\nssh: connect to host db-1 port 22: failure",
            "ssh: connect to host bastion port 22: No route to host\nproxy dialer did not pass back a connection",
        ] {
            assert!(matches!(ssh.explain(stderr, false), SshError::Other(_)), "{stderr}");
        }
        let stderr = "Can't open user config file x: No such file or directory";
        assert_eq!(
            ssh.explain(stderr, false).reason().to_string(),
            format!("ssh failed ({stderr}); check: ssh db-1")
        );
    }
}
