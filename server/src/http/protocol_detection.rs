//! Detects TLS, HTTP/1 and HTTP/2 by the first bytes of a connection. They are read here, so that a client that never
//! completes them is distinguished from an idle one.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The first bytes of every HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The first byte of every TLS handshake, and of no HTTP request.
const HANDSHAKE: u8 = 0x16;

/// A connection that replays the first bytes after detection.
pub(super) struct Greeted<S> {
    first: BytesMut,
    stream: S,
}

impl<S> Greeted<S> {
    /// Wraps a connection from which nothing was read.
    pub(super) fn new(stream: S) -> Greeted<S> {
        Greeted {
            first: BytesMut::new(),
            stream,
        }
    }

    pub(super) fn get_mut(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Whether the client uses HTTP/2.
    pub(super) fn speaks_http2(&self) -> bool {
        self.first == PREFACE
    }
}

impl<S: AsyncRead + Unpin> Greeted<S> {
    /// Reads until the client's HTTP version is known or the client disconnects.
    pub(super) async fn greeted(mut self) -> io::Result<Greeted<S>> {
        while self.first.len() < PREFACE.len() && PREFACE.starts_with(&self.first) {
            if self.read(PREFACE.len() - self.first.len()).await? == 0 {
                break;
            }
        }
        Ok(self)
    }

    /// Reads the first byte; returns whether it starts a TLS handshake.
    pub(super) async fn begins_tls(&mut self) -> io::Result<bool> {
        if self.first.is_empty() {
            self.read(1).await?;
        }
        Ok(self.first.first() == Some(&HANDSHAKE))
    }

    /// Whether the client uses HTTP/2. If so, the connection preface is discarded: it carries no other information.
    pub(super) fn take_http2_greeting(&mut self) -> bool {
        let speaks = self.speaks_http2();
        if speaks {
            self.first.clear();
        }
        speaks
    }

    async fn read(&mut self, bytes_max: usize) -> io::Result<usize> {
        self.first.reserve(PREFACE.len());
        let mut stream = (&mut self.stream).take(bytes_max as u64);
        stream.read_buf(&mut self.first).await
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Greeted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.first.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, into);
        }
        let taken = self.first.len().min(into.remaining());
        into.put_slice(&self.first[..taken]);
        self.first.advance(taken);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Greeted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn a_connection_begins_with_its_greeting_however_that_is_cut() {
        for said in [
            &b"GET / HTTP/1.1\r\n\r\n"[..],
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nframes",
            b"PRI * HTTP/1.1\r\n\r\n",
            b"P",
            b"",
        ] {
            let (mut client, server) = tokio::io::duplex(7);
            let writing = tokio::spawn(async move {
                client.write_all(said).await.expect("written");
            });
            let mut read = Vec::new();
            let mut stream = Greeted::new(server);
            assert!(!stream.begins_tls().await.expect("read"));
            let mut stream = stream.greeted().await.expect("read");
            stream.read_to_end(&mut read).await.expect("read");
            writing.await.expect("no panic");
            assert_eq!(read, said);
        }
    }
}
