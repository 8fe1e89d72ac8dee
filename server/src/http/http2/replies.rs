//! Collects the responses of request tasks, inline streams and unary calls, and adds them to the connection's output.

use std::ops::ControlFlow;
use std::task::Context;

use bytes::Bytes;
use tonic::Status;
use transport::StreamId;

use super::mailbox::Command;
use super::unary::{CompletedCall, PendingCall, UnaryReply, UnaryResponse};
use super::{Http2Server, backlog, fields};
use crate::http::call_metrics::UnaryCall;
use crate::rpc::response_memory::MemoryPermit;

impl<S, H> Http2Server<S, H> {
    /// Executes the commands from request tasks.
    pub(super) fn execute_commands(&mut self, context: &Context<'_>) {
        let mut commands = std::mem::take(&mut self.commands);
        self.mailbox.take(&mut commands, context.waker());
        for command in commands.drain(..) {
            match command {
                Command::Consumed(stream, bytes) => self.connection.release(stream, bytes),
                Command::Head(stream, parts, end_stream) => {
                    let status = parts.status.as_u16();
                    self.rapid_resets = 0;
                    let headers = fields(&parts.headers);
                    self.connection.send_headers(stream, status, headers, end_stream);
                    self.remove_if_ended(stream, end_stream);
                }
                Command::Data(stream, bytes, end_stream) => {
                    self.connection.send_data(stream, bytes, end_stream);
                    self.remove_if_ended(stream, end_stream);
                }
                Command::Trailers(stream, trailers) => {
                    self.connection.send_trailers(stream, fields(&trailers));
                    self.remove_if_ended(stream, true);
                }
                Command::Abort(stream, status) => self.abort(stream, status),
                Command::Reset(stream, code) => {
                    self.connection.reset(stream, code);
                    self.remove_if_ended(stream, true);
                }
                Command::Wake(stream) => {
                    self.drive_stream(stream, None);
                }
            }
        }
        self.commands = commands;
    }

    fn remove_if_ended(&mut self, stream: StreamId, has_ended: bool) {
        if has_ended {
            self.tasks.remove(&stream);
        }
    }

    /// Drives an inline stream, optionally with new input; returns whether `stream` is an inline stream.
    pub(super) fn drive_stream(&mut self, stream: StreamId, received: Option<(&Bytes, bool)>) -> bool {
        let Some(inline_stream) = self.inline_streams.get_mut(&stream) else {
            return false;
        };
        if let Some((bytes, end_stream)) = received {
            inline_stream.receive(bytes.clone(), end_stream);
        }
        if inline_stream.drive(&mut self.connection) {
            self.inline_streams.remove(&stream);
        } else if inline_stream.was_full() {
            self.blocked.insert(stream);
        }
        true
    }

    /// Wakes the blocked streams that have capacity again because the client has read responses.
    pub(super) fn wake_blocked(&mut self) {
        self.blocked.retain(|stream| {
            let Some(inline_stream) = self.inline_streams.get(stream) else {
                return false;
            };
            let is_full = inline_stream.is_full(&self.connection);
            if !is_full {
                inline_stream.wake();
            }
            is_full
        });
    }

    /// Makes progress on the unary calls that are handled inline.
    pub(super) fn poll_unary_calls(&mut self, context: &mut Context<'_>) {
        if let Some(unary_handler) = &mut self.unary_handler
            && !self.queued.is_empty()
        {
            let mut replies = std::mem::take(&mut self.replies);
            unary_handler.poll_replies(&mut replies, context);
            for (stream, reply) in replies.drain(..) {
                if let Some(call) = self.queued.remove(&stream) {
                    self.handle_reply(stream, reply, call, context);
                }
            }
            self.replies = replies;
        }
        if self.waiting.is_empty() {
            return;
        }
        let Some(unary) = self.unary.clone() else {
            return;
        };
        let mut waiting = std::mem::replace(&mut self.waiting, std::mem::take(&mut self.polled));
        unary.service.with_batch(&mut || {
            for call in waiting.drain(..) {
                self.poll_call(call, context);
            }
        });
        self.polled = waiting;
    }

    pub(super) fn handle_reply(
        &mut self,
        stream: StreamId,
        reply: UnaryReply,
        call: UnaryCall,
        context: &mut Context<'_>,
    ) {
        match reply {
            UnaryReply::Ready(result) => self.send_response(CompletedCall { stream, result, call }),
            UnaryReply::Queued => {
                self.queued.insert(stream, call);
            }
            UnaryReply::Pending(future) => {
                let waiting = PendingCall { stream, future, call };
                self.poll_call(waiting, context);
            }
        }
    }

    fn poll_call(&mut self, call: PendingCall, context: &mut Context<'_>) {
        match call.poll(context) {
            ControlFlow::Continue(call) => self.waiting.push(call),
            ControlFlow::Break(completed) => self.send_response(completed),
        }
    }

    fn send_response(&mut self, completed: CompletedCall) {
        self.rapid_resets = 0;
        let CompletedCall { stream, result, call } = completed;
        match result.and_then(|response| self.count_if_unread(stream, response)) {
            Ok(response) => {
                let length = response.length();
                response.permit.mark_sending(&self.disconnect);
                let message = response.permit.attach_to(response.message);
                self.connection
                    .send_unary_response(stream, message, response.rest.as_ref());
                call.end(0, length);
            }
            Err(status) => {
                let code = status.code() as u32;
                self.reject(stream, 200, status);
                call.end(code, 0);
            }
        }
    }

    /// Counts a response that has no memory permit against the backlog, if the response must wait for the client to
    /// read.
    fn count_if_unread(&self, stream: StreamId, response: UnaryResponse) -> Result<UnaryResponse, Status> {
        let length = response.length();
        let is_counted = length >= backlog::COUNTED_BYTES_MIN
            && !response.permit.is_reserved()
            && !self.connection.has_window(stream, length);
        let Some(backlog) = self.backlog.as_ref().filter(|_| is_counted) else {
            return Ok(response);
        };
        Ok(UnaryResponse {
            message: backlog.add(response.into_bytes())?,
            rest: None,
            permit: MemoryPermit::default(),
        })
    }

    /// Responds to a call with only an error status.
    pub(super) fn reject(&mut self, stream: StreamId, http_status: u16, status: Status) {
        let response = status.into_http::<()>();
        self.connection
            .send_headers(stream, http_status, fields(response.headers()), true);
    }

    /// Ends a call with an error, whatever state the call is in.
    pub(super) fn abort(&mut self, stream: StreamId, status: Status) {
        self.cancel(stream);
        let response = status.into_http::<()>();
        self.connection.abort(stream, fields(response.headers()));
    }
}
