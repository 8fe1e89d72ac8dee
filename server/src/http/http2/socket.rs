//! Reads from and writes to the socket of a connection.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{poll_read_buf, poll_write_buf};
use transport::OUTPUT_BYTES_MAX;

use super::Http2Server;

/// Bytes per read. An idle connection has no buffer.
const READ_BYTES: usize = 16 << 10;

impl<S: AsyncRead + AsyncWrite + Unpin, H> Http2Server<S, H> {
    pub(super) fn read(&mut self, may_read: bool, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.has_failed || !may_read {
            return Poll::Pending;
        }
        if self.input.capacity() - self.input.len() < READ_BYTES {
            // Copy the remaining input, which is part of one frame, to a new buffer. Growing the old buffer would also
            // copy the frames that were already consumed.
            let mut input = BytesMut::with_capacity(self.input.len() + READ_BYTES);
            input.extend_from_slice(&self.input);
            self.input = input;
        }
        poll_read_buf(Pin::new(&mut self.stream), context, &mut self.input)
    }

    /// Writes the pending output. Returns `Pending` if the socket is full, or if this task yields to the other
    /// connections on its thread.
    pub(super) fn write(&mut self, context: &mut Context<'_>) -> io::Result<Poll<()>> {
        loop {
            self.connection.fill(OUTPUT_BYTES_MAX);
            let output = self.connection.output();
            if !output.has_remaining() {
                break;
            }
            if self.written >= OUTPUT_BYTES_MAX {
                yield_to_others(context);
                return Ok(Poll::Pending);
            }
            match poll_write_buf(Pin::new(&mut self.stream), context, output)? {
                Poll::Pending => return Ok(Poll::Pending),
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(bytes) => self.written += bytes,
            }
        }
        Ok(Pin::new(&mut self.stream).poll_flush(context)?)
    }

    pub(super) fn free_buffers(&mut self) {
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        self.connection.output().free();
    }
}

/// Reschedules this task after the runtime has polled the other sockets. Waking the task directly would delay those
/// sockets for dozens of polls.
pub(super) fn yield_to_others(context: &mut Context<'_>) {
    let _pending = pin!(tokio::task::yield_now()).poll(context);
}
