//! Sends the response of a service, with one task per response and backpressure from the client.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{HeaderValue, Response, header};
use hyper::body::Body;
use tokio::sync::Semaphore;
use transport::{ErrorCode, StreamId};

use super::backlog::{Backlog, BytesWithPermit};
use super::mailbox::{Command, Mailbox};
use crate::rpc::response_memory::MemoryPermit;
use crate::sys::clock;

/// Maximum bytes of a response that are queued for the client to read.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// Sends a response in chunks. If the response has no memory permit, its bytes are counted against `backlog`.
pub(super) async fn send<B>(
    stream: StreamId,
    mailbox: Arc<Mailbox>,
    backlog: Option<Backlog>,
    response: impl Future<Output = Response<B>>,
) where
    B: Body<Data = Bytes>,
{
    let sending = AssertUnwindSafe(forward(stream, &mailbox, backlog, response));
    if sending.catch_unwind().await.is_err() {
        // The panic hook has already logged the panic. Reset the stream, so that the client does not wait forever.
        mailbox.send(Command::Reset(stream, ErrorCode::Internal));
    }
}

async fn forward<B>(
    stream: StreamId,
    mailbox: &Mailbox,
    backlog: Option<Backlog>,
    response: impl Future<Output = Response<B>>,
) where
    B: Body<Data = Bytes>,
{
    let (mut parts, body) = response.await.into_parts();
    let has_permit = parts
        .extensions
        .remove::<MemoryPermit>()
        .is_some_and(|permit| permit.is_reserved());
    let backlog = backlog.filter(|_| !has_permit);
    let is_call = parts
        .headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if !is_call {
        if let Some(length @ 1..) = body.size_hint().exact() {
            let entry = parts.headers.entry(header::CONTENT_LENGTH);
            entry.or_insert(length.into());
        }
        let now = httpdate::fmt_http_date(clock::wall());
        let date = HeaderValue::try_from(now).expect("a date is text");
        parts.headers.entry(header::DATE).or_insert(date);
    }
    let mut end_stream = body.is_end_stream();
    mailbox.send(Command::Head(stream, Box::new(parts), end_stream));
    let capacity = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));
    let mut body = pin!(body);
    while !end_stream {
        // The error is dropped at once, because its type need not be `Send`.
        let next = poll_fn(|context| body.as_mut().poll_frame(context).map_err(drop)).await;
        let frame = match next {
            Some(Ok(frame)) => frame,
            Some(Err(())) => {
                return mailbox.send(Command::Reset(stream, ErrorCode::Internal));
            }
            None => return mailbox.send(Command::Data(stream, Bytes::new(), true)),
        };
        match frame.into_data() {
            Ok(bytes) => {
                let counted = match &backlog {
                    Some(backlog) => backlog.add(bytes),
                    None => Ok(bytes),
                };
                let bytes = match counted {
                    Ok(bytes) => bytes,
                    Err(status) if is_call => return mailbox.send(Command::Abort(stream, status)),
                    Err(_) => {
                        return mailbox.send(Command::Reset(stream, ErrorCode::EnhanceYourCalm));
                    }
                };
                let size = bytes.len().min(QUEUED_BYTES_MAX) as u32;
                let permit = capacity
                    .clone()
                    .acquire_many_owned(size)
                    .await
                    .expect("the semaphore is never closed");
                let bytes = Bytes::from_owner(BytesWithPermit { bytes, permit });
                end_stream = body.is_end_stream();
                mailbox.send(Command::Data(stream, bytes, end_stream));
            }
            Err(other) => {
                let trailers = other.into_trailers().unwrap_or_default();
                return mailbox.send(Command::Trailers(stream, trailers));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use http_body_util::Empty;

    use super::*;

    #[tokio::test]
    async fn panic_resets_the_stream() {
        let mailbox = Arc::new(Mailbox::default());
        let response = async { panic!("a bug in a service") };
        send::<Empty<Bytes>>(1, mailbox.clone(), None, response).await;
        let mut commands = Vec::new();
        mailbox.take(&mut commands, Waker::noop());
        assert!(matches!(commands[..], [Command::Reset(1, ErrorCode::Internal)]));
    }
}
