//! Reports whether the user of a connection is served, and how many segments to a client or a member are retransmitted.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::either::Either;

use super::listener::{Connection, KEEPALIVE_SECONDS};
use crate::sys::tcp_info::{self, TcpInfo};
use crate::telemetry::recent_traffic::SegmentCounts;
use crate::telemetry::served_users::ServedFlag;

/// How often the socket of a client is examined. There can be tens of thousands.
const USER_INTERVAL: Duration = Duration::from_secs(15);
/// Likewise for the two streams to a member.
const PEER_INTERVAL: Duration = Duration::from_secs(1);
/// A host that has been silent for longer has not acknowledged a keepalive probe.
const SILENCE_MAX: Duration = Duration::from_secs(KEEPALIVE_SECONDS as u64 * 3 / 2);
/// Retransmissions count only beside such a wait, which is just below Linux's shortest timeout. On a healthy network, a
/// delayed acknowledgement causes needless ones within milliseconds (tail loss probes).
const HARMFUL_WAIT: Duration = Duration::from_millis(190);

/// The other end of a connection.
#[derive(Debug)]
pub(crate) enum Remote {
    /// With the flag of its user, if it has a certificate.
    Client(Option<Arc<ServedFlag>>),
    Peer(Arc<SegmentCounts>),
}

/// An extension of each request, shared with the socket of its connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionMonitor {
    remote: OnceLock<Remote>,
    open_calls: AtomicUsize,
    /// Whether the connection has sent a request to the JSON gateway with a common name in its certificate.
    uses_gateway: AtomicBool,
}

impl ConnectionMonitor {
    /// Begins to report. Only the first call has an effect.
    pub(crate) fn identify(&self, remote: Remote) {
        self.remote.get_or_init(|| remote);
    }

    pub(super) fn note_gateway(&self) {
        self.uses_gateway.store(true, Ordering::Relaxed);
    }

    pub(super) fn mark_served(&self) {
        if let Some(Remote::Client(Some(user))) = self.remote.get() {
            user.mark_served();
            if self.uses_gateway.load(Ordering::Relaxed) {
                user.mark_served_on_gateway();
            }
        }
    }
}

/// A call that may wait for long, such as a watch. Its user counts as served while the connection is alive.
#[derive(Debug)]
pub(super) struct OpenCall(pub(super) Arc<ConnectionMonitor>);

impl OpenCall {
    pub(super) fn new(monitor: &Arc<ConnectionMonitor>) -> OpenCall {
        monitor.open_calls.fetch_add(1, Ordering::Relaxed);
        OpenCall(monitor.clone())
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.open_calls.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection that examines its socket periodically while it waits for input, which its task always does.
pub(super) struct MonitoredConnection {
    pub(super) connection: Connection,
    monitor: Arc<ConnectionMonitor>,
    /// Where its segments are counted, if it is a client's connection from another host. A failed handshake counts too.
    client_segments: Option<Arc<SegmentCounts>>,
    /// Runs on the runtime of the first read after [`ConnectionMonitor::identify`].
    timer: Option<Pin<Box<Sleep>>>,
    reported: TcpInfo,
}

impl MonitoredConnection {
    pub(super) fn new(
        connection: Connection,
        monitor: Arc<ConnectionMonitor>,
        client_segments: Option<Arc<SegmentCounts>>,
    ) -> MonitoredConnection {
        MonitoredConnection {
            client_segments: client_segments.filter(|_| is_from_other_host(&connection)),
            connection,
            monitor,
            timer: None,
            reported: TcpInfo::default(),
        }
    }

    fn poll_timer(&mut self, context: &mut Context<'_>) {
        let interval = match self.monitor.remote.get() {
            None => return,
            Some(Remote::Client(_)) => USER_INTERVAL,
            Some(Remote::Peer(_)) => PEER_INTERVAL,
        };
        loop {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(interval)));
            if timer.as_mut().poll(context).is_pending() {
                return;
            }
            timer.as_mut().reset(Instant::now() + interval);
            self.report();
        }
    }

    fn report(&mut self) {
        let info = self.count_segments();
        let is_alive = info.is_none_or(|info| info.silence <= SILENCE_MAX);
        if is_alive && self.monitor.open_calls.load(Ordering::Relaxed) > 0 {
            self.monitor.mark_served();
        }
    }

    /// Counts the segments since the last call, and returns the statistics of the socket.
    fn count_segments(&mut self) -> Option<TcpInfo> {
        let Either::Left(socket) = &self.connection else {
            return None;
        };
        let mut info = tcp_info::read(socket)?;
        info.retransmitted = info.retransmitted.max(self.reported.retransmitted);
        let before = std::mem::replace(&mut self.reported, info);

        let counts = match self.monitor.remote.get() {
            Some(Remote::Peer(counts)) => Some(counts),
            Some(Remote::Client(_)) | None => self.client_segments.as_ref(),
        };
        if let Some(counts) = counts {
            let has_waited = info.busy.saturating_sub(before.busy) >= HARMFUL_WAIT;
            let retransmitted = if has_waited {
                info.retransmitted - before.retransmitted
            } else {
                0
            };
            counts.add(info.segments.wrapping_sub(before.segments), retransmitted);
        }
        Some(info)
    }
}

/// Many clients close their connection before its first examination.
impl Drop for MonitoredConnection {
    fn drop(&mut self) {
        if self.client_segments.is_some() {
            self.count_segments();
        }
    }
}

/// The loopback interface loses nothing, so its segments would only hide the losses of the network.
fn is_from_other_host(connection: &Connection) -> bool {
    let Either::Left(socket) = connection else {
        return false;
    };
    let (Ok(local), Ok(remote)) = (socket.local_addr(), socket.peer_addr()) else {
        return false;
    };
    remote.ip() != local.ip() && !remote.ip().to_canonical().is_loopback()
}

impl AsyncRead for MonitoredConnection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = Pin::new(&mut this.connection).poll_read(context, buffer);
        if read.is_pending() {
            this.poll_timer(context);
        }
        read
    }
}

impl AsyncWrite for MonitoredConnection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}
