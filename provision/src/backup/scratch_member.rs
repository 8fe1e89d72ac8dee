//! A temporary server on loopback, which a provision command runs beside the host's own.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child as Process, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use provision_base::subprocess::hide_variables;
use tokio::net::TcpSocket;

use crate::clock;
use crate::config::HttpUrl;
use crate::host::server_tool::server_arguments;
use crate::host::{HostError, ServerTool, file_error};

/// Time limit for a clean shutdown; after that the server is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of log lines to include in an error message.
const LOG_LINES_SHOWN: usize = 5;

/// How to start the server.
#[derive(Clone, Debug)]
pub(crate) struct ScratchOptions<'a> {
    pub(crate) tool: &'a ServerTool,
    pub(crate) data_dir: &'a Path,
    pub(crate) name: &'a str,
    /// The file to which the server's log is written.
    pub(crate) log: &'a Path,
    /// The peer port on loopback; `None` for any free port.
    pub(crate) peer_port: Option<u16>,
}

/// A running server; stopped when dropped.
#[derive(Debug)]
pub(crate) struct ScratchMember {
    process: Process,
    client: HttpUrl,
    log: std::path::PathBuf,
    _ports: [ReservedPort; 2],
}

impl ScratchMember {
    /// Starts a server without waiting until it responds.
    ///
    /// # Errors
    /// When the server cannot be started.
    pub(crate) fn start(options: &ScratchOptions<'_>) -> Result<ScratchMember, HostError> {
        let program = options.tool.program();
        let shown = program.display();
        let log = File::create(options.log).map_err(file_error("create", options.log.display()))?;
        let errors = log.try_clone().map_err(file_error("reopen", options.log.display()))?;
        let reserve = || ReservedPort::new().map_err(file_error("reserve a port on", "127.0.0.1"));
        let (client_port, peer_port) = (reserve()?, reserve()?);
        let client = HttpUrl::on_loopback(client_port.number);
        let peer = HttpUrl::on_loopback(options.peer_port.unwrap_or(peer_port.number));
        let (client_url, peer_url) = (client.to_string(), peer.to_string());
        let data_dir = options.data_dir.display().to_string();

        let members = format!("{}={peer_url}", options.name);
        let flags = [
            ("name", options.name),
            ("data-dir", &data_dir),
            ("listen-client-urls", &client_url),
            ("advertise-client-urls", &client_url),
            ("listen-peer-urls", &peer_url),
            ("initial-advertise-peer-urls", &peer_url),
            ("initial-cluster", &members),
            // Keep the complete history of the backup.
            ("auto-compaction-retention", "0"),
            ("log-format", "text"),
        ];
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
            client,
            log: options.log.to_owned(),
            _ports: [client_port, peer_port],
        })
    }

    /// The server's client URL.
    pub(crate) fn client(&self) -> &HttpUrl {
        &self.client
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

/// A port on loopback that is bound, but not listened on. Linux does not choose such a port for other sockets, but lets
/// the server listen on it, because both set `SO_REUSEADDR`.
#[derive(Debug)]
struct ReservedPort {
    number: u16,
    _socket: TcpSocket,
}

impl ReservedPort {
    fn new() -> std::io::Result<ReservedPort> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(ReservedPort {
            number: socket.local_addr()?.port(),
            _socket: socket,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_port_is_taken_for_others_but_free_for_the_server() {
        let port = ReservedPort::new().expect("a port");
        let address = (Ipv4Addr::LOCALHOST, port.number);
        let other = TcpSocket::new_v4().expect("a socket");
        assert!(other.bind(address.into()).is_err());
        std::net::TcpListener::bind(address).expect("a listener with SO_REUSEADDR");
    }
}
