//! The one timer of a connection, which serves keepalive pings, partial messages and the deadlines of calls.

use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::Body;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::{Http2Server, deadline_exceeded};
use crate::http::request_body::RequestBody;

/// How long a partial message is buffered in the connection task. After this time the call moves to a task of its own,
/// which enforces the message timeout.
const PARTIAL_MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

impl<S, H, R, B> Http2Server<S, H>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Fn(Request<RequestBody>) -> R,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
{
    /// Detects dead clients, overdue messages and expired call deadlines.
    pub(super) fn poll_timers(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let Some(due) = self.next_deadline() else {
                return Poll::Pending;
            };
            let timer = &mut self.keepalive.timer;
            // Only reset the timer if it has elapsed or would fire too late. Letting it fire early is cheaper than
            // resetting it after each read.
            if timer.is_elapsed() || timer.deadline() > due {
                timer.as_mut().reset(due);
            }
            ready!(timer.as_mut().poll(context));
            let now = Instant::now();
            let late: Vec<_> = self
                .partial_calls
                .extract_if(|_, partial| partial.since + PARTIAL_MESSAGE_TIMEOUT <= now)
                .collect();
            for (stream, partial) in late {
                self.spawn_request(stream, partial.head, partial.body, false);
            }
            while let Some(stream) = self.deadlines.pop_expired(now, &self.connection) {
                self.abort(stream, deadline_exceeded());
                // Wake this task, so that the next poll sends the status.
                context.waker().wake_by_ref();
            }
            if let Some(unary_handler) = &mut self.unary_handler
                && unary_handler.next_deadline().is_some_and(|due| due <= now.into_std())
            {
                unary_handler.expire(now.into_std());
                self.poll_unary_calls(context);
                if self.write(context)?.is_pending() {
                    continue;
                }
            }
            let keepalive = &mut self.keepalive;
            if keepalive.interval.is_zero() || keepalive.last_read + keepalive.interval > now {
                continue;
            }
            match keepalive.ping_sent {
                None => {
                    keepalive.ping_sent = Some(now);
                    self.connection.ping();
                    if self.write(context)?.is_pending() {
                        continue;
                    }
                }
                Some(ping_sent) if ping_sent + keepalive.timeout <= now => {
                    let message = "the client does not respond";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
                }
                Some(_) => {}
            }
        }
    }

    fn next_deadline(&mut self) -> Option<Instant> {
        let oldest = self.partial_calls.values().map(|call| call.since).min();
        let partial = oldest.map(|since| since + PARTIAL_MESSAGE_TIMEOUT);
        let keepalive = &self.keepalive;
        let ping = match keepalive.ping_sent {
            _ if keepalive.interval.is_zero() => None,
            Some(ping_sent) => Some(ping_sent + keepalive.timeout),
            None => Some(keepalive.last_read + keepalive.interval),
        };
        let handler = self.unary_handler.as_ref();
        let proposal = handler.and_then(|handler| handler.next_deadline());
        let call = self.deadlines.next(&self.connection);
        let deadlines = [partial, ping, call, proposal.map(Instant::from_std)];
        deadlines.into_iter().flatten().min()
    }
}
