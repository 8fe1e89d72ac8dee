//! Access to a running guest: commands over SSH with a dedicated key, and key-value requests through a client binary.

use std::fs;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::hint::Hint;
use provision_base::subprocess::{CommandOutput, Subprocess, SubprocessError};
use provision_base::text::shell_quote;

use crate::support::error::{ImageError, file_error};
use crate::support::sudo::chown_to_caller;

/// Timeout for a command in the guest. It is long, because an emulated guest responds slowly when the host is busy.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for one login attempt while a guest boots.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Output longer than this is assumed to be a file's content, and is left out of the transcript.
const TRANSCRIPT_BYTES_MAX: usize = 16 << 10;
/// Timeout for one request to the server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A guest is on a loopback port that may change, and gets a new host key with each new disk.
const SSH_OPTIONS: [&str; 4] = [
    "StrictHostKeyChecking=no",
    "UserKnownHostsFile=/dev/null",
    "IdentitiesOnly=yes",
    "LogLevel=ERROR",
];

/// An SSH key pair for one guest.
#[derive(Debug, Clone)]
pub(crate) struct SshKey {
    pub(crate) private: PathBuf,
    pub(crate) public_line: String,
}

impl SshKey {
    /// Generates `key` and `key.pub` in a directory, or reuses an existing pair.
    pub(crate) fn load_or_generate(dir: &Path) -> Result<Self, ImageError> {
        let private = dir.join("key");
        let public = dir.join("key.pub");
        if !private.exists() || !public.exists() {
            for old in [&private, &public] {
                // The file may not exist, so an error is ignored.
                let _ = fs::remove_file(old);
            }
            Subprocess::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-C", "holdfast-guest", "-f"])
                .arg(&private)
                .run()?;
            chown_to_caller(&private)?;
            chown_to_caller(&public)?;
        }
        let public_line = fs::read_to_string(&public).map_err(file_error("read", &public))?;
        Ok(Self {
            private,
            public_line: public_line.trim().to_owned(),
        })
    }
}

/// SSH access to a guest.
#[derive(Debug, Clone)]
pub(crate) struct Guest {
    pub(crate) ssh_port: u16,
    pub(crate) key: SshKey,
    /// A human-readable log of commands and their output.
    pub(crate) transcript: Option<Transcript>,
}

/// A log file that is shared by several guests.
#[derive(Debug, Clone)]
pub(crate) struct Transcript {
    pub(crate) file: PathBuf,
    /// The guest's host name in the transcript.
    pub(crate) host: &'static str,
}

impl Transcript {
    fn add(&self, command: &[&str], input: &[u8], outcome: &CommandOutput) {
        let display = |bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) if text.len() <= TRANSCRIPT_BYTES_MAX => text.to_owned(),
            _ => format!("({} bytes)\n", bytes.len()),
        };
        let (given, printed) = (display(input), display(&outcome.stdout));
        let failed = if outcome.status.success() {
            String::new()
        } else {
            format!("{}\n({})\n", outcome.tail(), outcome.status)
        };
        let text = format!("root@{}# {}\n{given}{printed}{failed}\n", self.host, command.join(" "));
        let file = fs::File::options().append(true).create(true).open(&self.file);
        // The transcript is informational, so write errors are ignored.
        let _ = file.and_then(|mut file| file.write_all(text.as_bytes()));
    }
}

impl Guest {
    /// Runs a command as root and expects exit code 0.
    pub(crate) fn run(&self, command: &[&str]) -> Result<CommandOutput, ImageError> {
        Ok(self.run_unchecked(command, &[])?.success()?)
    }

    /// Runs a command as root. A non-zero exit code is not an error.
    pub(crate) fn run_unchecked(&self, command: &[&str], input: &[u8]) -> Result<CommandOutput, ImageError> {
        let outcome = self
            .ssh(command)
            .input(input)
            .timeout(COMMAND_TIMEOUT)
            .run_unchecked()?;
        if let Some(transcript) = &self.transcript {
            transcript.add(command, input, &outcome);
        }
        Ok(outcome)
    }

    /// Like [`Guest::run_unchecked`], for a command that prints secrets, which must stay out of the transcript.
    pub(crate) fn run_unlogged(&self, command: &[&str], timeout: Duration) -> Result<CommandOutput, SubprocessError> {
        self.ssh(command).timeout(timeout).run_unchecked()
    }

    /// The output of a command, or `None` if it fails or the guest is not reachable yet.
    pub(crate) fn try_text(&self, command: &[&str]) -> Option<String> {
        let outcome = self.ssh(command).timeout(LOGIN_TIMEOUT).run_unchecked().ok()?;
        outcome.status.success().then(|| outcome.text())
    }

    /// The ssh arguments, which are also shown to the user.
    pub(crate) fn ssh_arguments(&self) -> Vec<String> {
        let mut arguments = vec!["-i".to_owned(), self.key.private.display().to_string()];
        arguments.extend(["-p".to_owned(), self.ssh_port.to_string()]);
        for option in SSH_OPTIONS {
            arguments.extend(["-o".to_owned(), option.to_owned()]);
        }
        arguments.push("root@127.0.0.1".to_owned());
        arguments
    }

    /// The same as an entry of `ssh_config`.
    pub(crate) fn ssh_config(&self, name: &str) -> String {
        let (port, key) = (self.ssh_port, self.key.private.display().to_string().replace('%', "%%"));
        let options = SSH_OPTIONS.join("\n    ").replace('=', " ");
        format!(
            "Host {name}\n    HostName 127.0.0.1\n    Port {port}\n    User root\n    IdentityFile \"{key}\"\n    {options}\n"
        )
    }

    /// Copies the CA, and the client certificate with its key, into a private directory.
    pub(crate) fn fetch_certificates(&self, dir: &Path) -> Result<(), ImageError> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(file_error("create", dir))?;
        for name in ["ca.crt", "client.crt", "client.key"] {
            let path = dir.join(name);
            let text = self.run(&["cat", &format!("/etc/holdfast/pki/{name}")])?;
            fs::write(&path, text.stdout).map_err(file_error("write", &path))?;
        }
        Ok(())
    }

    fn ssh(&self, command: &[&str]) -> Subprocess {
        let words: Vec<String> = command.iter().map(|word| shell_quote(word)).collect();
        Subprocess::new("ssh")
            .args(["-F", "/dev/null", "-o", "BatchMode=yes", "-o", "ConnectTimeout=20"])
            .args(["-o", "IdentityAgent=none", "-o", "ServerAliveInterval=30"])
            // The default key exchange costs an emulated guest seconds.
            .args(["-o", "KexAlgorithms=curve25519-sha256"])
            .args(self.ssh_arguments())
            .arg(words.join(" "))
    }
}

/// A key-value client that runs etcdctl, or holdfast, whose `put` and `get` have the same syntax.
#[derive(Debug, Clone)]
pub(crate) struct KvClient {
    program: PathBuf,
    endpoint: String,
    /// The shell commands that set its variables.
    setup: String,
}

impl KvClient {
    /// Creates a client without TLS.
    pub(crate) fn new(program: &Path, port: u16) -> Self {
        let endpoint = format!("http://127.0.0.1:{port}");
        Self {
            program: program.to_owned(),
            setup: client_variables(&endpoint, Path::new(""), |_| false),
            endpoint,
        }
    }

    /// Creates a client with the files `ca.crt`, `client.crt` and `client.key` in `certificates`.
    pub(crate) fn with_tls(program: &Path, port: u16, certificates: &Path) -> Self {
        let endpoint = format!("https://127.0.0.1:{port}");
        Self {
            program: program.to_owned(),
            setup: client_variables(&endpoint, certificates, |_| true),
            endpoint,
        }
    }

    /// Creates a client that sources a `client.env` for this endpoint, as a user would.
    pub(crate) fn sourcing(program: &Path, endpoint: String, client_env: &Path) -> Self {
        Self {
            program: program.to_owned(),
            endpoint,
            setup: format!(". {}\n", shell_quote(&client_env.to_string_lossy())),
        }
    }

    /// The clients of a stranger, who has no certificate: one without TLS, and one that trusts any server.
    pub(crate) fn strangers(program: &Path, port: u16) -> [Self; 2] {
        let endpoint = format!("https://127.0.0.1:{port}");
        let variables = client_variables(&endpoint, Path::new(""), |_| false);
        let trusting = Self {
            program: program.to_owned(),
            endpoint,
            setup: variables + "export ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true\n",
        };
        [Self::new(program, port), trusting]
    }

    pub(crate) fn member_id(&self) -> Result<u64, ImageError> {
        let status = self.request(&["endpoint", "status", "-w", "json"]).run()?.text();
        let status: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
        status[0]["Status"]["header"]["member_id"]
            .as_u64()
            .ok_or_else(|| ImageError::description(&self.endpoint, "reports no member_id"))
    }

    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    pub(crate) fn put(&self, key: &str, value: &str) -> Result<(), ImageError> {
        self.request(&["put", key, value]).run()?;
        Ok(())
    }

    /// The value of a key, or an empty string if the key does not exist.
    pub(crate) fn get(&self, key: &str) -> Result<String, ImageError> {
        Ok(self
            .request(&["get", key, "--print-value-only"])
            .run()
            .map(|outcome| outcome.text())?)
    }

    fn request(&self, arguments: &[&str]) -> Subprocess {
        // The caller's shell may have the variables of another store.
        Subprocess::new("sh")
            .without_variables("ETCDCTL_")
            .args(["-ec", &format!("{}ETCDCTL_API=3 exec \"$@\"", self.setup), "sh"])
            .arg(&self.program)
            .args(arguments)
            .arg("--command-timeout=20s")
            .timeout(REQUEST_TIMEOUT)
    }
}

/// A script with the variables for holdfast and etcdctl. `has_file` says which of the certificates are in `dir`.
pub(crate) fn client_variables(endpoint: &str, dir: &Path, has_file: impl Fn(&str) -> bool) -> String {
    let mut script = format!("export ETCDCTL_ENDPOINTS={endpoint}\n");
    for (variable, name) in [("CACERT", "ca.crt"), ("CERT", "client.crt"), ("KEY", "client.key")] {
        script += &if has_file(name) {
            format!(
                "export ETCDCTL_{variable}={}\n",
                shell_quote(&dir.join(name).to_string_lossy())
            )
        } else {
            format!("unset ETCDCTL_{variable}\n")
        };
    }
    script
}

/// Returns the given etcdctl, or else the etcdctl under the project's `target` directory, or else the etcdctl in PATH.
pub(crate) fn find_etcdctl(named: Option<&Path>) -> Result<PathBuf, ImageError> {
    const OWN: &str = "target/etcd/3.5/etcdctl";
    let candidates = match named {
        Some(named) => vec![named.to_owned()],
        None => {
            let path = std::env::var_os("PATH").unwrap_or_default();
            let in_path = std::env::split_paths(&path).map(|dir| dir.join("etcdctl"));
            std::iter::once(PathBuf::from(OWN)).chain(in_path).collect()
        }
    };
    candidates
        .iter()
        .find(|path| path.is_file())
        .cloned()
        .ok_or_else(|| ImageError::Missing {
            what: "etcdctl",
            path: named.unwrap_or(Path::new(OWN)).to_owned(),
            remedy: Hint::text(
                "install etcd-client or name one with --etcdctl; in a checkout of the sources, \
                 tests/tools/install-etcd fetches one",
            ),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_quoting_round_trips() {
        for word in ["plain", "two words", "it's", "$HOME `x` \"y\" \\ ;|&", ""] {
            let line = format!("printf %s {}", shell_quote(word));
            let outcome = Subprocess::new("sh").arg("-c").arg(line).run().expect("sh runs");
            assert_eq!(outcome.stdout, word.as_bytes());
        }
    }
}
