//! Connections to other hosts, which may be unresponsive, slow, or send endless or unexpected data: each connection has
//! one timeout for the whole exchange, and a size limit.

mod deadline_socket;
mod http;

pub(crate) use deadline_socket::DeadlineSocket;
pub(crate) use http::{HttpEndpoint, HttpError, HttpRequest, HttpResponse, root_cause, send};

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
