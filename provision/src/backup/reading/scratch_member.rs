//! A temporary server, which a provision command runs beside the host's own.
//!
//! It has no TCP port: its client and peer sockets are in a directory that only its owner can enter. The data may have
//! authentication enabled, so the command logs in as root, with a certificate of a CA that exists only for this server.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child as Process, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, mkdtemp};
use provision_base::subprocess::hide_variables;

use crate::backup::stored::BackupError;
use crate::backup::stored::snapshot::write_private;
use crate::client::access::ROOT;
use crate::client::socket::SERVER_NAME;
use crate::client::{MemberClient, MemberError, TlsFiles};
use crate::clock;
use crate::config::{LeafRole, TimeSpan};
use crate::host::server::server_tool::server_arguments;
use crate::host::{HostError, MemberDirs, ServerTool, file_error};
use crate::pki::{CertificateAuthority, CertificateSpec, PkiError};

/// Time limit for a clean shutdown; after that the server is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of log lines to include in an error message.
const LOG_LINES_SHOWN: usize = 5;
/// The sockets are not beside the data: their paths may have only 107 bytes, and a network file system may have none.
const SOCKET_DIR_TEMPLATE: &str = "/tmp/holdfast-scratch-XXXXXX";

/// Longer than any command that uses such a server.
const CERTIFICATE_VALIDITY: TimeSpan = TimeSpan::from_hours(7 * 24);

/// How to start the server.
#[derive(Clone, Debug)]
pub(crate) struct ScratchOptions<'a> {
    pub(crate) tool: &'a ServerTool,
    pub(crate) dirs: MemberDirs<'a>,
    pub(crate) name: &'a str,
    /// The file to which the server's log is written.
    pub(crate) log: &'a Path,
}

/// A running server; stopped when dropped.
#[derive(Debug)]
pub(crate) struct ScratchMember {
    process: Process,
    log: PathBuf,
    sockets: SocketDir,
}

impl ScratchMember {
    /// Starts a server without waiting until it responds.
    ///
    /// # Errors
    /// When the server cannot be started.
    pub(crate) fn start(options: &ScratchOptions<'_>) -> Result<ScratchMember, BackupError> {
        let program = options.tool.program();
        let shown = program.display();
        let log = File::create(options.log).map_err(file_error("create", options.log.display()))?;
        let errors = log.try_clone().map_err(file_error("reopen", options.log.display()))?;
        let sockets = SocketDir::create()?;
        let [ca, certificate, key] = sockets.issue_certificates()?.map(|path| path.display().to_string());
        let client_url = format!("unixs://{}", sockets.client().display());
        let peer_url = format!("unix://{}", sockets.peer().display());
        let data_dir = options.dirs.data.display().to_string();
        let wal_dir = options.dirs.wal.map(|dir| dir.display().to_string());

        let members = format!("{}={peer_url}", options.name);
        let mut flags = vec![
            ("name", options.name),
            ("data-dir", &data_dir),
            ("listen-client-urls", &client_url),
            ("advertise-client-urls", &client_url),
            ("listen-peer-urls", &peer_url),
            ("initial-advertise-peer-urls", &peer_url),
            ("initial-cluster", &members),
            // Keep the complete history of the backup.
            ("auto-compaction-retention", "0"),
            // The default would leave the alarm NOSPACE in large data.
            ("quota-backend-bytes", "-1"),
            ("trusted-ca-file", &ca),
            ("cert-file", &certificate),
            ("key-file", &key),
            ("client-cert-auth", "true"),
            ("log-format", "text"),
        ];
        flags.extend(wal_dir.as_deref().map(|dir| ("wal-dir", dir)));
        let mut command = Command::new(program);
        hide_variables(&mut command, "ETCD");
        // This process may be part of a systemd service. The temporary server must not report readiness on behalf of
        // that service.
        command.env_remove("NOTIFY_SOCKET").env_remove("WATCHDOG_USEC");
        let process = command
            .args(server_arguments(&flags))
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .map_err(file_error("run", shown))?;
        Ok(ScratchMember {
            process,
            log: options.log.to_owned(),
            sockets,
        })
    }

    /// Connects as the user root.
    pub(crate) fn connect(&self) -> Result<MemberClient, MemberError> {
        let [certificate, key] = self.sockets.pair(LeafRole::Client);
        let files = TlsFiles {
            ca_file: self.sockets.ca(),
            pair: Some((certificate, key)),
        };
        MemberClient::connect_to_socket(&self.sockets.client(), &files)
    }

    /// Why the server exited unexpectedly; `None` if it is still running.
    pub(crate) fn exit_reason(&mut self) -> Option<String> {
        let status = self.process.try_wait().ok().flatten()?;
        Some(format!("it exited with {status}; {}", self.log_tail()))
    }

    /// The last lines of the server's log.
    pub(crate) fn log_tail(&self) -> String {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let from = lines.len().saturating_sub(LOG_LINES_SHOWN);
        format!("its last log lines: {}", lines[from..].join(" | "))
    }

    /// Stops the server and waits for it to exit. Returns whether the shutdown was clean.
    pub(crate) fn stop(mut self) -> bool {
        self.terminate().is_some_and(|status| status.success())
    }

    fn terminate(&mut self) -> Option<std::process::ExitStatus> {
        if let Ok(pid) = i32::try_from(self.process.id())
            && self.process.try_wait().ok().flatten().is_none()
        {
            // The server may have just exited, so an error is ignored.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
        let status = clock::wait_for(STOP_TIMEOUT, || self.process.try_wait().ok().flatten());
        if status.is_none() {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
        status
    }
}

impl Drop for ScratchMember {
    fn drop(&mut self) {
        self.terminate();
    }
}

/// A new directory with mode 0700; removed when dropped.
#[derive(Debug)]
struct SocketDir(PathBuf);

impl SocketDir {
    fn create() -> Result<SocketDir, HostError> {
        let created = mkdtemp(SOCKET_DIR_TEMPLATE).map_err(std::io::Error::from);
        created
            .map(SocketDir)
            .map_err(file_error("create", SOCKET_DIR_TEMPLATE))
    }

    /// Returns the paths of the CA, and of the server's certificate and key.
    fn issue_certificates(&self) -> Result<[PathBuf; 3], BackupError> {
        let now = clock::unix_seconds();
        let failed = |error: PkiError| HostError::Other(error.into());
        let authority = CertificateAuthority::generate("scratch", now).map_err(failed)?;
        write_private(&self.ca(), authority.pem())?;

        for (role, name) in [(LeafRole::Server, SERVER_NAME), (LeafRole::Client, ROOT)] {
            let request = CertificateSpec {
                role,
                common_name: name.to_owned(),
                names: Vec::from_iter((role == LeafRole::Server).then(|| name.to_owned())),
                validity: CERTIFICATE_VALIDITY,
            };
            let (certificate, key) = authority.issue(&request, now).map_err(failed)?;
            let [certificate_path, key_path] = self.pair(role);
            write_private(&certificate_path, &certificate)?;
            write_private(&key_path, &key)?;
        }
        let [certificate, key] = self.pair(LeafRole::Server);
        Ok([self.ca(), certificate, key])
    }

    fn ca(&self) -> PathBuf {
        self.0.join("ca.crt")
    }

    fn pair(&self, role: LeafRole) -> [PathBuf; 2] {
        ["crt", "key"].map(|extension| self.0.join(format!("{role}.{extension}")))
    }

    fn client(&self) -> PathBuf {
        self.0.join("client.sock")
    }

    fn peer(&self) -> PathBuf {
        self.0.join("peer.sock")
    }
}

impl Drop for SocketDir {
    fn drop(&mut self) {
        // The directory has no data, so it does no harm if it stays.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::backup::reading::drill::wait_for_leadership;
    use crate::host::network::tcp_sockets::{self, TcpState};

    #[test]
    fn only_the_owner_can_reach_the_server() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let options = ScratchOptions {
            tool: &crate::host::server::server_tool::tests::built(),
            dirs: MemberDirs {
                data: &dir.path().join("data"),
                wal: None,
            },
            name: "scratch",
            log: &dir.path().join("log"),
        };
        let mut member = ScratchMember::start(&options).expect("a server");
        wait_for_leadership(&mut member, Duration::from_secs(120)).expect("it serves");

        let listeners = tcp_sockets::of_process(member.process.id(), &TcpState::Listen);
        assert_eq!(listeners.expect("readable").len(), 0);
        let sockets = member.sockets.0.clone();
        assert_eq!(
            sockets.metadata().expect("a directory").permissions().mode() & 0o777,
            0o700
        );
        assert!(member.stop());
        assert!(!sockets.exists());
    }
}
