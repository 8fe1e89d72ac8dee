//! The watch service.
//!
//! A [`WatchSession`] is one stream. On HTTP/2 it runs in its connection's task ([`InlineWatch`]); streams from the
//! gateway or from this member's own services run in a task of their own ([`run`]). [`frames`] writes the responses as
//! bytes, without the generated messages: each event is encoded once and shared by all its watchers.

mod frames;
mod history;
mod in_process;
mod progress_feed;
mod responses;
mod session;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use http::{Request, Response};
use hyper::body::Frame;
use proto::etcdserverpb::WatchRequest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding, Streaming};
use tonic::metadata::MetadataMap;
use tonic_prost::ProstCodec;

use super::kv::decode;
use super::kv::task::{grpc_response, trailers};
use crate::handle::local_member::{LocalMember, MESSAGE_OVERHEAD};
use crate::http::{CallBody, ResponseSink, StreamHandler};
use frames::{CHUNK_BYTES, FrameBuffer};
pub(super) use in_process::InProcessWatch;
use session::WatchSession;

/// Maximum number of response chunks queued for the connection. Each chunk holds tens of kilobytes.
const CHUNK_QUEUE_MAX: usize = 8;
/// Maximum queued requests per stream.
const REQUEST_QUEUE_MAX: usize = 64;

/// A watch stream that runs in its connection's task.
pub(super) struct InlineWatch {
    session: WatchSession,
    requests: VecDeque<Result<WatchRequest, Status>>,
}

impl InlineWatch {
    pub(super) fn new(member: Arc<LocalMember>, head: tonic::Request<()>) -> InlineWatch {
        InlineWatch {
            session: WatchSession::new(member, head),
            requests: VecDeque::new(),
        }
    }
}

impl StreamHandler for InlineWatch {
    fn has_capacity(&self) -> bool {
        self.requests.len() < REQUEST_QUEUE_MAX
    }

    fn receive(&mut self, message: Result<Bytes, Status>) {
        self.requests.push_back(message.and_then(|message| {
            // Copy the message: a watcher retains its keys, and must not pin the whole read buffer.
            decode(Bytes::copy_from_slice(&message))
        }));
    }

    /// Does nothing, because a client that has closed its request stream still receives events.
    fn end_of_input(&mut self) {}

    fn poll(&mut self, context: &mut Context<'_>, sink: &mut dyn ResponseSink) -> Poll<Status> {
        while !sink.is_full()
            && let Some(request) = self.requests.pop_front()
        {
            match request {
                Ok(request) => self.session.handle(request, sink),
                Err(status) => return Poll::Ready(self.session.record_receive_error(status)),
            }
        }
        self.session.poll(context, sink)
    }
}

/// A chunk of the response.
enum ResponseChunk {
    /// Complete or partial messages, with gRPC's prefixes.
    Data(Bytes),
    /// The final status of the call.
    End(Status),
}

/// Runs a stream until the client is gone or an error ends it.
async fn run(
    mut session: WatchSession,
    requests: impl Stream<Item = Result<WatchRequest, Status>>,
    mut frames: FrameBuffer,
    client: mpsc::Sender<ResponseChunk>,
) {
    let mut requests = pin!(requests);
    let mut is_input_closed = false;
    let late = frames.disconnect().clone();
    let status = loop {
        let more = poll_fn(|context| match session.poll(context, &mut frames) {
            Poll::Pending if frames.is_empty() => Poll::Pending,
            Poll::Pending => Poll::Ready(None),
            Poll::Ready(status) => Poll::Ready(Some(status)),
        });
        let end = tokio::select! {
            () = client.closed() => return,
            end = more => end,
            request = requests.next(), if !is_input_closed => match request {
                Some(Ok(request)) => {
                    session.handle(request, &mut frames);
                    None
                }
                Some(Err(status)) => Some(session.record_receive_error(status)),
                None => {
                    is_input_closed = true;
                    None
                }
            },
        };
        tokio::select! {
            biased;
            () = send_copies(frames.take(), &client) => {}
            () = late.notified() => {
                tracing::warn!("ended a watch: the client reads too slowly while others wait");
                break Status::unavailable(
                    "etcdserver: the client reads too slowly while others wait for --answer-memory-bytes",
                );
            }
        }
        if let Some(status) = end {
            break status;
        }
    };
    drop(session);
    // Sending fails if the client has disconnected, and then nobody needs the status.
    let _ = client.send(ResponseChunk::End(status)).await;
}

/// Sends the chunks as small copies. Only this task then holds response memory, so it can release the memory if the
/// client stalls.
async fn send_copies(chunks: Vec<Bytes>, client: &mpsc::Sender<ResponseChunk>) {
    for item in chunks {
        for chunk in item.chunks(CHUNK_BYTES) {
            let Ok(slot) = client.reserve().await else {
                return;
            };
            slot.send(ResponseChunk::Data(Bytes::copy_from_slice(chunk)));
        }
    }
}

/// Serves one call of `etcdserverpb.Watch/Watch`.
pub(super) fn serve(member: Arc<LocalMember>, request: Request<CallBody>) -> Response<Body> {
    let (head, body) = request.into_parts();
    let encoding = head.headers.get("grpc-encoding");
    let is_gzip = encoding.is_some_and(|name| name == "gzip");
    let encoding = is_gzip.then_some(CompressionEncoding::Gzip);
    let metadata = MetadataMap::from_headers(head.headers);
    let caller = tonic::Request::from_parts(metadata, head.extensions, ());
    let received_max = member.limits().request_bytes + MESSAGE_OVERHEAD;
    let decoder = ProstCodec::<(), WatchRequest>::default().decoder();
    let requests = Streaming::new_request(decoder, body, encoding, Some(received_max));
    let (sender, receiver) = mpsc::channel(CHUNK_QUEUE_MAX);
    let session = WatchSession::new(member, caller);
    // Spawn the task lazily, so that it starts on the runtime that reads the response body. That runtime may be the
    // thread of a connection.
    let chunks = async move {
        tokio::spawn(run(session, requests, FrameBuffer::new(is_gzip), sender));
        ReceiverStream::new(receiver)
    };
    let frames = chunks.flatten_stream().map(|chunk| match chunk {
        ResponseChunk::Data(data) => Frame::data(data),
        ResponseChunk::End(status) => Frame::trailers(trailers(&status)),
    });
    grpc_response(frames, is_gzip)
}
