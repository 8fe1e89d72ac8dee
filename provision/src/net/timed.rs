//! A socket with one deadline for the whole exchange, even if the other side sends single bytes.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::clock::Deadline;

/// All reads and writes of this socket fail after the same deadline.
#[derive(Debug)]
pub(crate) struct TimedSocket {
    socket: TcpStream,
    deadline: Deadline,
}

impl TimedSocket {
    pub(crate) fn new(socket: TcpStream, limit: Duration) -> std::io::Result<TimedSocket> {
        // On some systems the socket inherits the listener's non-blocking mode.
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        Ok(TimedSocket {
            socket,
            deadline: Deadline::within(limit),
        })
    }

    fn left(&self) -> std::io::Result<Option<Duration>> {
        match self.deadline.remaining() {
            Duration::ZERO => Err(ErrorKind::TimedOut.into()),
            left => Ok(Some(left)),
        }
    }
}

impl Read for TimedSocket {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.socket.set_read_timeout(self.left()?)?;
        self.socket.read(buffer)
    }
}

impl Write for TimedSocket {
    fn write(&mut self, buffer: &[u8]) -> std::io::Result<usize> {
        self.socket.set_write_timeout(self.left()?)?;
        self.socket.write(buffer)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.socket.flush()
    }
}
