//! Listening sockets with the same options as in Go and etcd, and outgoing connections.

use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use dialer::{Attempt, ConnectError};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv6V6Only, KeepAlive, TcpKeepIdle, TcpKeepInterval};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixSocket, UnixStream};
use tokio::runtime::Handle;
use tokio_util::either::Either;

use crate::config::{BindAddress, UrlTarget};

/// Maximum number of connections that wait to be accepted. The kernel caps this value at `net.core.somaxconn`.
const BACKLOG: u32 = i32::MAX as u32;
/// Idle time before the first TCP keepalive probe, and the interval between probes; etcd's value. Without probes,
/// firewalls and load balancers drop connections that are idle for minutes, and the connection of a dead host would
/// stay open forever.
pub(super) const KEEPALIVE_SECONDS: u32 = 30;

/// A listening socket.
pub(crate) enum Listener {
    /// A TCP port.
    Port(TcpListener),
    /// A Unix socket.
    File(SocketFile, UnixListener),
}

/// The file of a Unix socket; removed on drop.
pub(crate) struct SocketFile(PathBuf);

/// A TCP or Unix connection.
pub(crate) type Connection = Either<TcpStream, UnixStream>;

impl Listener {
    /// Opens a socket. The wildcards `0.0.0.0` and `[::]` accept connections over IPv4 and IPv6. With `reuse_port`, a
    /// TCP address may overlap with the addresses of other sockets that set `SO_REUSEPORT`.
    pub(crate) async fn open(bind_address: &BindAddress, reuse_port: bool) -> io::Result<Listener> {
        match bind_address {
            BindAddress::Port(address) => listen(*address, reuse_port).map(Listener::Port),
            BindAddress::File(path) => listen_unix(path).await,
        }
    }

    /// The local address, for the log.
    pub(super) fn address(&self) -> Option<String> {
        match self {
            Listener::Port(listener) => listener.local_addr().ok().map(|it| it.to_string()),
            Listener::File(SocketFile(path), _) => Some(path.display().to_string()),
        }
    }

    /// Accepts the next connection. Also returns its remote address, which is `None` for Unix sockets.
    pub(super) async fn accept(&self) -> io::Result<(Connection, Option<SocketAddr>)> {
        match self {
            Listener::Port(listener) => {
                let (stream, from) = listener.accept().await?;
                if let Err(error) = set_nodelay_and_keepalive(&stream, KEEPALIVE_SECONDS) {
                    tracing::debug!(%error, "cannot set the options of a connection");
                }
                // A dual-stack socket reports IPv4 addresses in IPv6 form, so convert them back.
                let from = SocketAddr::new(from.ip().to_canonical(), from.port());
                Ok((Either::Left(stream), Some(from)))
            }
            Listener::File(_, listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((Either::Right(stream), None))
            }
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A failure is ignored here, because the next attempt to open the socket reports the problem.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Registers a connection with the I/O driver of `runtime`.
///
/// # Errors
/// Fails on an OS error, in which case the connection is unchanged.
pub(crate) fn reregister(connection: &mut Connection, runtime: &Handle) -> io::Result<()> {
    let _entered = runtime.enter();
    *connection = match connection {
        Either::Left(stream) => {
            let socket = stream.as_fd().try_clone_to_owned()?;
            Either::Left(TcpStream::from_std(socket.into())?)
        }
        Either::Right(stream) => {
            let socket = stream.as_fd().try_clone_to_owned()?;
            Either::Right(UnixStream::from_std(socket.into())?)
        }
    };
    Ok(())
}

/// Connects to the target of a URL.
pub(crate) async fn dial(attempt: &Attempt, target: &UrlTarget) -> Result<Connection, ConnectError> {
    match target {
        UrlTarget::Port(host, port) => attempt.tcp(host, *port).await.map(Either::Left),
        UrlTarget::File(path) => attempt.unix(path).await.map(Either::Right),
    }
}

fn listen(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return listen_on(address, reuse_port);
    }
    let dual_stack = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), address.port());
    match listen_on(dual_stack, reuse_port) {
        // The system may have no IPv6, or the IPv6 port may be in use, so fall back to IPv4 only.
        Err(_) if address.is_ipv4() => listen_on(address, reuse_port),
        listening => listening,
    }
}

fn listen_on(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => {
            let socket = TcpSocket::new_v6()?;
            // Enable dual-stack mode explicitly, because the system default may be IPv6 only.
            setsockopt(&socket, Ipv6V6Only, &false)?;
            socket
        }
    };
    // Set `SO_REUSEADDR`, because after a restart connections of the previous process may still be closing.
    socket.set_reuseaddr(true)?;
    if reuse_port {
        socket.set_reuseport(true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn listen_unix(path: &Path) -> io::Result<Listener> {
    remove_stale_socket(path).await?;
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    let file = SocketFile(path.to_owned());
    Ok(Listener::File(file, socket.listen(BACKLOG)?))
}

/// Removes the socket file that a killed server left behind. Unlike etcd, Holdfast does not remove files of other types
/// or sockets that are in use.
async fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    match UnixStream::connect(path).await {
        Err(error) if is_socket && error.kind() == ErrorKind::ConnectionRefused => std::fs::remove_file(path),
        _ => Ok(()),
    }
}

/// Enables `TCP_NODELAY`, and TCP keepalive to detect dead hosts. `seconds` is both the idle time and the interval
/// between probes.
pub(crate) fn set_nodelay_and_keepalive(stream: &TcpStream, seconds: u32) -> io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, KeepAlive, &true)?;
    setsockopt(stream, TcpKeepIdle, &seconds)?;
    setsockopt(stream, TcpKeepInterval, &seconds)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::getsockopt;
    use nix::sys::socket::sockopt::TcpNoDelay;

    use super::*;

    #[tokio::test]
    async fn tcp_keepalive_probes_start_after_30_s() {
        let bind_address = BindAddress::Port("127.0.0.1:0".parse().unwrap());
        let listener = Listener::open(&bind_address, false).await.unwrap();
        let Listener::Port(port) = &listener else {
            panic!("expected a TCP listener");
        };
        let address = port.local_addr().unwrap();
        let (_client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (Either::Left(stream), Some(_)) = accepted.unwrap() else {
            panic!("expected a TCP connection");
        };
        assert!(getsockopt(&stream, KeepAlive).unwrap());
        assert!(getsockopt(&stream, TcpNoDelay).unwrap());
        assert_eq!(getsockopt(&stream, TcpKeepIdle).unwrap(), 30);
        assert_eq!(getsockopt(&stream, TcpKeepInterval).unwrap(), 30);
    }

    #[tokio::test]
    async fn only_stale_unix_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let bind_address = BindAddress::File(path.clone());
        let in_use = |opened: io::Result<Listener>| opened.is_err_and(|error| error.kind() == ErrorKind::AddrInUse);

        let first = Listener::open(&bind_address, false).await.unwrap();
        assert!(in_use(Listener::open(&bind_address, false).await));
        assert!(UnixStream::connect(&path).await.is_ok());
        drop(first);
        assert!(!path.exists());

        // Leave a stale socket file behind, as a killed server would.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        drop(Listener::open(&bind_address, false).await.unwrap());

        std::fs::write(&path, "precious").unwrap();
        assert!(in_use(Listener::open(&bind_address, false).await));
        assert_eq!(std::fs::read(&path).unwrap(), b"precious");
    }
}
