//! Plain HTTP/1.1 requests over a socket, so that tests check exactly what is on the wire.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rustls::{ClientConnection, StreamOwned};

use crate::pki::{self, Identity};

/// If a response takes longer than this, the server counts as hung.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The headers as received, without the status line.
    pub head: String,
    /// The body, without chunk framing.
    pub body: String,
}

/// Requests a path of `endpoint` (`host:port`, or an `https` URL of the fixture).
///
/// # Panics
/// If there is no valid HTTP response.
pub fn request(method: &str, endpoint: &str, path: &str) -> HttpResponse {
    exchange(method, endpoint, path, &[], &[])
}

/// Posts bytes to a path of `endpoint`, with additional headers.
///
/// # Panics
/// If there is no valid HTTP response.
pub fn post(endpoint: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> HttpResponse {
    let length = body.len().to_string();
    let mut headers = headers.to_vec();
    headers.push(("Content-Length", &length));
    exchange("POST", endpoint, path, &headers, body)
}

fn exchange(method: &str, endpoint: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> HttpResponse {
    let address = endpoint.trim_start_matches("https://");
    let stream = TcpStream::connect(address).expect("the server listens");
    stream
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("a time-out can be set");
    let mut head = format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n");
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += "\r\n";
    let request = [head.as_bytes(), body].concat();
    let bytes = if address == endpoint {
        send(stream, &request)
    } else {
        let server = stream.peer_addr().expect("a connected socket").ip();
        let tls =
            ClientConnection::new(pki::client_config(Identity::Root), server.into()).expect("a valid configuration");
        send(StreamOwned::new(tls, stream), &request)
    };
    let text = String::from_utf8(bytes).expect("pages are UTF-8");
    let (head, body) = text.split_once("\r\n\r\n").expect("an HTTP response has headers");
    let (first, head) = head.split_once("\r\n").unwrap_or((head, ""));
    let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
    let chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
    HttpResponse {
        status: status.unwrap_or_else(|| panic!("no status in {first:?}")),
        head: head.to_owned(),
        body: if chunked { decode_chunked(body) } else { body.to_owned() },
    }
}

fn send(mut stream: impl Read + Write, request: &[u8]) -> Vec<u8> {
    stream.write_all(request).expect("the server reads");
    let mut response = Vec::new();
    stream
        .read_to_end(&mut response)
        .expect("the server responds and closes the connection");
    response
}

fn decode_chunked(mut rest: &str) -> String {
    let mut whole = String::new();
    while let Some((size, after)) = rest.split_once("\r\n") {
        let size = usize::from_str_radix(size.trim(), 16).expect("a chunk has a size");
        if size == 0 {
            break;
        }
        whole.push_str(&after[..size]);
        rest = after[size..].trim_start_matches("\r\n");
    }
    whole
}
