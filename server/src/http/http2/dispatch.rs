//! Passes each request of a client to the fast path, to an inline stream or to a task of its own.

use std::collections::HashSet;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::Body;
use tokio::time::Instant;
use transport::{ErrorCode, Event, RequestHead, StreamId};

use super::body::body;
use super::inline_stream::InlineStream;
use super::partial_call::{self, PartialCall};
use super::unary::{self, ReceivedCall};
use super::{Disconnect, Http2Server, RequestTask, deadline_exceeded, head, response};
use crate::http::request_body::RequestBody;
use crate::rpc::methods::RpcMethod;

/// The number of requests that a client may open and reset within one read, with no response in between, before its
/// connection is closed as a rapid reset attack. Ordinary clients cancel in bulk when their timeouts fire together, but
/// do not keep doing so.
const RAPID_RESETS_MAX: usize = 8_192;

impl<S, H, R, B> Http2Server<S, H>
where
    H: Fn(Request<RequestBody>) -> R,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
{
    pub(super) fn handle_input(&mut self, context: &mut Context<'_>) {
        self.keepalive.last_read = Instant::now();
        self.keepalive.ping_sent = None;
        let mut events = std::mem::take(&mut self.events);
        let received = self.connection.receive(&mut self.input, &mut events);
        self.has_failed = received.is_err();
        if let Err(failure) = received {
            tracing::debug!(failure.what, "a client violated the HTTP/2 protocol");
        }
        self.rapid_resets += drop_reset_requests(&mut events);
        if self.rapid_resets > RAPID_RESETS_MAX && !self.has_failed {
            self.connection.go_away(ErrorCode::EnhanceYourCalm);
            self.has_failed = true;
        }
        let unary = self.unary.clone();
        let mut handle_events = || {
            for event in events.drain(..) {
                self.handle_event(event, context);
            }
        };
        match unary {
            None => handle_events(),
            Some(unary) => unary.service.with_batch(&mut handle_events),
        }
        self.events = events;
        self.stash_newest();
        if let Some(unary_handler) = &mut self.unary_handler {
            unary_handler.flush();
        }
    }

    fn handle_event(&mut self, event: Event, context: &mut Context<'_>) {
        match event {
            Event::Request {
                stream,
                head,
                end_stream,
            } => {
                let timeout = match head::timeout(&head) {
                    Ok(Some(Duration::ZERO)) => {
                        return self.reject(stream, 200, deadline_exceeded());
                    }
                    Ok(timeout) => timeout,
                    Err(status) => return self.reject(stream, 400, status),
                };
                if let Some(deadline) = timeout.and_then(|it| self.keepalive.last_read.checked_add(it)) {
                    self.deadlines.add(stream, deadline, &self.connection);
                }
                let call = if end_stream { None } else { self.fast_path_call(&head) };
                match call {
                    Some(call) if call.is_stream() => self.start_inline_stream(stream, head, call),
                    Some(call) => {
                        let partial = PartialCall {
                            head,
                            call,
                            since: self.keepalive.last_read,
                            body: Bytes::new(),
                        };
                        self.stash_newest();
                        self.newest = Some((stream, partial));
                    }
                    None => self.spawn_request(stream, head, Bytes::new(), end_stream),
                }
            }
            Event::Data {
                stream,
                bytes,
                end_stream,
            } => {
                let newest = self.newest.take_if(|(newest, _)| *newest == stream);
                if let Some((_, partial)) = newest {
                    self.continue_unary_call(stream, partial, bytes, end_stream, context);
                } else if self.drive_stream(stream, Some((&bytes, end_stream))) {
                    // The inline stream has consumed the data.
                } else if let Some(partial) = self.partial_calls.remove(&stream) {
                    self.continue_unary_call(stream, partial, bytes, end_stream, context);
                } else if let Some(request_task) = self.tasks.get(&stream) {
                    request_task.body.send(bytes, end_stream);
                } else {
                    self.connection.release(stream, bytes.len());
                }
            }
            Event::Reset(stream) => self.cancel(stream),
            Event::Pong => {}
        }
    }

    /// The method of a request, if it is eligible for the fast path.
    fn fast_path_call(&mut self, head: &Arc<RequestHead>) -> Option<&'static RpcMethod> {
        let unary = self.unary.as_ref()?;
        if self.waiting.len() >= unary::WAITING_MAX {
            return None;
        }
        if let Some((last, call)) = &self.last_call
            && Arc::ptr_eq(last, head)
        {
            return Some(call);
        }
        let call = unary.find(head)?;
        self.last_call = Some((head.clone(), call));
        Some(call)
    }

    /// Handles a streaming call inline, or falls back to a task.
    fn start_inline_stream(&mut self, stream: StreamId, head: Arc<RequestHead>, call: &'static RpcMethod) {
        let from = self.client.certificate.as_ref();
        let unary = self.unary.as_ref();
        let Some((setup, call)) = unary.and_then(|unary| unary.open_stream(call, &head, from)) else {
            self.spawn_request(stream, head, Bytes::new(), false);
            return;
        };
        let disconnect = self.disconnect.clone();
        let inline_stream = InlineStream::start(setup, call, stream, &self.mailbox, &mut self.connection, disconnect);
        self.inline_streams.insert(stream, inline_stream);
        self.drive_stream(stream, None);
    }

    /// Adds data to a unary call. Handles the call inline once its message is complete, or falls back to a task.
    fn continue_unary_call(
        &mut self,
        stream: StreamId,
        mut partial: PartialCall,
        bytes: Bytes,
        end_stream: bool,
        context: &mut Context<'_>,
    ) {
        partial.append(bytes);
        let buffered = || self.partial_calls.values().map(|call| call.body.len()).sum();
        if !end_stream && self.partial_calls.len() < partial_call::BUFFERED_CALLS_MAX && partial.awaits_more(buffered())
        {
            self.stash_newest();
            self.newest = Some((stream, partial));
            return;
        }
        let PartialCall { head, call, body, .. } = partial;
        let from = self.client.certificate.as_ref();
        let last_read = self.keepalive.last_read.into_std();
        let started = match (&self.unary, &mut self.unary_handler) {
            (Some(unary), Some(unary_handler)) => {
                let received = ReceivedCall {
                    stream,
                    call,
                    head: &head,
                    body: &body,
                    since: last_read,
                };
                unary.start(&mut **unary_handler, from, received)
            }
            _ => None,
        };
        match started {
            Some((reply, call)) => {
                self.connection.release(stream, body.len());
                self.handle_reply(stream, reply, call, context);
            }
            None => self.spawn_request(stream, head, body, end_stream),
        }
    }

    /// Passes a request to the service, in a task of its own.
    pub(super) fn spawn_request(&mut self, stream: StreamId, head: Arc<RequestHead>, bytes: Bytes, end_stream: bool) {
        let runtime = if head::is_grpc(&head) {
            &self.runtime
        } else {
            &self.http_runtime
        };
        let Some(mut request) = head::to_request(Arc::unwrap_or_clone(head)) else {
            self.connection.send_headers(stream, 400, std::iter::empty(), true);
            // The fast path has buffered these bytes, and they still count against the connection's window.
            self.connection.release(stream, bytes.len());
            return;
        };
        let length = request.headers().get(http::header::CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        let (sender, body) = body(stream, length, &self.mailbox);
        if end_stream || !bytes.is_empty() {
            sender.send(bytes, end_stream);
        }
        let backlog = if head::is_stream(&request) {
            request.extensions_mut().insert(Disconnect(self.disconnect.clone()));
            None
        } else {
            self.backlog.clone()
        };
        let response = (self.handle)(request.map(|()| RequestBody::Http2(body)));
        let sending = response::send(stream, self.mailbox.clone(), backlog, response);
        let task = runtime.spawn(sending);
        let request_task = RequestTask {
            body: sender,
            task: task.abort_handle(),
        };
        self.tasks.insert(stream, request_task);
    }
}

impl<S, H> Http2Server<S, H> {
    /// Moves the call in `newest` to `partial_calls`, because its message did not follow immediately.
    fn stash_newest(&mut self) {
        if let Some((stream, mut partial)) = self.newest.take() {
            partial.detach_from_read_buffer();
            self.partial_calls.insert(stream, partial);
        }
    }

    /// Stops all work on a request.
    pub(super) fn cancel(&mut self, stream: StreamId) {
        self.stash_newest();
        self.tasks.remove(&stream);
        if let Some(partial) = self.partial_calls.remove(&stream) {
            self.connection.release(stream, partial.body.len());
        }
        if let Some(mut inline_stream) = self.inline_streams.remove(&stream) {
            inline_stream.discard_input(&mut self.connection);
        }
        self.waiting.retain(|call| call.stream != stream);
        if self.queued.remove(&stream).is_some()
            && let Some(unary_handler) = &mut self.unary_handler
        {
            unary_handler.cancel(stream);
        }
    }
}

/// Removes requests that the client opened and reset within the same read, so that they cause no work. Returns the
/// number of removed requests.
fn drop_reset_requests(events: &mut Vec<Event>) -> usize {
    let reset: Vec<StreamId> = events
        .iter()
        .filter_map(|event| match event {
            Event::Reset(stream) => Some(*stream),
            _ => None,
        })
        .collect();
    if reset.is_empty() {
        return 0;
    }
    let reset: HashSet<StreamId> = reset.into_iter().collect();
    let before = events.len();
    events.retain(|event| match event {
        Event::Request { stream, .. } => !reset.contains(stream),
        _ => true,
    });
    before - events.len()
}
