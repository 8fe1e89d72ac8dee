//! The kernel's statistics of a TCP connection (`TCP_INFO`).

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::{getsockopt_impl, libc, sockopt_impl};

/// The positions of fields in `struct tcp_info`, in words of four bytes. Linux only appends fields.
const STATE_BYTES: usize = 0;
const LAST_DATA_RECV: usize = 13;
const LAST_ACK_RECV: usize = 14;
const TOTAL_RETRANS: usize = 25;
const DATA_SEGS_OUT: usize = 39;
/// It has two words.
const BUSY_TIME: usize = 42;

sockopt_impl!(
    TcpInfoWords,
    GetOnly,
    libc::IPPROTO_TCP,
    libc::TCP_INFO,
    [u32; BUSY_TIME + 2]
);

static IS_SUPPORTED: AtomicBool = AtomicBool::new(true);

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TcpInfo {
    /// The segments with data that were sent, including retransmissions. The number wraps.
    pub(crate) segments: u32,
    /// Without those of a segment that is still unacknowledged: its receiver may be gone, which is no fault of the network.
    pub(crate) retransmitted: u32,
    /// For how long data has been waiting for its acknowledgement, in total.
    pub(crate) busy: Duration,
    /// The time since the other host has sent data or an acknowledgement, such as that of a keepalive probe.
    pub(crate) silence: Duration,
}

/// `None` if the system has no such statistics for this socket.
pub(crate) fn read(socket: &impl AsFd) -> Option<TcpInfo> {
    if !IS_SUPPORTED.load(Ordering::Relaxed) {
        return None;
    }

    // nix panics if the system returns fewer bytes, as qemu-user does.
    let socket: BorrowedFd<'_> = socket.as_fd();
    let Ok(words) = std::panic::catch_unwind(|| getsockopt(&socket, TcpInfoWords)) else {
        IS_SUPPORTED.store(false, Ordering::Relaxed);
        tracing::warn!("this system has no TCP statistics, so lost packets are not reported");
        return None;
    };
    let words = words.ok()?;
    let [_state, _congestion_state, unacknowledged, _probes] = words[STATE_BYTES].to_ne_bytes();
    let busy = [words[BUSY_TIME], words[BUSY_TIME + 1]].map(u32::to_ne_bytes);
    let busy_micros = u64::from_ne_bytes(busy.as_flattened().try_into().expect("two words"));
    Some(TcpInfo {
        busy: Duration::from_micros(busy_micros),
        segments: words[DATA_SEGS_OUT],
        retransmitted: words[TOTAL_RETRANS].saturating_sub(unacknowledged.into()),
        silence: Duration::from_millis(words[LAST_DATA_RECV].min(words[LAST_ACK_RECV]).into()),
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn segments_with_data_are_counted_at_the_sender() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut receiver, _) = listener.accept().unwrap();
        for _ in 0..7 {
            sender.write_all(b"x").unwrap();
            receiver.read_exact(&mut [0]).unwrap();
        }
        let (Some(sent), Some(received)) = (read(&sender), read(&receiver)) else {
            assert!(!IS_SUPPORTED.load(Ordering::Relaxed));
            return;
        };
        assert_eq!((sent.segments - sent.retransmitted, received.segments), (7, 0));
    }
}
