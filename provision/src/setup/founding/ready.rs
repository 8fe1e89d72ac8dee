//! Before its server may start, a host reports on its peer URL that it has no data, and which cluster it is about to
//! create. So the initial members find each other without starting a server too early.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::client::net::DeadlineSocket;
use crate::client::{BootstrapReady, READY_PATH};
use crate::config::HttpUrl;
use crate::host::{HostError, file_error};

/// How often to check for new connections.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for reading a request. It is short, because members send their request at once and connections are served
/// one at a time.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(800);
/// The size limit of a request, which normally has one line and a few headers.
const REQUEST_BYTES_MAX: usize = 4096;

/// A listener that reports the readiness of this host until the listener is dropped.
#[derive(Debug)]
pub(crate) struct ReadyListener {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl ReadyListener {
    /// Listens on the server's peer addresses, with TLS if `tls` is given, as the server will.
    ///
    /// # Errors
    /// When an address is in use.
    pub(crate) fn bind(
        addresses: &[HttpUrl],
        ready: &BootstrapReady,
        tls: Option<&Arc<ServerConfig>>,
    ) -> Result<ReadyListener, HostError> {
        let body = serde_json::to_string(ready).expect("two strings always serialize");
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for address in addresses {
            let listener = TcpListener::bind(address.authority())
                .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
                .map_err(file_error("listen on", address))?;
            let (stop, body, tls) = (stop.clone(), body.clone(), tls.cloned());
            threads.push(std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    match listener.accept() {
                        // An error means that the client has disconnected, so the error is ignored.
                        Ok((socket, _)) => drop(serve_connection(socket, tls.as_ref(), &body)),
                        Err(_) => std::thread::sleep(POLL_INTERVAL),
                    }
                }
            }));
        }
        Ok(ReadyListener { stop, threads })
    }
}

impl Drop for ReadyListener {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // Wait for the listener thread to exit, because the address must be free when the server starts.
            let _ = thread.join();
        }
    }
}

fn serve_connection(socket: TcpStream, tls: Option<&Arc<ServerConfig>>, body: &str) -> std::io::Result<()> {
    let socket = DeadlineSocket::new(socket, REQUEST_TIMEOUT)?;
    let Some(config) = tls else {
        return respond(socket, body);
    };
    let connection = ServerConnection::new(config.clone()).map_err(std::io::Error::other)?;
    let mut stream = StreamOwned::new(connection, socket);
    respond(&mut stream, body)?;
    stream.conn.send_close_notify();
    stream.flush()
}

fn respond(mut stream: impl Read + Write, body: &str) -> std::io::Result<()> {
    let mut request = Vec::new();
    let mut chunk = [0; 512];
    while !request.windows(4).any(|end| end == b"\r\n\r\n") {
        let read = stream.read(&mut chunk)?;
        if read == 0 || request.len() + read > REQUEST_BYTES_MAX {
            return Ok(());
        }
        request.extend_from_slice(&chunk[..read]);
    }
    let expected_prefix = format!("GET {READY_PATH} ");
    let (status, body) = if request.starts_with(expected_prefix.as_bytes()) {
        ("200 OK", body)
    } else {
        ("404 Not Found", "")
    };
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::test_server::path;
    use crate::client::{MemberAddress, ProbeResult, TlsFiles, peer_address, probe_peer};
    use crate::config::ClusterId;
    use crate::pki::{CertDir, FileOwner};
    use holdfast_tests::ports::free_ports;

    fn ready() -> BootstrapReady {
        BootstrapReady {
            name: "n1".to_owned(),
            founds: ClusterId(0x2a),
        }
    }

    #[test]
    fn ready_listener_responds_until_dropped() {
        let [port] = free_ports();
        let url = HttpUrl::on_loopback(port);
        let address = MemberAddress::at(url.clone(), None);
        let timeout = Duration::from_secs(5);
        let bind = || ReadyListener::bind(std::slice::from_ref(&url), &ready(), None);
        let listener = bind().expect("listens");
        assert_eq!(probe_peer(&address, timeout), ProbeResult::Ready(ready()));
        let taken = bind().expect_err("taken");
        assert!(taken.to_string().contains(&url.to_string()), "{taken}");
        drop(listener);
        assert!(matches!(probe_peer(&address, timeout), ProbeResult::Unreachable(_)));
        drop(bind().expect("free again"));
    }

    #[test]
    fn tls_listener_requires_cert_and_drops_slow_clients() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let [port] = free_ports();
        let text = format!(
            "[node]\nname = \"n1\"\n[listen]\nclient = [\"https://127.0.0.1:1\"]\npeer = [\"https://127.0.0.1:{port}\"]\n[tls]\nmode = \"cluster-ca\"\n"
        );
        let mut spec = crate::config::parse(&text, None).expect("good");
        spec.tls.dir = path(dir.path());
        let pki = CertDir::new(dir.path(), FileOwner::current_user());
        let now = crate::clock::unix_seconds();
        crate::pki::issue_missing(&pki, &spec, "n1", now).expect("certificates");
        let address = peer_address(&spec, spec.listen.peer[0].clone());
        let files = address.tls.clone().expect("TLS is on");
        let config = files.server_config().expect("good files");
        let listener = ReadyListener::bind(&spec.listen.peer, &ready(), Some(&config)).expect("on");
        let timeout = Duration::from_secs(5);
        assert_eq!(probe_peer(&address, timeout), ProbeResult::Ready(ready()));
        for unauthenticated in [
            MemberAddress::at(address.url.clone().with_tls(false), None),
            MemberAddress::at(address.url.clone(), Some(TlsFiles { pair: None, ..files })),
        ] {
            let result = probe_peer(&unauthenticated, timeout);
            assert!(matches!(result, ProbeResult::Unrecognized(_)), "{result:?}");
        }
        // This client sends one byte at a time and never completes its request.
        let mut slow = TcpStream::connect(("127.0.0.1", port)).expect("connected");
        let slow_client = std::thread::spawn(move || {
            while slow.write_all(b"\x16").is_ok() {
                std::thread::sleep(POLL_INTERVAL);
            }
        });
        assert_eq!(probe_peer(&address, timeout), ProbeResult::Ready(ready()));
        drop(listener);
        slow_client.join().expect("it was disconnected");
    }
}
