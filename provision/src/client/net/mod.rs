//! Connections to other hosts, which may be unresponsive, slow, or send endless or unexpected data: each connection has
//! one timeout for the whole exchange, and a size limit.

mod deadline_socket;
mod http;
mod no_response;

use std::io;
use std::net::TcpStream;
use std::time::Duration;

use dialer::Attempt;

use crate::command::runtime;
use crate::config::HttpUrl;

pub(crate) use deadline_socket::DeadlineSocket;
pub(crate) use http::{HttpEndpoint, HttpError, HttpRequest, HttpResponse, root_cause, send};
pub(crate) use no_response::{NoResponse, Reason};

/// The timeouts of an exchange with another host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// For the TCP connection alone.
    pub(crate) accept: Duration,
    pub(crate) total: Duration,
}

impl From<Duration> for Timeouts {
    fn from(total: Duration) -> Timeouts {
        Timeouts { accept: total, total }
    }
}

/// Opens a blocking TCP connection to the host and port of `url`.
pub(crate) fn connect(url: &HttpUrl, timeout: Duration) -> io::Result<TcpStream> {
    let host = url.host().bare();
    let runtime = runtime::current_thread()?;
    runtime.block_on(async {
        let attempt = Attempt::after_lookup(&host, timeout).await?;
        let socket = attempt.tcp(&host, url.port()).await?.into_std()?;
        socket.set_nonblocking(false)?;
        Ok(socket)
    })
}

/// Reserves a local port that refuses connections for as long as the returned socket exists. No other process can
/// listen on the port during that time.
#[cfg(test)]
pub(crate) fn refusing_port() -> (tokio::net::TcpSocket, u16) {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    let any = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    socket.bind(any).expect("a free port");
    let port = socket.local_addr().expect("an address").port();
    (socket, port)
}
