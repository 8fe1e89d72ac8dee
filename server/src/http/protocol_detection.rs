//! Detects TLS, HTTP/1 and HTTP/2 from the first bytes of a connection. Because this module reads those bytes itself,
//! the server can tell a client that never finishes sending them from a client that is merely idle.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The first bytes of every HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The first byte of every TLS handshake. No HTTP request starts with this byte.
const HANDSHAKE: u8 = 0x16;

/// Whether a client that has sent these first bytes uses HTTP/2.
pub(super) fn is_http2(first_bytes: &[u8]) -> bool {
    first_bytes == PREFACE
}

/// A connection whose first bytes were read to detect the protocol. Later reads return those bytes again.
pub(super) struct SniffedStream<S> {
    peeked: BytesMut,
    stream: S,
}

impl<S> SniffedStream<S> {
    /// Wraps a connection from which nothing was read.
    pub(super) fn new(stream: S) -> SniffedStream<S> {
        SniffedStream {
            peeked: BytesMut::new(),
            stream,
        }
    }

    pub(super) fn get_mut(&mut self) -> &mut S {
        &mut self.stream
    }

    /// The bytes that were read so far: up to 24, fewer if the client has sent them in pieces.
    pub(super) fn first_bytes(&self) -> &[u8] {
        &self.peeked
    }
}

impl<S: AsyncRead + Unpin> SniffedStream<S> {
    /// Reads until the client's HTTP version is known or the client disconnects.
    pub(super) async fn detect_http_version(mut self) -> io::Result<SniffedStream<S>> {
        while self.peeked.len() < PREFACE.len() && PREFACE.starts_with(&self.peeked) {
            if self.read(PREFACE.len() - self.peeked.len()).await? == 0 {
                break;
            }
        }
        Ok(self)
    }

    /// Reads the first byte; returns whether it starts a TLS handshake.
    pub(super) async fn detect_tls(&mut self) -> io::Result<bool> {
        if self.peeked.is_empty() {
            self.read(1).await?;
        }
        Ok(self.peeked.first() == Some(&HANDSHAKE))
    }

    /// Whether the client uses HTTP/2. If so, the connection preface is discarded: it carries no other information.
    pub(super) fn take_http2_preface(&mut self) -> bool {
        let is_http2 = is_http2(&self.peeked);
        if is_http2 {
            self.peeked.clear();
        }
        is_http2
    }

    async fn read(&mut self, bytes_max: usize) -> io::Result<usize> {
        self.peeked.reserve(PREFACE.len());
        let mut stream = (&mut self.stream).take(bytes_max as u64);
        stream.read_buf(&mut self.peeked).await
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SniffedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.peeked.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, into);
        }
        let taken = self.peeked.len().min(into.remaining());
        into.put_slice(&self.peeked[..taken]);
        self.peeked.advance(taken);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SniffedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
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
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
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
    async fn sniffed_bytes_are_replayed() {
        for sent in [
            &b"GET / HTTP/1.1\r\n\r\n"[..],
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nframes",
            b"PRI * HTTP/1.1\r\n\r\n",
            b"P",
            b"",
        ] {
            let (mut client, server) = tokio::io::duplex(7);
            let writing = tokio::spawn(async move {
                client.write_all(sent).await.expect("written");
            });
            let mut read = Vec::new();
            let mut stream = SniffedStream::new(server);
            assert!(!stream.detect_tls().await.expect("read"));
            let mut stream = stream.detect_http_version().await.expect("read");
            stream.read_to_end(&mut read).await.expect("read");
            writing.await.expect("no panic");
            assert_eq!(read, sent);
        }
    }
}
