//! Servers that misbehave must not block the client.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use super::{Address, Client, Heard, TlsFiles, health, hear};
use crate::pki::{self, Folder, Keeper};
use crate::spec::HttpUrl;

const LIMIT: Duration = Duration::from_millis(300);
const DRIP: Duration = Duration::from_millis(20);

/// How a server handles a connection.
type Manner = fn(TcpStream) -> std::io::Result<()>;

/// Sends `chunk` until the client disconnects.
fn pour(mut socket: TcpStream, first: &str, piece: &[u8], pause: Duration) -> std::io::Result<()> {
    let _ = socket.read(&mut [0; 1024])?;
    socket.write_all(first.as_bytes())?;
    loop {
        socket.write_all(piece)?;
        std::thread::sleep(pause);
    }
}

const OK: &str = "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: 2a\r\n";

/// Each continues until the client disconnects.
const MANNERS: [(&str, Manner); 9] = [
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
        pour(socket, "HTTP/1.1 200 OK\r\nX: ", b"x", DRIP)
    }),
    ("sends endless headers", |socket| {
        pour(socket, OK, b"X: x\r\n", Duration::ZERO)
    }),
    ("sends an endless page", |socket| {
        pour(
            socket,
            &format!("{OK}\r\n["),
            &[b' '; 65536],
            Duration::ZERO,
        )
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
fn listen(manner: Manner) -> HttpUrl {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("address").port();
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            // The client may already have disconnected.
            std::thread::spawn(move || drop(manner(socket)));
        }
    });
    HttpUrl::on_loopback(port)
}

#[test]
fn whoever_answers_strangely_is_unclear_and_keeps_nobody() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let spec = crate::spec::parse(
        "[node]\nname = \"n1\"\n[listen]\nclient = [\"https://127.0.0.1:1\"]\npeer = [\"https://127.0.0.1:2\"]\n[tls]\nmode = \"cluster-ca\"\n",
        None,
    )
    .expect("good");
    let pki = Folder::new(folder.path(), Keeper::of_caller());
    pki::make_missing(&pki, &spec, "n1", crate::clock::unix_seconds()).expect("made");
    let tls = TlsFiles {
        authorities: folder.path().join("ca.crt"),
        pair: None,
    };
    for (manner, act) in MANNERS {
        let url = listen(act);
        for tls in [None, Some(tls.clone())] {
            let address = Address {
                url: url.clone().with_tls(tls.is_some()),
                tls,
            };
            let heard = hear(&address, LIMIT);
            assert!(matches!(heard, Heard::Unclear(_)), "{manner}: {heard:?}");
            assert!(
                Client::connect_within(&address, LIMIT)
                    .and_then(|mut client| client.status())
                    .is_err(),
                "{manner}"
            );
        }
    }
    // `health` has its own timeout of ten seconds.
    for (manner, act) in &MANNERS[1..3] {
        let address = Address {
            url: listen(*act),
            tls: None,
        };
        assert!(health(&address).is_err(), "{manner}");
    }
}
