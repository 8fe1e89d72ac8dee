//! Servers that misbehave must not block the client.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use super::{MemberAddress, MemberClient, ProbeResult, TlsFiles, health, probe_peer};
use crate::config::HttpUrl;
use crate::pki::{self, CertDir, FileOwner};

const TIMEOUT: Duration = Duration::from_millis(300);
const BYTE_INTERVAL: Duration = Duration::from_millis(20);

/// How a server handles a connection.
type Behaviour = fn(TcpStream) -> std::io::Result<()>;

/// Sends `chunk` until the client disconnects.
fn send_forever(mut socket: TcpStream, first: &str, chunk: &[u8], pause: Duration) -> std::io::Result<()> {
    let _ = socket.read(&mut [0; 1024])?;
    socket.write_all(first.as_bytes())?;
    loop {
        socket.write_all(chunk)?;
        std::thread::sleep(pause);
    }
}

const OK: &str = "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: 2a\r\n";

/// The misbehaving servers, by name. Each continues until the client disconnects.
const BEHAVIOURS: [(&str, Behaviour); 9] = [
    ("says nothing", |mut socket| {
        while socket.read(&mut [0; 1024])? > 0 {}
        Ok(())
    }),
    ("disconnects at once", |_| Ok(())),
    ("speaks another protocol", |mut socket| {
        let _ = socket.read(&mut [0; 1024])?;
        socket.write_all(b"\x00\xffSSH-2.0-OpenSSH\r\n\r\n} {")
    }),
    ("sends a byte at a time", |socket| {
        send_forever(socket, "HTTP/1.1 200 OK\r\nX: ", b"x", BYTE_INTERVAL)
    }),
    ("sends endless headers", |socket| {
        send_forever(socket, OK, b"X: x\r\n", Duration::ZERO)
    }),
    ("sends an endless page", |socket| {
        send_forever(socket, &format!("{OK}\r\n["), &[b' '; 65536], Duration::ZERO)
    }),
    ("sends half of a list", |mut socket| {
        let _ = socket.read(&mut [0; 1024])?;
        write!(socket, "{OK}Content-Length: 20\r\n\r\n[{{\"id\": 1")
    }),
    ("sends malformed JSON", |mut socket| {
        let _ = socket.read(&mut [0; 1024])?;
        write!(socket, "{OK}Content-Length: 3\r\n\r\n}} {{")
    }),
    ("lists too many members", |mut socket| {
        let _ = socket.read(&mut [0; 1024])?;
        let members = vec!["{\"id\": 1}"; 5000].join(",");
        let length = members.len() + 2;
        write!(socket, "{OK}Content-Length: {length}\r\n\r\n[{members}]")
    }),
];

/// Listens until the test ends.
fn listen(behaviour: Behaviour) -> HttpUrl {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("address").port();
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            // The client may already have disconnected.
            std::thread::spawn(move || drop(behaviour(socket)));
        }
    });
    HttpUrl::on_loopback(port)
}

#[test]
fn misbehaving_servers_fail_without_blocking_client() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let spec = crate::config::parse(
        "[node]\nname = \"n1\"\n[listen]\nclient = [\"https://127.0.0.1:1\"]\npeer = [\"https://127.0.0.1:2\"]\n[tls]\nmode = \"cluster-ca\"\n",
        None,
    )
    .expect("good");
    let pki = CertDir::new(dir.path(), FileOwner::current_user());
    pki::issue_missing(&pki, &spec, "n1", crate::clock::unix_seconds()).expect("made");
    let tls = TlsFiles {
        ca_file: dir.path().join("ca.crt"),
        pair: None,
    };
    for (behaviour, handler) in BEHAVIOURS {
        let url = listen(handler);
        for tls in [None, Some(tls.clone())] {
            let address = MemberAddress::at(url.clone().with_tls(tls.is_some()), tls);
            let result = probe_peer(&address, TIMEOUT);
            assert!(
                matches!(result, ProbeResult::Unrecognized(_)),
                "{behaviour}: {result:?}"
            );
            assert!(
                MemberClient::connect_with_timeout(&address, TIMEOUT)
                    .and_then(|mut client| client.status())
                    .is_err(),
                "{behaviour}"
            );
        }
    }
    // `health` has a fixed timeout of ten seconds, so it is tested with only two of the behaviours.
    for (behaviour, handler) in &BEHAVIOURS[1..3] {
        let address = MemberAddress::at(listen(*handler), None);
        assert!(health(&address).is_err(), "{behaviour}");
    }
}
