//! Reports the state of the server to systemd by the protocol of sd_notify: datagrams of `KEY=value` lines to the
//! socket that `NOTIFY_SOCKET` names. The `sd-notify` crate reaches no abstract socket, and blocks while systemd is busy.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Maximum length of the status, which systemd shows on one line. It drops datagrams above 4,096 bytes.
const STATUS_CHARS_MAX: usize = 800;

/// The connection to systemd. Without a socket there is no service manager, and messages are silently dropped.
#[derive(Debug)]
pub(crate) struct ServiceNotify {
    socket: Option<(UnixDatagram, SocketAddr)>,
    watchdog: Option<Duration>,
}

impl ServiceNotify {
    /// Connects to the socket that `NOTIFY_SOCKET` names, if that variable is set.
    ///
    /// # Errors
    /// If the address in `NOTIFY_SOCKET` is invalid, or no socket can be created.
    pub(crate) fn from_env() -> io::Result<ServiceNotify> {
        let watchdog = watchdog_interval(
            std::env::var("WATCHDOG_USEC").ok().as_deref(),
            std::env::var("WATCHDOG_PID").ok().as_deref(),
            std::process::id(),
        );
        ServiceNotify::connect(std::env::var_os("NOTIFY_SOCKET"), watchdog)
    }

    /// A connection to the socket at `address`, if there is one. A leading `@` means an abstract name.
    ///
    /// # Errors
    /// As [`ServiceNotify::from_env`].
    pub(crate) fn connect(address: Option<OsString>, watchdog: Option<Duration>) -> io::Result<ServiceNotify> {
        let Some(address) = address.filter(|address| !address.is_empty()) else {
            return Ok(ServiceNotify { socket: None, watchdog });
        };
        let address = match address.as_bytes() {
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            path => SocketAddr::from_pathname(OsStr::from_bytes(path))?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(ServiceNotify {
            socket: Some((socket, address)),
            watchdog,
        })
    }

    /// Whether this process runs under a service manager, which restarts the process if it ends.
    pub(crate) fn has_manager(&self) -> bool {
        self.socket.is_some()
    }

    /// Reports that the server is ready. `status` describes what the server is serving.
    pub(crate) fn ready(&self, status: &str) {
        self.send(&format!("READY=1\nSTATUS={}", one_line(status)));
    }

    /// Reports what the server is doing.
    pub(crate) fn status(&self, status: &str) {
        self.send(&format!("STATUS={}", one_line(status)));
    }

    /// Reports an error, with the number of the operating system's error that its message names.
    pub(crate) fn error(&self, message: &str) {
        self.send(&format!(
            "STATUS={}\nERRNO={}",
            one_line(message),
            errno_in(message).unwrap_or(0)
        ));
    }

    /// Reports that the last [`ServiceNotify::error`] has ended.
    pub(crate) fn clear_errno(&self) {
        self.send("ERRNO=0");
    }

    /// Reports that the server is stopping.
    pub(crate) fn stopping(&self, status: &str) {
        self.send(&format!("STOPPING=1\nSTATUS={}", one_line(status)));
    }

    /// Extends the timeout for starting or stopping to this long from now.
    pub(crate) fn extend_timeout(&self, timeout: Duration) {
        self.send(&format!("EXTEND_TIMEOUT_USEC={}", timeout.as_micros()));
    }

    /// How often [`ServiceNotify::ping_watchdog`] must be called: at half of systemd's timeout.
    pub(crate) fn watchdog_ping_interval(&self) -> Option<Duration> {
        self.watchdog.map(|watchdog| watchdog / 2)
    }

    /// Reports that the server is not stuck.
    pub(crate) fn ping_watchdog(&self) {
        self.send("WATCHDOG=1");
    }

    fn send(&self, message: &str) {
        let Some((socket, address)) = &self.socket else {
            return;
        };
        if let Err(error) = socket.send_to_addr(message.as_bytes(), address) {
            let what = message.lines().next().unwrap_or_default();
            tracing::warn!(what, %error, "failed to notify init daemon");
        }
    }
}

/// The number that [`io::Error`] prints. Errors of settings, TLS and other threads keep only the text of their cause, so
/// their chain of sources lacks it.
fn errno_in(message: &str) -> Option<u16> {
    let (_, rest) = message.rsplit_once("(os error ")?;
    rest.split_once(')')?.0.parse().ok()
}

fn one_line(text: &str) -> String {
    text.chars()
        .take(STATUS_CHARS_MAX)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// The watchdog interval, unless `WATCHDOG_PID` names another process.
fn watchdog_interval(usec: Option<&str>, pid: Option<&str>, own_pid: u32) -> Option<Duration> {
    if pid.is_some_and(|pid| pid.parse() != Ok(own_pid)) {
        return None;
    }
    let usec: u64 = usec?.parse().ok()?;
    (usec > 0).then(|| Duration::from_micros(usec))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(socket: &UnixDatagram) -> String {
        let mut buffer = [0; 1024];
        socket.set_read_timeout(Some(Duration::from_secs(10))).expect("timeout");
        let length = socket.recv(&mut buffer).expect("a datagram");
        String::from_utf8(buffer[..length].to_vec()).expect("text")
    }

    #[test]
    fn each_notification_reaches_the_socket() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).expect("bind");
        let notify = ServiceNotify::connect(Some(path.into()), None).expect("socket");
        notify.status("replays\nthe log");
        assert_eq!(received(&systemd), "STATUS=replays the log");
        notify.error(&format!("cannot write: {}; retry", io::Error::from_raw_os_error(28)));
        assert!(received(&systemd).ends_with("; retry\nERRNO=28"));
        notify.ready("serves");
        assert_eq!(received(&systemd), "READY=1\nSTATUS=serves");
        notify.extend_timeout(Duration::from_secs(2));
        assert_eq!(received(&systemd), "EXTEND_TIMEOUT_USEC=2000000");
        notify.ping_watchdog();
        assert_eq!(received(&systemd), "WATCHDOG=1");
        notify.stopping("closes files");
        assert_eq!(received(&systemd), "STOPPING=1\nSTATUS=closes files");
    }

    #[test]
    fn abstract_socket_receives_notifications() {
        let name = format!("holdfast-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("name");
        let systemd = UnixDatagram::bind_addr(&address).expect("bind");
        let notify = ServiceNotify::connect(Some(format!("@{name}").into()), None).expect("socket");
        notify.ping_watchdog();
        assert_eq!(received(&systemd), "WATCHDOG=1");
    }

    #[test]
    fn missing_socket_or_listener_is_ignored() {
        ServiceNotify::connect(None, None).expect("no socket").ready("serves");
        let dir = tempfile::tempdir().expect("temporary directory");
        let gone = dir.path().join("gone");
        ServiceNotify::connect(Some(gone.into()), None)
            .expect("socket")
            .ready("serves");
    }

    #[test]
    fn watchdog_applies_only_to_matching_pid() {
        let interval = |usec, pid| watchdog_interval(usec, pid, 7);
        let two_seconds = Some(Duration::from_secs(2));
        assert_eq!(interval(Some("2000000"), None), two_seconds);
        assert_eq!(interval(Some("2000000"), Some("7")), two_seconds);
        assert_eq!(interval(Some("2000000"), Some("8")), None);
        assert_eq!(interval(Some("0"), None), None);
        assert_eq!(interval(Some("soon"), None), None);
        assert_eq!(interval(None, Some("7")), None);
        let notify = ServiceNotify::connect(None, two_seconds).expect("no socket");
        assert_eq!(notify.watchdog_ping_interval(), Some(Duration::from_secs(1)));
    }
}
