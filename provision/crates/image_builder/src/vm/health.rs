//! Probes a server's `/health`, as a load balancer would.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// A timeout is needed because a forwarded port accepts connections even before anything listens in the guest.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of a `/health` response, which normally has about a hundred bytes.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Whether the server on this loopback port reports itself healthy, which means that linearizable reads work.
pub(crate) fn is_healthy(port: u16) -> bool {
    get_health(port).is_ok_and(|response| is_healthy_response(&response))
}

fn get_health(port: u16) -> std::io::Result<String> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

fn is_healthy_response(response: &str) -> bool {
    let Some((head, body)) = response.split_once("\r\n\r\n") else {
        return false;
    };
    let ok = head
        .lines()
        .next()
        .is_some_and(|line| line.split(' ').nth(1) == Some("200"));
    let body: String = body.chars().filter(|letter| !letter.is_whitespace()).collect();
    ok && body.contains(r#""health":"true""#)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_requires_status_200_and_health_true_in_body() {
        let is_healthy =
            |status: &str, body: &str| is_healthy_response(&format!("HTTP/1.1 {status}\r\nA: b\r\n\r\n{body}"));
        assert!(is_healthy("200 OK", r#"{"health":"true","reason":""}"#));
        assert!(is_healthy("200 OK", r#"{ "health": "true" }"#));
        assert!(!is_healthy("503 Service Unavailable", r#"{"health":"true"}"#));
        assert!(!is_healthy("200 OK", r#"{"health":"false"}"#));
        assert!(!is_healthy_response("HTTP/1.1 200 OK"));
        assert!(!is_healthy_response(""));
    }
}
