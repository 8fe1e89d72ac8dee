//! A socket with one deadline for the whole exchange, so that a peer cannot prolong the exchange by sending one byte at
//! a time.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::clock::Deadline;

/// A socket whose reads and writes all fail once a shared deadline has passed.
#[derive(Debug)]
pub(crate) struct DeadlineSocket {
    socket: TcpStream,
    deadline: Deadline,
}

impl DeadlineSocket {
    pub(crate) fn new(socket: TcpStream, timeout: Duration) -> std::io::Result<DeadlineSocket> {
        // On some systems the socket inherits the listener's non-blocking mode, so blocking mode is set explicitly.
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        Ok(DeadlineSocket {
            socket,
            deadline: Deadline::within(timeout),
        })
    }

    fn remaining(&self) -> std::io::Result<Option<Duration>> {
        match self.deadline.remaining() {
            Duration::ZERO => Err(ErrorKind::TimedOut.into()),
            remaining => Ok(Some(remaining)),
        }
    }
}

impl Read for DeadlineSocket {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.socket.set_read_timeout(self.remaining()?)?;
        self.socket.read(buffer)
    }
}

impl Write for DeadlineSocket {
    fn write(&mut self, buffer: &[u8]) -> std::io::Result<usize> {
        self.socket.set_write_timeout(self.remaining()?)?;
        self.socket.write(buffer)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.socket.flush()
    }
}
